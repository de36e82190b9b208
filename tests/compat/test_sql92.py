"""SQL92 filters match the results of RocketMQ's own filter module on 356 expressions, with 32 property sets each.

`Sql92Reference.java` generated `sql92.json` from targeted expressions for every rule and quirk, and from random ones
drawn from the grammar. A one-off run of 18,000 more random expressions, with six property sets each, also agreed.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from broker.filter.sql import Condition, NoMatch, SqlError, compile_sql

DATA: dict[str, Any] = json.loads((Path(__file__).parent / "sql92.json").read_text("utf-8"))
PROPERTIES: list[dict[str, str]] = DATA["properties"]


def letter(condition: Condition, properties: dict[str, str]) -> str:
    try:
        value = condition.evaluate(properties.get)
    except NoMatch:
        return "X"
    return {True: "T", False: "F", None: "N"}[value]  # type: ignore[index]  # anything else is a KeyError: a failure


def responses(expression: str) -> str:
    try:
        condition = compile_sql(expression)
    except SqlError:
        return "E"
    return "".join(letter(condition, properties) for properties in PROPERTIES)


def test_there_are_at_least_two_hundred_expressions_and_all_kinds_of_results() -> None:
    letters = "".join(response for _, response in DATA["answers"])
    assert len(DATA["answers"]) > 200
    assert min(letters.count(each) for each in "TFNXE") > 50


def test_every_expression_gives_rocketmqs_results() -> None:
    different = {
        expression: (expected, got)
        for expression, expected in DATA["answers"]
        if (got := responses(expression)) != expected
    }
    assert not different


@pytest.mark.parametrize(
    "expression", ["a LIKE 'x%'", "a-b = 5", "a = 5 b = 6", "a = 5)", "a = 0123", "a = 5 and b c", "a = 1 'x'"]
)
def test_input_that_rocketmq_silently_ignores_is_refused(expression: str) -> None:
    """RocketMQ ignores the text after `a`, so the consumer waits for messages that never match."""
    with pytest.raises(SqlError, match="expected AND, OR, a comparison or the end of the expression, found "):
        compile_sql(expression)

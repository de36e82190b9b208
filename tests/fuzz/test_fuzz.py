"""A short run of `python -m tests.fuzz`, and a check that the fuzzer can find a bug."""

from __future__ import annotations

import pytest

from tests.fuzz.__main__ import run_parser, shares
from tests.fuzz.parsers import Parser

CASES = 40_000


@pytest.mark.trio
@pytest.mark.parametrize(
    ("name", "parser", "cases"), list(shares(CASES)), ids=lambda each: each if type(each) is str else ""
)
async def test_damaged_input_is_read_or_refused(name: str, parser: Parser, cases: int) -> None:
    result = run_parser(name, parser, cases, seed=0)
    assert list(result.findings.values()) == []
    assert result.read, "all cases are refused: the samples are none"


def test_an_exception_that_no_parser_documents_is_reported_once_with_its_seed() -> None:
    def careless(data: bytes) -> int:
        return int(data[1:4])  # ValueError is documented, IndexError is not

    def planted(data: bytes) -> int:
        return careless(data) + data[6]

    parser = Parser(planted, (ValueError,), [b" 12 x y"])
    found = run_parser("planted", parser, 3_000, seed=40)
    (text,) = found.findings.values()
    assert "IndexError" in text
    assert found.cases == 3_000
    seed = int(text.partition("--seed ")[2].split()[0])
    assert list(run_parser("planted", parser, 1_000, seed).findings.values()) == [text]

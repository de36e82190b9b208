"""The table of held pulls, and tag filters."""

from __future__ import annotations

import pytest

from broker.consuming.long_poll import HoldTable
from tests.broker.helpers.long_poll import Reply, pull
from trimq.message.tags import FilterError, parse_tags, tags_code


def test_pulls_of_touched_queues_are_released_oldest_first() -> None:
    table = HoldTable(total_max=10)
    reply = Reply()
    first, second, other = pull(reply, 7, 10.0), pull(reply, 7, 11.0), pull(reply, 8, 10.0)
    for each in (first, second, other):
        assert table.add(each)
    assert 7 in table
    assert table.take([7, 9]) == [first, second]
    assert 7 not in table
    assert len(table) == 1


def test_deadlines_release_only_expired_pulls() -> None:
    table = HoldTable(total_max=10)
    reply = Reply()
    soon, late = pull(reply, 1, 10.0), pull(reply, 1, 20.0)
    table.add(late)
    table.add(soon)
    assert table.due(9.9) == []
    assert table.due(10.2) == [soon]
    assert table.due(10.3) == []
    assert table.due(100.0) == [late]
    assert len(table) == 0


def test_a_released_pull_may_be_held_again() -> None:
    table = HoldTable(total_max=10)
    reply = Reply()
    each = pull(reply, 1, 10.0)
    for _ in range(3):
        assert table.add(each)
        assert table.take([1]) == [each]
    assert table.add(each)
    assert table.due(10.2) == [each]


def test_limits_in_all_and_per_connection() -> None:
    table = HoldTable(total_max=3, per_link_max=2)
    one, two = Reply(), Reply()
    assert table.add(pull(one, 1, 1.0))
    assert table.add(pull(one, 1, 1.0))
    assert not table.add(pull(one, 1, 1.0))
    assert table.add(pull(two, 1, 1.0))
    assert not table.add(pull(two, 1, 1.0))
    table.closed(one)
    assert len(table.waiting(1)) == 1
    assert len(table.take_all()) == 1
    assert len(table) == 0


@pytest.mark.parametrize("text", ["", "*", " * ", "A || *"])
def test_expressions_that_match_all_tags(text: str) -> None:
    assert parse_tags(text).codes is None


def test_codes_are_computed_from_the_text() -> None:
    parsed = parse_tags(" A ||B|| A ")
    assert parsed.tags == ("A", "B")
    assert parsed.codes == frozenset({tags_code("A"), tags_code("B")})


@pytest.mark.parametrize(("text", "kind"), [("||", "TAG"), ("a > 1", "SQL92")])
def test_invalid_tag_expressions(text: str, kind: str) -> None:
    with pytest.raises(FilterError):
        parse_tags(text, kind)

"""Declared kinds of rows: their stored form and their index."""

from __future__ import annotations

import importlib
import pkgutil
from typing import Any

import pytest

import broker.metadata
from broker.metadata import row_kinds as kinds
from broker.metadata.charges import CHARGES
from broker.metadata.ops import (
    LEVEL_6,
    LEVEL_7,
    FeatureLevel,
    GroupDel,
    GroupPut,
    Op,
    ProgressPut,
    TopicDel,
    TopicPut,
    key_of,
)
from broker.metadata.overlay import Stamp
from broker.metadata.rows import RowKind, SingleRow
from broker.metadata.state import GroupState
from broker.metadata.subscriptions import SUBSCRIPTIONS, Subscription
from broker.metadata.tables import Overlaid
from trimq.wire.body.history import SavepointRow

QUEUE = key_of(3, 1)
SCHEDULE = kinds.CronSchedule(3, "tick", "0 9 * * *", "UTC", b"x", b"", 0)
SAVEPOINT = SavepointRow(name="v1", token=7, atMs=9, groups=["a"])

STORED = [
    (kinds.ADOPTED_KEY_RULE, 3, True, ProgressPut("key rule", 3, 1)),
    (kinds.DELAY_OFFSETS, 2, 40, ProgressPut("delay", 2, 40)),
    (kinds.EXPIRING_TOPICS, "jobs", True, ProgressPut("expiring", "jobs", 1)),
    (
        kinds.KINDS_ELSEWHERE,
        "T",
        b"\x82\xa1a\xa1y\xa1b\xa1x",
        ProgressPut("topic kind", "T", b"\x82\xa1a\xa1y\xa1b\xa1x"),
    ),
    (kinds.KINDS_ELSEWHERE, "T", b"", ProgressPut("topic kind", "T", b"")),
    (kinds.ITEMS_RELEASED, 3, 2, ProgressPut("items released", 3, 2)),
    (kinds.KEYS_ADOPTED, 3, True, ProgressPut("keys adopted", 3, 1)),
    (kinds.LITE_DELETED, 5, True, ProgressPut("lite deleted", 5, 1)),
    (kinds.LITE_SILENCE, (5, "a b"), 9, ProgressPut("lite silence", "5 a b", 9)),
    (kinds.SENT_BACK, (5, 7), 1_031, ProgressPut("sent back", "5 7", 1_031)),
    (kinds.LOCK_SILENCE, (5, "a b"), 9, ProgressPut("lock silence", "5 a b", 9)),
    (kinds.MEMBER_SILENCE, (5, "a b"), 9, ProgressPut("member silence", "5 a b", 9)),
    (kinds.REDRIVEN, (5, QUEUE), [1, 20], ProgressPut("redriven", f"5:{QUEUE}", "1 20")),
    (kinds.REDRIVEN, (5, QUEUE), [], ProgressPut("redriven", f"5:{QUEUE}", "")),
    (kinds.SAVEPOINTS, "v1", SAVEPOINT, ProgressPut("cut", "v1", SAVEPOINT.to_json())),
    (kinds.SAVEPOINT_ENDS, "v1", {1: 2}, ProgressPut("cut ends", "v1", b"\xa1\x01\x02")),
    (kinds.SCHEDULES, (3, "tick"), SCHEDULE, ProgressPut("schedule", "3:tick", b"\x87\x03dticki0 9 * * *cUTCAx@\x00")),
    (kinds.SCHEDULES_DUE, (3, "a:b"), 60, ProgressPut("schedule due", "3:a:b", 60)),
    (SUBSCRIPTIONS, (5, "a*"), Subscription(4), ProgressPut("subscription", "5 a*", b"\x81\xa8since_ms\x04")),
    (kinds.PAUSED_UNTIL, 3, 99, ProgressPut("paused until", 3, 99)),
    (kinds.WRITABLE_UNTIL, 3, 99, ProgressPut("writable until", 3, 99)),
]


def state_of(*ops: Op) -> GroupState:
    state = GroupState()
    for op in ops:
        state.tables.apply(op, 0)
    return state


@pytest.mark.parametrize(("kind", "key", "value", "stored"), STORED, ids=[kind.name for kind, *_ in STORED])
def test_a_row_has_the_form_that_released_versions_wrote(
    kind: RowKind[Any, Any], key: object, value: object, stored: ProgressPut
) -> None:
    assert repr(kind.put(key, value)) == repr(stored)
    state = GroupState()
    state.restore(state_of(stored).snapshot()())
    assert state.rows.get(kind, key) == value
    assert state.rows.all(kind) == {key: value}
    state.tables.apply(kind.delete(key), 0)
    assert state.rows.get(kind, key) is None
    assert state.rows.all(kind) == {}


@pytest.mark.parametrize(
    ("row", "value", "stored"),
    [
        (kinds.CATALOG_STATE, "new", ProgressPut("catalog", "state", "new")),
        (kinds.CATALOG_STATE, 12, ProgressPut("catalog", "state", 12)),
        (kinds.EXPIRING_RETRIES, True, ProgressPut("expiring", "%RETRY%", 1)),
        (kinds.HIGHEST_OLD_TOPIC, 0, ProgressPut("key rule", "highest", 0)),
    ],
)
def test_a_single_row_has_the_released_form_and_is_in_no_listing(
    row: SingleRow[Any], value: object, stored: ProgressPut
) -> None:
    assert repr(row.put(value)) == repr(stored)
    rows = state_of(stored).rows
    assert rows.single(row) == value
    assert not any(rows.all(kind) for kind in kinds.KINDS)


def test_every_declared_kind_is_listed_once() -> None:
    names = [module.name for module in pkgutil.iter_modules(broker.metadata.__path__, "broker.metadata.")]
    values = [value for name in names for value in vars(importlib.import_module(name)).values()]
    values += CHARGES.values()
    assert {value for value in values if isinstance(value, RowKind)} == set(kinds.KINDS)
    assert {value for value in values if isinstance(value, SingleRow)} == set(kinds.SINGLE_ROWS)
    assert len({kind.name for kind in kinds.KINDS}) == len(kinds.KINDS)


def test_rows_are_listed_by_owner_with_the_leaders_pending_changes() -> None:
    other = key_of(4, 0)
    state = state_of(*(kinds.REDRIVEN.put(key, [1]) for key in [(5, QUEUE), (5, other), (6, QUEUE)]))
    view = Overlaid(state.tables, Stamp())
    view.apply(kinds.REDRIVEN.delete((5, other)), 0)
    view.apply(kinds.REDRIVEN.put((7, QUEUE), [2]), 0)
    assert list(state.rows.keys_of_group(kinds.REDRIVEN, 5)) == [(5, QUEUE), (5, other)]
    assert view.rows.of_group(kinds.REDRIVEN, 5) == {(5, QUEUE): [1]}
    assert view.rows.of_topic(kinds.REDRIVEN, 3) == {(5, QUEUE): [1], (6, QUEUE): [1], (7, QUEUE): [2]}
    assert view.rows.of_topic(kinds.REDRIVEN, 4) == {}


def test_a_row_of_an_unknown_kind_or_form_is_kept_but_not_listed() -> None:
    state = state_of(ProgressPut("redriven", "no key", 1), ProgressPut("from a later version", 1, 1))
    assert len(state.progress.values) == 2
    assert state.rows.all(kinds.REDRIVEN) == {}


# --- deletion with the owner

OWNERS = [TopicPut(3, "jobs", 2, 2), GroupPut(5, "workers", {})]
OF_THE_TOPIC = [
    kinds.ADOPTED_KEY_RULE.put(3, True),
    kinds.EXPIRING_TOPICS.put("jobs", True),
    kinds.SCHEDULES.put((3, "tick"), SCHEDULE),
    kinds.SCHEDULES_DUE.put((3, "tick"), 60),
    kinds.PAUSED_UNTIL.put(3, 99),
    kinds.WRITABLE_UNTIL.put(3, 99),
]
REDRIVEN = kinds.REDRIVEN.put((5, QUEUE), [1])
SUBSCRIBED = Subscription().op(5, "jobs")
OF_THE_GROUP = [Subscription().op(5, "j*"), Subscription().op(5, "not-created-yet")]
UNOWNED = [
    kinds.DELAY_OFFSETS.put(3, 5),
    kinds.EXPIRING_RETRIES.put(True),
    kinds.HIGHEST_OLD_TOPIC.put(3),
    kinds.KINDS_ELSEWHERE.put("jobs", b"\x81\xa1b\xa9compacted"),
    kinds.SAVEPOINT_ENDS.put("jobs", {QUEUE: 1}),
]
EVERY_ROW = [*OF_THE_TOPIC, REDRIVEN, SUBSCRIBED, *OF_THE_GROUP, *UNOWNED]
RISE = FeatureLevel(LEVEL_7)


def rows_after(*ops: Op) -> list[ProgressPut]:
    """Return the rows that remain, and check that the leader's view agrees wherever the applied state ends."""
    expected = state_of(*ops).progress.values
    for applied in range(len(ops)):
        view = Overlaid(state_of(*ops[:applied]).tables, Stamp())
        for op in ops[applied:]:
            view.apply(op, 0)
        assert dict(view.progress.values) == expected
    return [ProgressPut(kind, key, value) for (kind, key), value in expected.items()]


@pytest.mark.parametrize(
    ("deletions", "left"),
    [
        ([], EVERY_ROW),
        ([TopicDel(3)], [*OF_THE_GROUP, *UNOWNED]),
        ([GroupDel(5, True)], [*OF_THE_TOPIC, *UNOWNED]),
        ([GroupDel(5, False)], EVERY_ROW),
        ([GroupDel(5, False), TopicDel(3)], [*OF_THE_GROUP, *UNOWNED]),
        ([TopicDel(3), GroupDel(5, True)], UNOWNED),
    ],
)
def test_rows_are_deleted_with_their_owner_or_when_the_level_rises(deletions: list[Op], left: list[Op]) -> None:
    assert rows_after(RISE, *OWNERS, *EVERY_ROW, *deletions) == left
    assert rows_after(*OWNERS, *EVERY_ROW, *deletions, RISE) == left


def test_a_group_that_keeps_its_offsets_loses_the_rows_of_its_members() -> None:
    silence = kinds.MEMBER_SILENCE.put((5, "client"), 3_000)
    assert rows_after(RISE, *OWNERS, REDRIVEN, silence, GroupDel(5, False)) == [REDRIVEN]


def test_below_the_level_only_subscriptions_are_deleted_as_in_released_versions() -> None:
    left = rows_after(FeatureLevel(LEVEL_6), *OWNERS, *EVERY_ROW, TopicDel(3), GroupDel(5, True))
    assert left == [*OF_THE_TOPIC, REDRIVEN, *UNOWNED]

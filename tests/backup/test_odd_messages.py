"""One stored message with unusual content does not stop a restore."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from tests.backup.helpers.backup import everything, waiting
from tests.backup.support import record, run
from trimq.backup import archive
from trimq.backup.cluster import BrokerLayout, QueueSpan
from trimq.message.sysflag import COMPRESSED
from trimq.remoting.system import SystemClock
from trimq.wire.body.topic_config import TopicConfig

TIMER, LEVELS = b"rmq_sys_wheel_timer", b"SCHEDULE_TOPIC_XXXX"


def write_backup(folder: Path, queue: list[bytes], delayed: list[bytes]) -> None:
    span = QueueSpan("T", "old", 0, 0, len(queue))
    for path, records in (archive.queue_file(folder, span), queue), (archive.delayed_file(folder, "old"), delayed):
        path.parent.mkdir(parents=True)
        with path.open("wb") as file:
            archive.write_chunk(file, archive.Chunk(0, len(records), len(records), b"".join(records)))
    config = TopicConfig(topicName="T", readQueueNums=1, writeQueueNums=1, perm=6)
    brokers = {"old": BrokerLayout(cluster="c", topics={"T": config})}
    manifest = archive.Manifest(begun="1", finished="2", brokers=brokers, queues=[span], delayed={"old": len(delayed)})
    archive.store(folder, manifest)


ODD: dict[str, dict[str, Any]] = {
    "birth time": {"born_ms": 2**63 - 1, "store_ms": -(2**63)},
    "separator": {"properties": b"a\x01b\x01c\x02junk\x02"},
    "invalid UTF-8": {"properties": b"UNIQ_KEY\x01\xff\xfe\x02a\x01\xc3"},
    "much invalid UTF-8": {"properties": b"UNIQ_KEY\x01U\xff\x02a\x01" + b"\xff" * 20_000},
    "expiry": {"properties": b"TIMER_EXPIRE_MS\x01soon"},
    "timer": {"properties": b"TIMER_OUT_MS\x01x\x02TIMER_DELAY_SEC\x01y\x02TIMER_ROLL_TIMES\x01z"},
    "recall": {"properties": b"TIMER_DEL_UNIQKEY\x01U0"},
    "not compressed": {"sys_flag": COMPRESSED},
}


@pytest.mark.parametrize("odd", ODD)
def test_an_odd_message_is_restored_and_saved_again(new: str, tmp_path: Path, odd: str) -> None:
    write_backup(tmp_path / "a", [record(0), record(1), record(2, **ODD[odd])], [])
    for _ in range(2):
        run("restore", tmp_path / "a", "-n", new)
        assert [message[1] for message in trio.run(everything, new, "T", [])[0]] == [b"body"] * 3
    assert "3 messages" in run("backup", tmp_path / "b", "-n", new).stdout


def test_a_delayed_message_without_a_valid_time_is_due_at_once(new: str, tmp_path: Path) -> None:
    def delayed(number: int, due: bytes, queue: bytes = b"0", topic: bytes = TIMER) -> bytes:
        properties = b"UNIQ_KEY\x01D%d\x02REAL_TOPIC\x01T\x02REAL_QID\x01%b\x02TIMER_OUT_MS\x01%b" % (
            number,
            queue,
            due,
        )
        return record(number, topic=topic, queue_id=17, body=b"%d" % number, properties=properties)

    records = [
        delayed(0, b"soon"),
        delayed(1, b"9" * 5000),
        delayed(2, b""),
        delayed(3, b"-1", b"\xff"),
        delayed(4, b"1", topic=LEVELS),
    ]
    write_backup(tmp_path, [], records)
    for _ in range(2):
        assert "5 delayed messages" in run("restore", tmp_path, "-n", new).stdout
        assert [message[1] for message in trio.run(everything, new, "T", [])[0]] == [b"0", b"1", b"2", b"3"]
        assert [(each[0], each[4]) for each in trio.run(waiting, new, "new", "T")] == [(b"4", b"18")]


def test_a_delay_that_began_under_a_clock_that_was_ahead_begins_again(new: str, tmp_path: Path) -> None:
    now_ms = SystemClock().wall_ms()
    due = b"TIMER_DELAY_SEC\x01600\x02TIMER_OUT_MS\x01%d" % (now_ms + 86_400_000)
    write_backup(tmp_path, [], [record(0, topic=TIMER, properties=b"UNIQ_KEY\x01D\x02REAL_TOPIC\x01T\x02" + due)])
    run("restore", tmp_path, "-n", new)
    ((*_, due_ms, _),) = trio.run(waiting, new, "new", "T")
    assert now_ms + 600_000 <= int(due_ms) <= SystemClock().wall_ms() + 600_000


def test_a_time_that_the_destination_does_not_take_is_a_clear_error(new: str, tmp_path: Path) -> None:
    properties = b"UNIQ_KEY\x01far\x02REAL_TOPIC\x01T\x02TIMER_OUT_MS\x01" + b"9" * 18
    write_backup(tmp_path, [], [record(0, topic=TIMER, properties=properties)])
    assert "rejected message far" in run("restore", tmp_path, "-n", new, status=1).stderr

"""Backup corruption that a chunk's checksum does not detect."""

from __future__ import annotations

import json
import struct
import tracemalloc
import zlib
from pathlib import Path

import pytest

from tests.backup.support import record, run
from trimq.backup import archive
from trimq.backup.cluster import BrokerLayout, QueueSpan
from trimq.wire.body.topic_config import TopicConfig

SPAN = QueueSpan("T", "old", 0, 0, 3)
RECORDS = b"".join(map(record, range(3)))


def chunk(content: bytes, *, packed: bytes | None = None, following: int = 3) -> bytes:
    packed = zlib.compress(content) if packed is None else packed
    head = struct.pack(">4sIIIqq", b"TQB1", 3, len(content), len(packed), 0, following)
    return head + struct.pack(">I", zlib.crc32(head + packed)) + packed


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The only queue file of an intact backup in `tmp_path`."""
    path = archive.queue_file(tmp_path, SPAN)
    path.parent.mkdir(parents=True)
    path.write_bytes(chunk(RECORDS))
    brokers = {"old": BrokerLayout(cluster="c", topics={"T": TopicConfig(topicName="T")})}
    archive.store(tmp_path, archive.Manifest(begun="1", finished="2", brokers=brokers, queues=[SPAN]))
    assert "verified backup" in run("backup", tmp_path, "--check").stdout
    return path


DAMAGE = {
    "not zlib": chunk(RECORDS, packed=b"abc"),
    "truncated stream": chunk(RECORDS, packed=zlib.compress(RECORDS)[:-2]),
    "bytes after the stream": chunk(RECORDS, packed=zlib.compress(RECORDS) + b"x"),
    "wrong size": chunk(RECORDS + b"x", packed=zlib.compress(RECORDS)),
    "no records": chunk(b""),
    "too few records": chunk(record(0)),
    "not records": chunk(bytes(300)),
    "changed body": chunk(RECORDS.replace(b"body", b"BODY")),
    "repeated offset": chunk(record(0) * 3),
    "offset out of range": chunk(record(0) + record(1) + record(9)),
    "ends before it starts": chunk(RECORDS, following=-1),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_chunk_must_match_its_header(file: Path, tmp_path: Path, damage: str) -> None:
    file.write_bytes(DAMAGE[damage])
    assert "is corrupt" in run("backup", tmp_path, "--check", status=1).stderr
    assert archive.resume(file, 0) == (0, 0), "an interrupted backup fetches the chunk again"


def test_decompression_stops_at_the_declared_size(file: Path, tmp_path: Path) -> None:
    file.write_bytes(chunk(RECORDS, packed=zlib.compress(bytes(64 << 20), 1)))
    tracemalloc.start()
    try:
        assert "is corrupt" in run("backup", tmp_path, "--check", status=1).stderr
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("change", [{"brokers": {}}, {"delayed": {"other": 0}}, {"expired": {"unknown": 3}}])
def test_an_inconsistent_manifest_is_damaged(file: Path, tmp_path: Path, change: dict[str, object]) -> None:
    path = tmp_path / "backup.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    assert "is corrupt" in run("backup", tmp_path, "--check", status=1).stderr


def test_a_file_that_should_be_empty_is_checked_too(file: Path, tmp_path: Path) -> None:
    path = archive.delayed_file(tmp_path, "old")
    path.parent.mkdir()
    path.write_bytes(chunk(RECORDS))
    assert "has 3 messages, expected 0" in run("backup", tmp_path, "--check", status=1).stderr


def test_text_from_the_manifest_is_escaped(file: Path, tmp_path: Path) -> None:
    path = tmp_path / "backup.json"
    changed = {"begun": "1\x1b]0;title\x07\nforged", "checksum": None}
    path.write_text(json.dumps(json.loads(path.read_text()) | changed))
    (line,) = run("backup", tmp_path, "--check").stdout.splitlines()
    assert line.isprintable()

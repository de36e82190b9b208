"""Helpers that `test_long_poll.py` shares with other tests."""

from __future__ import annotations

from types import SimpleNamespace

from broker.consuming.long_poll import HeldPull
from trimq.message.tags import ALL
from trimq.wire.codes import SerializeType


class Reply:
    peer = "c:1"
    local = "b:1"
    closed = lost = False

    def send(self, frame: bytes) -> None:
        raise AssertionError("the table sends nothing")


def pull(reply: Reply, key: int, deadline: float) -> HeldPull:
    return HeldPull(
        reply=reply,
        opaque=1,
        serialize=SerializeType.JSON,
        group="g",
        topic="T",
        queue=SimpleNamespace(key=key),
        offset=0,
        filter=ALL,
        max_count=32,
        max_bytes=1024,
        deadline=deadline,
    )

"""Storage of a consumer's offsets, on the brokers or in a file. Changes are saved every five seconds and on exit.

`OffsetStore` commits the offsets of a consumer group. A broker responds once an update is durable in its replica group,
so the store can track what is committed and skip unchanged offsets. A failed update is retried in the next round. A
crash loses at most one round, which causes redelivery but never message loss.

`LocalOffsets` serves a broadcast consumer. Every member reads every message, so the brokers cannot store its offsets.
The file is JSON and is replaced atomically. An unreadable file is an error at startup, and is never silently ignored.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import anyio
import anyio.abc

from trimq.client.model import Queue
from trimq.client.queue_reader import Reader
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, TrimqError
from trimq.logs import library_log
from trimq.platform import sync_file
from trimq.threads import in_own_thread

__all__ = ["COMMIT_EVERY_S", "PARALLEL", "LocalOffsets", "OffsetStore"]

log = library_log(__name__)


COMMIT_EVERY_S = 5.0
"""RocketMQ's persistConsumerOffsetInterval."""


PARALLEL = 64
"""The number of queues that are acquired or committed concurrently."""

UidOf = Callable[[Queue], int | None]
"""A function that returns the uid of the queue that a consumer's offset refers to, or None if it is unknown."""


def _unknown(queue: Queue) -> None:
    return None


class LocalOffsets:
    """The offsets of one consumer, stored in a file."""

    def __init__(
        self,
        path: Path,
        consumer_group: str,
        current: Callable[[], Mapping[Queue, int]],
        reader_of: Callable[[Queue], Reader | None] = _unknown,
    ) -> None:
        self._path = path
        self._group = consumer_group
        self._current = current
        self._reader_of = reader_of
        self._known: dict[Queue, int] = {}
        self.uids: dict[Queue, int] = {}
        """The uids of the queues that the offsets refer to."""
        self.epochs: dict[Queue, int] = {}
        """The epochs in which the offsets are valid."""
        self._written = self._text()

    def _text(self) -> str:
        rows = {"offsets": _rows(self._known), "uids": _rows(self.uids), "epochs": _rows(self.epochs)}
        return json.dumps({"group": self._group, **rows})

    async def load(self) -> None:
        """Load the offsets of an earlier run, if the file exists. Raises `BadRequest` if it is invalid."""
        try:
            text = await in_own_thread(self._path.read_text)
        except FileNotFoundError:
            return
        except (OSError, UnicodeDecodeError) as error:
            raise self._unusable(error) from error
        try:
            data = json.loads(text)
            if data["group"] != self._group:
                raise ValueError(f"it belongs to consumer group {data['group']!r}")
            self._known, self.uids = _from_rows(data["offsets"]), _from_rows(data.get("uids", []))
            self.epochs = _from_rows(data.get("epochs", []))
        except (ValueError, KeyError, TypeError) as error:
            raise self._unusable(error) from error
        self._written = self._text()

    def _unusable(self, error: Exception) -> BadRequest:
        return BadRequest(
            f"cannot load the offsets of {self._group!r} from {self._path}: {error}",
            advice="use another file, or delete this one to start over",
        )

    def get(self, queue: Queue) -> int | None:
        """Return the stored offset of a queue, or None if it was never read."""
        return self._known.get(queue)

    async def run(self) -> None:
        """Write every five seconds until cancelled."""
        while True:
            await anyio.sleep(COMMIT_EVERY_S)
            await self.flush()

    async def flush(self, queues: Mapping[Queue, int] | None = None) -> bool:
        """Write the file if anything has changed. After a failure, log it and return False."""
        for queue, offset in (self._current() if queues is None else queues).items():
            self._known[queue] = offset
            self.uids.pop(queue, None)
            self.epochs.pop(queue, None)
            if (reader := self._reader_of(queue)) is not None and reader.uid:
                self.uids[queue], self.epochs[queue] = reader.uid, reader.epoch
        if (text := self._text()) == self._written:
            return True
        try:
            await in_own_thread(partial(self._write, text))
        except OSError as error:
            log.warning("cannot write the offsets file", extra={"path": str(self._path), "error": error})
            return False
        self._written = text
        return True

    def _write(self, text: str) -> None:
        fresh = self._path.with_name(self._path.name + ".new")
        with fresh.open("w") as file:
            file.write(text)
            file.flush()
            sync_file(file.fileno())
        fresh.replace(self._path)


def _rows(values: Mapping[Queue, int]) -> list[tuple[str, str, int, int]]:
    return [(queue.topic, queue.group, queue.id, value) for queue, value in sorted(values.items())]


def _from_rows(rows: list[tuple[str, str, int, int]]) -> dict[Queue, int]:
    return {Queue(topic, group, int(number)): int(value) for topic, group, number, value in rows}


class OffsetStore:
    """The committer of one consumer group's offsets in the queues that are not held (`Holds`)."""

    def __init__(self, api: BrokerApi, consumer_group: str, uid_of: UidOf = _unknown) -> None:
        self._api = api
        self._group = consumer_group
        self._uid_of = uid_of
        self._committed: dict[Queue, int] = {}
        self._turns: dict[Queue, int] = {}
        """A version per queue, incremented by `assume` and `forget`, so that responses to older commits are ignored."""

    def assume(self, queue: Queue, offset: int) -> None:
        """Record that the broker has this committed offset."""
        self._committed[queue] = offset
        self._turns[queue] = self._turns.get(queue, 0) + 1

    def forget(self, queue: Queue) -> None:
        """Discard the cached committed offset of a queue that was released or reset."""
        self._committed.pop(queue, None)
        self._turns[queue] = self._turns.get(queue, 0) + 1

    async def flush(self, offsets: Mapping[Queue, int]) -> set[Queue]:
        """Commit the offsets that have changed. Log and return the queues for which that failed."""
        dirty = [(queue, offset) for queue, offset in offsets.items() if self._committed.get(queue) != offset]
        if not dirty:
            return set()
        uids = {queue: self._uid_of(queue) for queue, _ in dirty}
        limiter = anyio.CapacityLimiter(PARALLEL)
        failures: dict[Queue, TrimqError] = {}

        async def commit(queue: Queue, offset: int, uid: int | None) -> None:
            async with limiter:
                turn = self._turns.get(queue)
                try:
                    await self._api.commit(self._group, queue, offset, uid=uid)
                except TrimqError as error:
                    failures[queue] = error
                else:
                    if self._turns.get(queue) == turn:  # otherwise it was reset meanwhile, and the commit was ignored
                        self._committed[queue] = offset

        async with anyio.create_task_group() as tasks:
            for queue, offset in dirty:
                tasks.start_soon(commit, queue, offset, uids[queue])
        if failures:
            facts = {"group": self._group, "queues": len(failures), "error": next(iter(failures.values()))}
            log.warning("cannot commit offsets", extra=facts)
        return set(failures)

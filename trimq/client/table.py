"""A compacted topic as an in-memory mapping that is kept up to date.

One task per queue reads messages and applies them. Brokers compact each queue separately, so a key that was sent to
several queues has a value in each, and the most recently stored one wins. A table therefore has the same contents
before and after a compaction. A restored or mirrored value keeps the store time of its original.

To catch up, it is not enough to read to an end offset that was fetched earlier: compaction may meanwhile replace a
value with one past that end. So whenever a response has a gap, the target moves to the end offset in that response.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from weakref import WeakSet

import anyio
import anyio.abc

from trimq.client.connection import Instance
from trimq.client.encoding import decode_records, prepare_stored
from trimq.client.model import EVERYTHING, Batch, Message, Queue, Receipt, Received
from trimq.client.options import PullOptions
from trimq.client.producer import Producer
from trimq.client.pull_consumer import UNACKNOWLEDGED, PullConsumer
from trimq.client.requests import BrokerApi
from trimq.client.routes import CREATE_OR_SEND, Route
from trimq.client.timing import Backoff, deadline_for, open_background
from trimq.errors import BadRequest, Denied, Disconnected, NoRoute, TrimqError, group_is_down, keys_are_unplaced
from trimq.logs import library_log
from trimq.message.imports import first_stored_ms
from trimq.message.keys import pick_by_key, pins_keys
from trimq.wire.body.group import KEY_RULE
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = ["Changes", "Table", "open_table"]

log = library_log(__name__)

READ_COUNT = 1024
HOLD_S = 15.0
_PAUSES = (Reason.NOT_READABLE, Reason.WRITE_ONLY, Reason.OVER_QUOTA)
"""The denials that an open table waits out."""


class Table(Mapping[str, bytes]):
    """An in-memory mapping from each key of a compacted topic to its latest value. Use `Client.table` to open one.

        async with mq.table("prices") as prices:
            await prices.put("lamp", "30")
            print(prices["lamp"], prices.get("sofa"), len(prices))

    The table follows the topic in the background, so it can change whenever the application awaits. After its block
    exits, it keeps its last contents.
    """

    def __init__(self, instance: Instance, sender: Producer, topic: str, tasks: anyio.abc.TaskGroup) -> None:
        self.topic = topic
        self._instance = instance
        self._tasks = tasks
        self._reader = PullConsumer(instance, PullOptions(), tasks)
        self._sender = sender
        self._values: dict[str, list[tuple[int, Queue, bytes]]] = {}
        """For each key, the (store time, queue, value) from every queue that has it, newest last."""
        self._read: dict[Queue, int] = {}
        self._uids: dict[Queue, int] = {}
        self._goals: dict[Queue, int] = {}
        self._errors: dict[Queue, TrimqError] = {}
        self._failure: TrimqError | None = None
        self._watchers: WeakSet[Changes] = WeakSet()
        self._news = anyio.Event()
        self._closed = False

    def __getitem__(self, key: str) -> bytes:
        return self._values[key][-1][2]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"<Table {self.topic}: {len(self)} keys>"

    def copy(self) -> dict[str, bytes]:
        """Return a snapshot as a dict, which is safe to iterate over while awaiting. This method is thread-safe."""
        return {key: values[-1][2] for key, values in self._values.copy().items()}

    async def put(self, key: str, value: bytes | str) -> Receipt:
        """Store a value, and wait until it is visible in this table. Text is encoded as UTF-8.

            await prices.put("lamp", "30")

        Raises `BadRequest` for an empty value, and otherwise the same errors as `Producer.send` and `sync`.
        """
        if not isinstance(value, bytes | str):
            raise BadRequest(f"the value must be bytes or a str, got {type(value).__name__}", advice="encode it first")
        if value in (b"", ""):
            raise BadRequest(f"an empty value would delete the key {key!r}", advice="call delete() to delete it")
        return await self._store(key, value.encode() if isinstance(value, str) else value, self._queues_of(key)[-1])

    async def delete(self, key: str) -> None:
        """Delete a key if it exists, and wait until it is gone from this table. Raises the same errors as `put`."""
        for queue in self._queues_of(key):
            await self._store(key, b"", queue)

    async def sync(self) -> None:
        """Wait until the table includes every write, by any client, that was acknowledged before this call.

            await mq.send("prices", "35", keys=["lamp"])
            await prices.sync()
            assert prices["lamp"] == b"35"

        If reading makes no progress for the client's default timeout, raises the error that is blocking it. Raises
        `NoRoute` while a replica group that the table has not read yet is down or not readable.
        """
        self._check()
        route = await self._instance.routes.whole(self.topic)
        self._add_queues(route.read_queues)
        # Check first, because a queue that returns later is not waited for.
        for queue in (*self._key_queues(route), *_listed_queues(route)):
            self._require_readable(queue, route)
        if unread := set(route.down) - {queue.group for queue in self._read}:
            raise group_is_down(*sorted(unread))
        await self._catch_up()

    async def _load(self) -> None:
        try:
            self._add_queues(await self._reader.queues(self.topic))
        except NoRoute as error:
            if error.advice == CREATE_OR_SEND:
                error.advice = f"run trimq topic create {self.topic} --compacted"
            raise
        await self._catch_up()
        route = await self._instance.routes.route(self.topic)
        link = None if route.compacted else await self._instance.any_link(route.groups[0].name)
        if link is not None and KEY_RULE in link.features:  # RocketMQ and 0.2 do not mark compacted topics in routes
            log.warning(
                "this table's topic is not compacted, so its keys expire with their messages;"
                " copy them to a topic from trimq topic create NAME --compacted",
                extra={"topic": self.topic},
            )

    async def _catch_up(self) -> None:
        api = BrokerApi(self._instance)
        if not self._read:
            raise NoRoute(
                f"topic {self.topic!r} has no readable queue",
                advice="check the permissions of the topic and the broker",
            )
        for queue in list(self._read):
            await self._reach(queue, await api.end_offset(queue))
            # the end offset may belong to a recreated topic that the long poll has not seen yet
            if self._uids.get(queue):
                await self._pull(queue, count=1, wait=0)
        self._check()

    def changes(self) -> Changes:
        """Iterate over future changes, as `(key, value)` pairs. The value is None for a deleted key.

            changes = prices.changes()
            await prices.put("lamp", "35")
            async for item, price in changes:
                print(item, price)
                break

        A slow loop skips intermediate values, and gets only the current value of each changed key.
        """
        watcher = Changes(self)
        self._watchers.add(watcher)
        return watcher

    def _queues_of(self, key: str) -> list[Queue]:
        """Return the queues that hold a key. For a new key, return the queue that it maps to as an order key."""
        if type(key) is not str or not key.strip():
            raise BadRequest(f"the key must be a non-empty string, got {key!r}", advice="pass a str")
        if holding := [queue for _, queue, _ in self._values.get(key, ())]:
            return holding
        route = self._instance.routes.known(self.topic) or Route(self.topic, ())
        queue = pick_by_key(self._key_queues(route), key)
        self._require_readable(queue, route)
        return [queue]

    def _key_queues(self, route: Route) -> list[Queue]:
        """Return all queues that may hold keys, sorted. Raises `NoRoute` if some are unknown."""
        if unknown := set(route.unknown) - {queue.group for queue in self._read}:
            raise keys_are_unplaced(self.topic, *sorted(unknown))
        return sorted({*self._read, *route.missing, *(route.write_queues if pins_keys(route.sys_flag) else ())})

    def _require_readable(self, queue: Queue, route: Route) -> None:
        if queue in self._read:
            return
        if queue in route.missing:
            raise group_is_down(queue.group)
        raise NoRoute(f"{queue} has keys of the table, but is not readable", advice="check its permission")

    async def _store(self, key: str, body: bytes, queue: Queue) -> Receipt:
        self._check()
        read = self._read[queue]
        receipt = await self._send(key, body, queue)
        if receipt.offset < read:
            self._recreated(queue)
        await self._reach(queue, receipt.offset + 1)
        self._check()
        return receipt

    async def _send(self, key: str, body: bytes, queue: Queue) -> Receipt:
        message = Message(topic=self.topic, body=body, keys=key.split(" "))
        if all(message.keys):
            return await self._sender.send(message, queue=queue)
        if body and key not in self._values:
            raise BadRequest(f"the key {key!r} has a leading, trailing or double space", advice="remove it")
        # Another client may have stored this key with extra spaces, which `send` refuses.
        properties = prepare_stored({"UNIQ_KEY": message.id, "KEYS": key})
        (result,) = await self._sender.send_stored([(message, properties, queue)])
        if isinstance(result, TrimqError):
            raise result
        return result

    async def _reach(self, queue: Queue, offset: int) -> None:
        while (at := self._read[queue]) < max(offset, self._goals[queue]):
            throttled = self._reader._throttled
            with anyio.CancelScope(deadline=deadline_for(self._instance.default_timeout)) as patience:
                await self._until(lambda: self._read[queue] > at)
            self._check()
            if patience.cancelled_caught and self._reader._throttled == throttled:
                raise self._errors.get(queue) or Disconnected(f"timed out reading {queue} at offset {at}")

    async def _until(self, holds: Callable[[], object]) -> None:
        while not (holds() or self._closed or self._failure):
            await self._news.wait()

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise BadRequest(f"the table {self.topic!r} is closed", advice="use it inside its block")

    def _notify(self) -> None:
        self._news.set()
        self._news = anyio.Event()

    def _route_changed(self, topic: str) -> None:
        if topic == self.topic and (route := self._instance.routes.known(topic)) is not None:
            self._add_queues(route.read_queues)

    def _add_queues(self, queues: Sequence[Queue]) -> None:
        for queue in queues:
            if queue not in self._read:
                self._read[queue] = self._goals[queue] = 0
                self._tasks.start_soon(self._follow, queue)

    async def _follow(self, queue: Queue) -> None:
        backoff = Backoff(self._instance.rng)
        while self._failure is None:
            try:
                if await self._read_on(queue):
                    self._errors.pop(queue, None)
                    backoff = Backoff(self._instance.rng)
                    continue
            except TrimqError as error:
                is_paused = bool(self._uids) and error.reason in _PAUSES
                if isinstance(error, Denied) and not is_paused:
                    self._fail(error)
                elif queue not in self._errors:
                    report = log.warning if is_paused else log.info
                    report("table cannot read a queue, retrying", extra={"queue": str(queue), "error": error})
                self._errors[queue] = error
            await anyio.sleep(backoff.next_s())

    async def _read_on(self, queue: Queue) -> bool:
        """Read and apply one batch. Return False if the replica is lagging or the table has failed."""
        at = self._read[queue]
        batch = await self._pull(queue, count=READ_COUNT, wait=HOLD_S if queue in self._uids else 0)
        if self._failure is not None:
            return False
        if len(batch.messages) < batch.next_offset - at:
            self._goals[queue] = max(self._goals[queue], batch.end_offset)
        for message in batch.messages:
            if message.keys:
                self._apply(" ".join(message.keys), message, queue)
        self._read[queue] = batch.next_offset
        self._notify()
        return batch.next_offset > at or batch.end_offset == at

    async def _pull(self, queue: Queue, *, count: int, wait: float) -> Batch:
        """Fetch the next messages of a queue. Fail the table if the topic was recreated."""
        at, uid = self._read[queue], self._uids.get(queue, 0)
        pulled = await self._reader.read_stored(queue, at, max=count, wait=wait, uid=uid)
        if pulled.next_offset < at or (
            pulled.code == ResponseCode.PULL_OFFSET_MOVED and uid and pulled.uid not in (0, uid)
        ):
            self._recreated(queue)
        self._uids[queue] = uid or pulled.uid
        messages = decode_records(pulled.body, queue, EVERYTHING, UNACKNOWLEDGED)
        return Batch(messages, pulled.next_offset, pulled.first_offset, pulled.end_offset)

    def _recreated(self, queue: Queue) -> None:
        cause = f"the topic of {queue} was deleted and recreated, or has lost messages in a recovery or a failure"
        self._fail(BadRequest(cause, advice="open the table again"))

    def _fail(self, error: TrimqError) -> None:
        log.error("table is no longer being updated", extra={"topic": self.topic, "error": error})
        self._failure = error
        self._notify()

    def _apply(self, key: str, message: Received, queue: Queue) -> None:
        before = self.get(key)
        values = [each for each in self._values.get(key, ()) if each[1] is not queue]
        if message.body:
            values.append((first_stored_ms(message.all_properties, message.stored_ms), queue, message.body))
        if values:
            self._values[key] = sorted(values)
        else:
            self._values.pop(key, None)
        if self._watchers and self.get(key) != before:
            for watcher in self._watchers:
                watcher._keys[key] = None


def _listed_queues(route: Route) -> Sequence[Queue]:
    """Return the queues of the replica groups that are up, whatever their permissions."""
    if route.owners:
        return route.write_queues
    return [
        Queue(route.topic, group.name, number)
        for group in route.groups
        for number in range(max(group.read_queues, group.write_queues))
    ]


class Changes(AsyncIterator[tuple[str, bytes | None]]):
    """An iterator over a table's changed keys, each with its current value.

    A slow loop skips intermediate values, so it never lags by more than one change per key. Iteration ends when the
    table is closed.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._keys: OrderedDict[str, None] = OrderedDict()

    async def __anext__(self) -> tuple[str, bytes | None]:
        table = self._table
        await anyio.lowlevel.checkpoint()
        await table._until(lambda: self._keys)
        if table._closed:
            raise StopAsyncIteration
        table._check()
        key, _ = self._keys.popitem(last=False)
        return key, table.get(key)


@asynccontextmanager
async def open_table(instance: Instance, sender: Producer, topic: str) -> AsyncIterator[Table]:
    """Read a topic to its end into a table, and keep the table up to date for the duration of the block."""
    async with open_background() as tasks:
        table = Table(instance, sender, topic, tasks)
        stop_watching = instance.routes.watch(table._route_changed)
        instance.routes.want(topic)
        try:
            await table._load()
            yield table
        finally:
            stop_watching()
            instance.routes.unwant(topic)
            table._closed = True
            table._notify()

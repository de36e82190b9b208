"""Planted bugs that the feature checkers must find, at least one for each feature."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any

import msgspec
import trio

import broker.deferred.delay
import broker.filter.selection
import broker.logical.moves
from broker.consuming.position.resets import OffsetResets
from broker.consuming.retries.send_back import SendBackProcessor
from broker.deferred.delay import DelayLevels
from broker.deferred.timer import TimerProcessor
from broker.deferred.transactions import TransactionChecks, TransactionProcessor
from broker.filter.selection import SqlFilter
from broker.log.offset_commits import CommitBuffer
from broker.logical.moves import Moves
from broker.metadata.locks import LockLeases, LockResult
from broker.metadata.timers import TimerCancel
from broker.producing.reply import ReplyProcessor
from broker.store.message_store import MessageStore
from broker.topics import compaction
from tests.sim.bug import Bug, replaced
from tests.sim.plan import with_compaction, with_moves
from trimq.client.producer import Producer
from trimq.client.queue_source import QueueDelivery
from trimq.client.request_reply import PendingReplies
from trimq.client.shares import Shares
from trimq.message import names, properties
from trimq.message.tags import TagFilter
from trimq.sim.deterministic import HOST

__all__ = ["FEATURE_BUGS", "MOVE_BUGS"]

Patch = AbstractContextManager[Any]


# -- transactions and delays -----------------------------------------------------------------------------------------


def _commit_leaves_the_half() -> Patch:
    """A commit makes the message visible but omits operation 17, so the half message stays open."""

    def make(_: Any) -> Any:
        def commit(self: TransactionProcessor, half: Any, message: Any, request: Any) -> None:
            self._admission.put_batch([message], request.later())

        return commit

    return replaced(TransactionProcessor, "_commit", make)


def _one_node_checks() -> Patch:
    """Only node n0 ever sends transaction checks, as if they started with the process instead of the term."""

    def make(original: Any) -> Any:
        async def run_term(self: TransactionChecks) -> None:
            if HOST.get() == "n0":
                await original(self)
            await trio.sleep_forever()

        return run_term

    return replaced(TransactionChecks, "run_term", make)


def _progress_apart() -> Patch:
    """Delayed messages are delivered, but the delivery progress is kept only in memory."""

    def make(original: Any) -> Any:
        def deliver(self: DelayLevels, level: Any, records: Any) -> None:
            messages = [message for record in records if (message := self._real(record)) is not None]
            self._admission.put_batch(messages, settled=self._settled)
            level.next = records[-1].queue_offset + 1

        return deliver

    return replaced(DelayLevels, "_deliver", make)


def _all_are_due() -> Patch:
    """When the first message of a delay level is due, all messages that were read with it are delivered too."""

    def make(original: Any) -> Any:
        def due_count(records: Sequence[Any], stored_until: int) -> int:
            return len(records) if original(records, stored_until) else 0

        return due_count

    return replaced(broker.deferred.delay, "_due_count", make)


def _halved_while_time_stands() -> Patch:
    """While store times are ahead of the clock, a delayed message waits for only half of its delay."""

    def make(original: Any) -> Any:
        return lambda level, end, now_s: original(level, end, now_s - level.delay_ms / 2000)

    return replaced(broker.deferred.delay._Level, "note_end", make)


def _cancels_its_neighbour() -> Patch:
    def make(_: Any) -> Any:
        def cancel(self: TimerProcessor, request: Any, record: Any, unique: str) -> None:
            ops = [TimerCancel(record.queue_id, record.queue_offset + 1)]
            self._admission.put_batch([], request.later(request.success()), ops=ops)

        return cancel

    return replaced(TimerProcessor, "_cancel", make)


# -- retries and order -----------------------------------------------------------------------------------------------


def _attempts_not_counted() -> Patch:
    def make(original: Any) -> Any:
        def retry(self: SendBackProcessor, *arguments: Any) -> Any:
            message = original(self, *arguments)
            message.reconsume_times -= 1
            return message

        return retry

    return replaced(SendBackProcessor, "_retry", make)


def _buried_elsewhere() -> Patch:
    """After its last attempt, a message goes to another consumer group's dead-letter topic."""

    def make(original: Any) -> Any:
        def dead_letter(self: SendBackProcessor, record: Any, topic: bytes, group: str, state: Any) -> Any:
            message = original(self, record, topic, "others", state)
            assert message.topic == names.dlq_topic("others").encode()
            return message

        return dead_letter

    return replaced(SendBackProcessor, "_dead_letter", make)


def _locks_for_everybody() -> Patch:
    def make(_: Any) -> Any:
        return lambda self, gid, client, keys, now, **rest: LockResult(list(keys), [])

    return replaced(LockLeases, "lock", make)


def _ordered_consumer_runs_ahead() -> Patch:
    """Messages that arrive together are passed to concurrent handlers, ignoring their order."""

    def make(original: Any) -> Any:
        return lambda self, source, lease, message, lane: original(self, source, lease, message, None)

    return replaced(QueueDelivery, "__init__", make)


# -- batches, filters and broadcast ------------------------------------------------------------------------------------


def _one_by_one(name: str) -> Patch:
    """A batch or atomic send is split into single sends."""

    def make(_: Any) -> Any:
        async def send(self: Producer, messages: Any, /, **rest: Any) -> Any:
            return [await self.send(message, **rest) for message in messages]

        return send

    return replaced(Producer, name, make)


def _last_tag_forgotten() -> Patch:
    def make(original: Any) -> Any:
        def parse(expression: str, kind: str = "TAG") -> TagFilter:
            found: TagFilter = original(expression, kind)
            if len(found.tags) < 2:
                return found
            first: TagFilter = original(found.tags[0], kind)
            return replace(first, expression=found.expression, tags=found.tags)

        return parse

    return replaced(broker.filter.selection, "parse_tags", make)


def _conditions_always_hold() -> Patch:
    return replaced(SqlFilter, "__call__", lambda _: lambda self, raw: True)


def _listeners_share() -> Patch:
    """A broadcast member reads only its share of the queues, as in clustering mode."""

    def make(original: Any) -> Any:
        def init(self: Shares, *given: Any, everything: bool) -> None:
            original(self, *given, everything=False)

        return init

    return replaced(Shares, "__init__", make)


# -- requests and resets ---------------------------------------------------------------------------------------------


def _reply_to_whoever_waits() -> Patch:
    def make(original: Any) -> Any:
        def pushed(self: PendingReplies, addr: str, command: Any) -> Any:
            if self._open and (found := properties.parse(command.ext.get("properties", "").encode())):
                found[properties.CORRELATION_ID] = next(iter(self._open))
                command = msgspec.structs.replace(command, ext={**command.ext, "properties": properties.format(found)})
            return original(self, addr, command)

        return pushed

    return replaced(PendingReplies, "_pushed", make)


def _replies_stay_here() -> Patch:
    """A reply is stored but never pushed to the requester."""

    def make(_: Any) -> Any:
        async def push(self: ReplyProcessor, header: Any, request: Any) -> str:
            return ""

        return push

    return replaced(ReplyProcessor, "_push", make)


@contextmanager
def _resets_not_told() -> Any:
    """A reset sets the offset without notifying the members, so their next commit overwrites it."""
    with (
        replaced(OffsetResets, "_notify", lambda _: lambda self, *given: None),
        replaced(CommitBuffer, "_fence", lambda _: lambda self, gid, key: None),
    ):
        yield


# -- compaction ------------------------------------------------------------------------------------------------------


def _retention_forgets_tables() -> Patch:
    async def nothing(self: MessageStore) -> None:
        return None

    return replaced(MessageStore, "_oldest_compacted", lambda _: nothing)


def _keys_collide() -> Patch:
    return replaced(compaction, "_identity", lambda original: lambda head: bytes([original(head)[0] & 7]))


# -- moves -------------------------------------------------------------------------------------------------------------


@contextmanager
def _sealed_too_early() -> Any:
    """A mapping item is sealed at an offset that excludes the messages still in flight to it."""

    def make(move: Any) -> Any:
        async def moved(self: Moves, topic: str, away: Any, *, gap: bool) -> None:
            info = await self._owners.topic(topic)
            for queue in away.keys() & info.mapping.owned.keys():
                sizes[info.mapping.owned[queue]] = self._store.queues.next_offset(info.open_key(queue))
            await move(self, topic, away, gap=gap)

        return moved

    def early(real: Any) -> Any:
        return lambda chain, size, *given, gap: real(chain, min(size, sizes.pop(chain, size)), *given, gap=gap)

    sizes: dict[Any, int] = {}
    with replaced(Moves, "_move", make), replaced(broker.logical.moves, "continued", early):
        yield


CHANGES = ("kill", "transfer")

FEATURE_BUGS: tuple[Bug, ...] = (
    Bug("transactions: a commit leaves its half", ("kill",), patch=_commit_leaves_the_half, feature="transactions"),
    Bug("transactions: one node checks", CHANGES, patch=_one_node_checks, feature="transactions"),
    Bug("delays: progress is not in the entry", CHANGES, patch=_progress_apart, feature="delays", fault_s=8.0),
    Bug("delays: all are due with the first", ("kill",), patch=_all_are_due, feature="delays"),
    Bug("delays: halved after a clock step", ("clock jump",), patch=_halved_while_time_stands, feature="delays"),
    Bug("delays: a neighbour is cancelled", ("kill",), patch=_cancels_its_neighbour, feature="delays"),
    Bug("retries: attempts are not counted", ("kill",), patch=_attempts_not_counted, feature="retries"),
    Bug("retries: buried elsewhere", ("kill",), patch=_buried_elsewhere, feature="retries"),
    Bug("ordered: locks for everybody", ("kill",), patch=_locks_for_everybody, feature="ordered", fault_s=8.0),
    Bug("ordered: a consumer runs ahead", ("pause",), patch=_ordered_consumer_runs_ahead, feature="ordered"),
    Bug(
        "together: a batch goes one by one",
        ("kill", "resets"),
        patch=lambda: _one_by_one("send_batch"),
        feature="together",
    ),
    Bug(
        "together: an atomic send is several",
        ("kill majority", "isolate"),
        patch=lambda: _one_by_one("send_atomic"),
        feature="together",
        change=lambda plan: replace(plan, client_timeout_s=1.0),
    ),
    Bug("filters: the last tag is forgotten", ("kill",), patch=_last_tag_forgotten, feature="filters"),
    Bug("filters: conditions always hold", ("kill",), patch=_conditions_always_hold, feature="filters"),
    Bug("broadcast: the members share", ("kill",), patch=_listeners_share, feature="broadcast"),
    Bug("requests: a reply to whoever waits", ("kill",), patch=_reply_to_whoever_waits, feature="requests"),
    Bug("requests: replies are not handed over", ("kill",), patch=_replies_stay_here, feature="requests"),
    Bug("resets: not told, and no fence", ("kill",), patch=_resets_not_told, feature="resets"),
    Bug("compaction: keys collide", ("kill",), patch=_keys_collide, feature="compaction", change=with_compaction),
    Bug(
        "compaction: retention spares no block",
        CHANGES,
        patch=_retention_forgets_tables,
        feature="compaction",
        change=with_compaction,
        fault_s=20.0,
    ),
)

MOVE_BUGS: tuple[Bug, ...] = (
    Bug("moves: a seal misses messages in flight", ("slow disk",), patch=_sealed_too_early, change=with_moves),
)

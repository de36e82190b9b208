"""Admission to the log. While this replica is the leader, every write enters through `Admission`.

Admission is synchronous. The replicator decides when a batch closes, and learns whether it was committed. The parts
are:

- `leader_term.LeaderTerm`: leadership, batches and entries in flight. This is the replicator's interface.
- `sends.Sends`: messages, with deduplication.
- `Admission` itself: ops (changes to topics, consumer groups, settings and so on) and consumer offsets.

Guarantees:

- Admission order is log order. A rejected request (`Refused`, `NotLeading`, `Overloaded`) has no effect.
- A duplicate of a message that is in the log or in flight is not stored again. Its response is never sent before the
  first copy is committed.
- A success response is sent only for a committed entry. Consumer offsets and `apply` wait until the entry is *applied*.
- Log time and store time never decrease: each is max(wall clock, previous log time).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from broker.log.charging import with_charges
from broker.log.leader_term import AdmissionConfig, LeaderTerm, LogReader, as_callback
from broker.log.metadata_ops import check_ops, create_group, create_topic, topic_change, with_deleted_ids, with_resets
from broker.log.requests import PutMessage, Refused, Response, no_such_queue, plain_ok, responding
from broker.log.sends import Sends
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import GroupPut, Op, Scalar, TopicDel, TopicPut, encode_op, key_of
from broker.metadata.tables import Tables
from broker.metadata.topics import Topic
from broker.replication.base import (
    OK,
    EntryFate,
    NotLeading,
    OutcomeUnknown,
    Overloaded,
    Settled,
    Shortfall,
    WriteOutcome,
)
from trimq.message.imports import REDRIVE_PREFIX
from trimq.remoting.server import Replies
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.log.batch import OpenBatch
    from broker.log.dedup import Ids, KeyLookup
    from broker.log.leader_view import LeaderView, QueueEnds
    from broker.metadata.state import GroupState
    from trimq.env import Clock

__all__ = ["Admission", "Pace"]

CHANGES_AT_ONCE = 256
"""`apply_each` waits for a commit after this many changes, which lets other requests run."""


class Pace(enum.Enum):
    """When ops are written, and their responses sent."""

    PROMPT = enum.auto()
    """They form an entry as soon as possible, and the responses are sent when it is acknowledged."""
    LINGERING = enum.auto()
    """They wait a few milliseconds for another write's entry."""
    DELIVERING = enum.auto()
    """The responses have the entry's messages, so they wait for its commit. A master acknowledges before that."""


class Admission:
    """The entry point for all writes of one replica."""

    def __init__(
        self,
        state: GroupState,
        log_view: LogReader,
        queues: QueueEnds,
        keys: KeyLookup | None,
        clock: Clock,
        config: AdmissionConfig,
        ids: Ids,
    ) -> None:
        self.state = state
        self.leader_term = LeaderTerm(state, log_view, queues, clock, config)
        self.sends = Sends(self.leader_term, keys, ids)

    @property
    def admitting(self) -> bool:
        """Whether this replica is the leader and its view is complete."""
        return self.leader_term.present is not None

    @property
    def view(self) -> LeaderView:
        """The leader's view, which includes uncommitted changes. Raises `NotLeading`."""
        return self.leader_term.leading.view

    @property
    def latest_tables(self) -> Tables:
        """The tables of `view` on a leader, and the applied ones on any other replica."""
        return self.view.tables if self.admitting else self.state.tables

    # --- time

    def log_time(self) -> int:
        """Return the wall clock, but no less than any time in the log. Later writes get this time or a later one."""
        return self.leader_term.leading.now()

    def steady_time(self) -> int:
        """Return the time on which leases and timers wait. It keeps running after the wall clock is set back."""
        return self.leader_term.leading.steady_now()

    def clock_shift_ms(self) -> int:
        """Return how far `steady_time` is ahead of the wall clock."""
        return self.leader_term.leading.shift_ms()

    async def settle(self) -> None:
        """Wait until everything admitted so far is applied on this replica. Raises `NotLeading` if the term ends."""
        if not await self.leader_term.all_applied(self.leader_term.leading):
            raise NotLeading(self.leader_term.owner.leader)

    def require_slaves_for_retry(self) -> None:
        """Refuse another copy of a RocketMQ consumer's failed message while a promotion could lose it.

        After a send-back has failed, the consumer sends the message itself. It commits past any copy that is stored,
        whatever the status, and even at a slave that lacks it.
        """
        if self.leader_term.owner.next_shortfall is Shortfall.SLAVE_NOT_AVAILABLE:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "too few slaves are in sync to store a retry: try again")

    # --- ops

    def put_batch(
        self,
        reqs: Sequence[PutMessage],
        response: Response | None = None,
        *,
        ops: Sequence[Op] = (),
        mark: Callable[[int, int, int], Op] | None = None,
        settled: Callable[[WriteOutcome], None] | None = None,
    ) -> None:
        """Write the broker's own messages and ops in one entry. See `Sends.put_own`."""
        if reqs:
            self.sends.put_own(reqs, response, ops=ops, mark=mark, settled=settled)
        else:
            self.put_ops(ops, settled, responses=() if response is None else [response])

    def put_ops(
        self,
        ops: Sequence[Op],
        settled: Callable[[WriteOutcome], None] | None = None,
        *,
        responses: Sequence[Response] = (),
        pace: Pace = Pace.PROMPT,
    ) -> None:
        """Write ops in one entry, in order. Raises the same errors as `Sends.put`.

        `settled` is called with the outcome of the entry. Each of `responses` is sent, with its `ok_frame` on success.
        """
        self._put_ops(ops, settled=settled, responses=responses, pace=pace)

    async def apply(self, ops: Sequence[Op]) -> None:
        """Write ops and wait until they are applied on this replica.

        Raises `Refused`, `Overloaded` or `NotLeading` if they definitely have no effect, and `OutcomeUnknown` if they
        may have one. If the call is cancelled, they may or may not take effect, and the outcome is not reported.
        """
        done = trio.Event()
        outcomes: list[WriteOutcome] = []

        def notify(outcome: WriteOutcome, _: Replies) -> None:
            outcomes.append(outcome)
            done.set()

        self._put_ops(ops, applied=notify)
        await done.wait()
        outcome = outcomes[0]
        if outcome.result is EntryFate.LOST:
            raise NotLeading(outcome.leader)
        if outcome.result is EntryFate.UNKNOWN:
            raise OutcomeUnknown(outcome.leader)

    async def apply_each(self, changes: Iterable[Sequence[Op]]) -> None:
        """Like `apply`, for many changes, which may span entries. Each is in the view before the next one is taken.

        If one raises `Refused`, those before it have been applied.
        """
        written = 0
        try:
            try:
                for ops in changes:
                    self._put_ops(ops)
                    written += 1
                    if written % CHANGES_AT_ONCE == 0:
                        await self.settle()
            except Refused:
                await self.settle()
                raise
            await self.settle()
        except (NotLeading, Overloaded) as error:
            if not written:
                raise
            raise OutcomeUnknown(self.leader_term.owner.leader) from error

    def _put_ops(
        self,
        ops: Sequence[Op],
        *,
        settled: Callable[[WriteOutcome], None] | None = None,
        applied: Settled | None = None,
        responses: Sequence[Response] = (),
        pace: Pace = Pace.PROMPT,
    ) -> None:
        term = self.leader_term.leading
        if not ops:
            raise ValueError("an entry needs at least one op")
        check_ops(ops, term.view.tables.settings.feature_level)
        ops = with_resets(term.view.tables, with_charges(term.view.tables, ops), self.leader_term.readers_of)
        deletes = any(isinstance(op, TopicDel) for op in ops)
        ops = with_deleted_ids(term.view.tables, ops) if deletes else ops
        encoded = [encode_op(op) for op in ops]
        if deletes and term.batches.current is not None:
            # An entry's payload is applied before its records, so the topic's records must be in an earlier entry.
            term.batches.close()
        batch = term.reserve(sum(map(len, encoded)), 0, may_linger=pace is Pace.LINGERING)
        if not batch.is_due:
            self.leader_term.lingering.set()
        term.add_ops(batch, ops, encoded)
        if settled is not None:
            batch.callbacks.append(as_callback(settled))
        if applied is not None:
            batch.when_applied.append(applied)
        if pace is Pace.DELIVERING:
            batch.callbacks += [
                partial(self._deliver, batch, response) for response in responses if not response.oneway
            ]
        else:
            batch.responses += [(response, plain_ok(response)) for response in responses if not response.oneway]

    def _deliver(self, batch: OpenBatch, response: Response, outcome: WriteOutcome, replies: Replies) -> None:
        if outcome.result not in (EntryFate.OK, EntryFate.SHORT):
            responding(response)(outcome, replies)
        elif self.leader_term.owner.commit >= batch.index:
            responding(response)(OK, replies)
        else:
            batch.when_applied.append(responding(response))

    # --- topics and consumer groups

    def topic_op(
        self,
        name: str,
        *,
        read_queues: int,
        write_queues: int,
        perm: int = 6,
        filter_type: int = 0,
        sys_flag: int = 0,
        order: bool = False,
        attributes: Mapping[str, str] | None = None,
    ) -> TopicPut:
        """Return the op that creates or updates a topic. Write it without yielding: its id is from the current view."""
        return topic_change(
            self.view.tables,
            name,
            read_queues=read_queues,
            write_queues=write_queues,
            perm=perm,
            filter_type=filter_type,
            sys_flag=sys_flag,
            order=order,
            attributes=attributes,
        )

    def group_ops(
        self, name: str, settings: Mapping[str, Scalar] | None = None, *, retry_queues: int = 1, unit: bool = False
    ) -> list[Op]:
        """Return the ops that create or update a consumer group, with its retry topic. Write them without yielding."""
        return create_group(self.view.tables, name, settings, retry_queues=retry_queues, unit=unit)

    def ensure_topic(self, name: bytes, *, default_topic: bytes = b"TBW102", default_queues: int = 4) -> Topic:
        """Return the topic, auto-creating it if it does not exist. Raises `Refused` as a send would."""
        known = self.view.topic(name)
        if known is not None:
            return known
        tables = self.view.tables
        op = create_topic(tables, self.leader_term.config.creation, name, default_topic, default_queues)
        self._put_ops([op])
        return tables.topics.by_id[op.tid]

    def ensure_group(self, name: str) -> GroupInfo:
        """Return the consumer group, creating it if it does not exist. Raises `Refused` if that is not allowed."""
        known = self.view.group(name)
        if known is not None:
            return known
        if not self.leader_term.config.creation.auto_create_group:
            raise Refused(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"consumer group {name!r} does not exist")
        # a redrive group only stores offsets
        ops = self.group_ops(name, retry_queues=0 if name.startswith(REDRIVE_PREFIX) else 1)
        self._put_ops(ops)
        assert isinstance(ops[0], GroupPut)
        return ops[0]

    # --- consumer offsets

    def commit_offset(
        self,
        group: str,
        topic: str,
        queue: int,
        offset: int,
        *,
        newest_puller: bool = False,
        forced: bool = False,
        first_poll: bool = False,
        response: Response | None = None,
    ) -> None:
        """Commit a consumer offset. The response is sent once it is applied, or at once if the update is ignored.

        `newest_puller` means that the update came over the connection that made the consumer group's latest pull of
        this queue. `forced` means that the client is seeking (ext `set=1`). `first_poll` means that a consumer started
        reading at this offset, which is stored only if no offset was committed before.

        Raises `Refused` for an unknown topic, consumer group or queue, and for an offset past the end of the queue.
        """
        term = self.leader_term.leading
        info = term.view.topic(topic.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {topic!r} does not exist")
        if not 0 <= queue < info.queue_count:
            raise no_such_queue(topic, queue, info.queue_count)
        if (end := info.end(queue, term.view.next_offset)) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, f"queue {queue} of topic {topic!r} has moved")
        gid = (term.view.group(group) or self.ensure_group(group)).gid
        taken = term.commits.commit(
            gid,
            key_of(info.tid, queue),
            offset,
            term.now(),
            newest_puller=newest_puller,
            forced=forced,
            first_poll=first_poll,
            end=end,
            response=response,
        )
        if taken:
            self.leader_term.signal_pending_offsets()

    @property
    def fenced(self) -> bool:
        """Whether an offset reset is pending, because a consumer has not pulled from the new offset yet.

        While this is true, call `note_pull` for each pull.
        """
        return self.leader_term.present is not None and self.leader_term.present.commits.fenced

    def note_pull(self, group: str, topic: str, queue: int, offset: int) -> None:
        """Record a pull. A pull at the offset of a reset lifts the fence, so commits are accepted again."""
        term = self.leader_term.present
        if term is None:
            return
        info, gid = term.view.topic(topic.encode()), term.view.tables.groups.offsets_id(group)
        if info is not None and gid is not None:
            term.commits.saw_pull(gid, key_of(info.tid, queue), offset)

    def committed(self, gid: int, key: int) -> int | None:
        """Return the latest offset accepted for a queue, whether pending or in the log. Raises `NotLeading`."""
        return self.leader_term.leading.commits.known(gid, key)

    def moved_to(self, group: str, key: int) -> int | None:
        """Return the offset to which a reset redirects this consumer group, or None if no reset is pending."""
        term = self.leader_term.present
        if term is None or (gid := term.view.tables.groups.offsets_id(group)) is None:
            return None
        return term.commits.moved_to(gid, key, self.leader_term.clock.wall_ms())

    # --- background tasks

    async def run(
        self, *, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:  # Any: TaskStatus[None] and its default
        """Run the background tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sends.duplicates.lookups.run)
            nursery.start_soon(self.leader_term.form_for_offsets)
            nursery.start_soon(self.leader_term.end_lingering)
            nursery.start_soon(self.leader_term.sweep)
            task_status.started()

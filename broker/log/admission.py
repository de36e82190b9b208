"""Admission to the log: everything that is to be written there comes in through `Admission`, while this replica leads.

Admission is synchronous; the replicator decides when a batch closes and learns whether it was committed. The parts:

- `terms.LeaderTerm`: leadership, batches, entries in flight. The replicator works with this one.
- `sends.Sends`: messages, each stored once.
- `Admission` itself: ops (what changes topics, groups, settings ...) and consumer offsets.

Promises:

- Order of admission is order in the log. A refusal (`Refused`, `NotLeading`, `Busy`) leaves nothing behind.
- A repeat of a message that is in the log, or on its way there, is not stored again; its answer never comes before the
  first copy is committed.
- An answer that says OK belongs to a committed entry; consumer offsets and `apply` answer when it is *applied*.
- Log time and store time never go back: max(wall clock, log time before).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import trio

from broker.log.leader_term import AdmissionConfig, LeaderTerm, LogReader, as_callback
from broker.log.metadata_ops import check_ops, create_group, create_topic, topic_change, with_resets
from broker.log.requests import OutcomeUnknown, PutMessage, Refused, Response, plain_ok
from broker.log.sends import Sends
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import GroupPut, Op, Scalar, TopicDel, TopicPut, encode_op, key_of
from broker.metadata.topics import Topic
from broker.replication.base import EntryFate, NotLeading, Settled, WriteOutcome
from trimq.message.imports import REDRIVE_PREFIX
from trimq.remoting.server import Replies
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.log.dedup import Ids, KeyLookup
    from broker.log.leader_view import LeaderView, QueueEnds
    from broker.metadata.state import GroupState
    from trimq.env import Clock

__all__ = ["Admission"]


class Admission:
    """One per replica."""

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
        """Leader, and the view is complete."""
        return self.leader_term.present is not None

    @property
    def view(self) -> LeaderView:
        """What the leader decides with. Raises `NotLeading`."""
        return self.leader_term.leading.view

    # --- time

    def log_time(self) -> int:
        """The wall clock, never less than anything in the log: what is admitted from now on is not before it."""
        return self.leader_term.leading.now()

    async def settle(self) -> None:
        """Return when everything that was admitted so far is applied here. Raises `NotLeading` when the term ends."""
        if not await self.leader_term.all_applied(self.leader_term.leading):
            raise NotLeading(self.leader_term.owner.leader)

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
        """Messages of the broker's own and ops in one entry; see `Sends.put_own`."""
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
    ) -> None:
        """Ops in one entry, in their order. Raises as `put` does.

        `settled` is told the outcome of the entry; each of `responses` is sent (its `ok_frame` when that is OK).
        """
        self._put_ops(ops, settled=settled, responses=responses)

    async def apply(self, ops: Sequence[Op]) -> None:
        """Write ops and return when they are applied on this replica.

        Raises `Refused`, `Busy` and `NotLeading` when they surely take no effect, `OutcomeUnknown` when they may.
        Cancelled: they take effect or not, nobody is told.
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

    def _put_ops(
        self,
        ops: Sequence[Op],
        *,
        settled: Callable[[WriteOutcome], None] | None = None,
        applied: Settled | None = None,
        responses: Sequence[Response] = (),
    ) -> None:
        term = self.leader_term.leading
        if not ops:
            raise ValueError("an entry without any op")
        check_ops(ops, term.view.tables.settings.feature_level)
        ops = with_resets(term.view.tables, ops, self.leader_term.readers_of)
        encoded = [encode_op(op) for op in ops]
        if any(isinstance(op, TopicDel) for op in ops) and term.batches.current is not None:
            # The payload is applied before the records of its entry: those of the topic must be in an entry before.
            term.batches.close()
        batch = term.reserve(sum(map(len, encoded)), 0)
        term.add_ops(batch, ops, encoded)
        if settled is not None:
            batch.callbacks.append(as_callback(settled))
        if applied is not None:
            batch.when_applied.append(applied)
        batch.responses += [(response, plain_ok(response)) for response in responses if not response.oneway]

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
        """The op that creates a topic or changes it. Put it in the same step: the id is given by the present view."""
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
        """The ops that create a consumer group with its retry topic, or change it. Put them in the same step."""
        return create_group(self.view.tables, name, settings, retry_queues=retry_queues, unit=unit)

    def ensure_topic(self, name: bytes, *, default_topic: bytes = b"TBW102", default_queues: int = 4) -> Topic:
        """The topic, created by the rules of auto-creation when it is unknown. Raises `Refused` as a send would."""
        known = self.view.topic(name)
        if known is not None:
            return known
        tables = self.view.tables
        op = create_topic(tables, self.leader_term.config.creation, name, default_topic, default_queues)
        self._put_ops([op])
        return tables.topics.by_id[op.tid]

    def ensure_group(self, name: str) -> GroupInfo:
        """The consumer group, created when it is unknown and that is allowed. Raises `Refused`."""
        known = self.view.group(name)
        if known is not None:
            return known
        if not self.leader_term.config.creation.auto_create_group:
            raise Refused(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"consumer group {name!r} does not exist")
        ops = self.group_ops(name, retry_queues=0 if name.startswith(REDRIVE_PREFIX) else 1)  # it only keeps offsets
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
        """A consumer's progress. An answer goes out when it is applied; an update that is ignored is answered at once.

        `newest_puller`: the update comes over the connection that made the newest pull of this queue for this consumer
        group. `forced`: the client says that it seeks (ext `set=1`). `first_poll`: a consumer began to read there,
        which counts where nothing was committed before. Raises `Refused` for an unknown topic, group or queue and for
        an offset beyond the queue's end.
        """
        term = self.leader_term.leading
        info = term.view.topic(topic.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {topic!r} does not exist")
        if not 0 <= queue < info.queue_count:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"queue {queue} of topic {topic!r} does not exist")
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
            self.leader_term.offsets_pend()

    @property
    def fenced(self) -> bool:
        """Is a reset of offsets waiting for its consumer to notice? Then report pulls with `note_pull`."""
        return self.leader_term.present is not None and self.leader_term.present.commits.fenced

    def note_pull(self, group: str, topic: str, queue: int, offset: int) -> None:
        """A consumer group pulls; at the place of a reset, its commits count again."""
        term = self.leader_term.present
        if term is None:
            return
        info, consumers = term.view.topic(topic.encode()), term.view.group(group)
        if info is not None and consumers is not None:
            term.commits.saw_pull(consumers.gid, key_of(info.tid, queue), offset)

    def committed(self, gid: int, key: int) -> int | None:
        """The newest offset that was taken for a queue, on its way into the log or in it. Raises `NotLeading`."""
        return self.leader_term.leading.commits.known(gid, key)

    def moved_to(self, group: str, key: int) -> int | None:
        """Where a reset wants this consumer group to read a queue; None when it may read where it does."""
        term = self.leader_term.present
        consumers = term.view.group(group) if term is not None else None
        if term is None or consumers is None:
            return None
        return term.commits.moved_to(consumers.gid, key, self.leader_term.clock.wall_ms())

    # --- the task

    async def run(
        self, *, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:  # Any: TaskStatus[None] and its default
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sends.duplicates.lookups.run)
            nursery.start_soon(self.leader_term.form_for_offsets)
            nursery.start_soon(self.leader_term.sweep)
            task_status.started()

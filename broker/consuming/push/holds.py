"""HOLD_QUEUES: trimq's push consumers take, keep and release queues (`broker.consuming.position.hold_rules`).

A request becomes at most one entry, so a release stores its offset and its progress together. A consumer whose take was
refused is notified when the queue is released.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import starmap
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from broker.auth.rights import HOLD
from broker.consuming.position.change import Change
from broker.consuming.position.epochs import is_known
from broker.consuming.position.hold_rules import Decision, QueueFacts, after_restart, decide, reached_by
from broker.hooks import Component, on_term_end
from broker.log.charging import OverQuota
from broker.metadata.holds import HOLDS
from broker.metadata.ops import LEVEL_7, LEVEL_8, OffsetsPut, Op, key_of, queue_of, tid_of
from broker.replication.base import TooFewInSync
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.errors import StoreError
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.holds import CHANGES_MAX, PAIRS_MAX, HoldChange, HoldRequest, HoldResponse, HoldResult
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode

if TYPE_CHECKING:
    from broker.consuming.members.groups import GroupMembers
    from broker.consuming.position.cursor import Cursors
    from broker.consuming.position.epochs import Epochs
    from broker.consuming.push.leaderless import Leaderless
    from broker.consuming.push.offsets import OffsetCommits
    from broker.consuming.push.pending_offsets import PendingCollector
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.replication.base import Replicator
    from broker.topics.resolver import Queues

__all__ = ["SILENT_S", "QueueHolds", "read_request"]

log = logging.getLogger(__name__)

SILENT_S: Final = 60.0
"""A member loses a hold that another one wants if it does not mention it for this long. Holders do so every 20 s."""
ENDED_MAX: Final = 65_536
"""How many releases and refusals a leader remembers. A hold that a delayed take gets anyway ends after `SILENT_S`."""


def read_request(body: bytes | memoryview) -> HoldRequest:
    """Decode and validate a request. Raises `Refused` or `ProtocolError`."""
    request = HoldRequest.from_json(body)
    if sum(change.progress.pairs for change in request.changes) > PAIRS_MAX:
        raise _invalid(f"a request may contain at most {PAIRS_MAX} finished ranges and attempts")
    if len({(change.mq.topic, change.mq.queueId) for change in request.changes}) < len(request.changes):
        raise _invalid("a request may name each queue only once")
    for change in request.changes:
        if not change.progress.is_ascending:
            raise _invalid(f"the finished ranges of topic {change.mq.topic} must be ascending and disjoint")
    return request


def _invalid(remark: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, remark)


def _unsupported(why: str) -> Refused:
    return Refused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, f"queues cannot be held: {why}")


@dataclass(slots=True)
class _Wish:
    """A take that was refused."""

    client: str
    asked_at: float
    silent_since: float
    """When the holder last mentioned the queue, or else the first refusal."""


class QueueHolds(Component):
    """Serves the holds of one replica group on its leader."""

    def __init__(
        self,
        admission: Admission,
        replicator: Replicator,
        clients: ClientTable,
        members: GroupMembers,
        commits: OffsetCommits,
        pending: PendingCollector,
        leaderless: Leaderless,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        lineage: Callable[[], int],
        epochs: Epochs,
        queues: Queues,
    ) -> None:
        self._queues = queues
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._members = members
        self._commits = commits
        self._pending = pending
        self._leaderless = leaderless
        self._subscriptions = subscriptions
        self._cursors = cursors
        self._lineage = lineage
        self._epochs = epochs
        self._wishes: dict[tuple[int, int], _Wish] = {}
        """By consumer group id and queue key, in the order in which they were last asked for."""
        self._ended: OrderedDict[tuple[int, int, str], int] = OrderedDict()
        """By those and a consumer's token, the serial of its last release or refusal. A hold has only its holder's."""

    @on_term_end
    def end_term(self) -> None:
        self._wishes.clear()
        self._ended.clear()

    @route(RequestCode.HOLD_QUEUES, pool="client", needs=Needs.READY_OR_SLAVE, right=HOLD)
    async def serve(self, request: Request) -> bytes:
        """Apply a consumer's changes, and respond once they are durable."""
        results = await self.change(read_request(request.command.body), request)
        return request.success(body=HoldResponse(results=results).to_json())

    async def change(self, body: HoldRequest, request: Request) -> list[HoldResult]:
        """Apply the changes to this replica group's queues. Raises `Refused`, and the errors of `Admission.apply`."""
        if self._leaderless.alone:
            raise _unsupported("the master is down")
        await self._pending.complete()
        valid_ends = await self._valid_ends(body)
        if self._admission.view.tables.settings.feature_level < LEVEL_7:
            raise _unsupported(f"the replica group is below feature level {LEVEL_7}")
        try:
            results = await self._change(body, request, valid_ends)
        except TooFewInSync as error:
            raise _unsupported(str(error)) from None
        lends = body.borrows and self._admission.state.tables.settings.feature_level >= LEVEL_8
        return [
            replace(result, lends=lends, safe=bool(change.stamps) and all(starmap(self._epochs.is_safe, change.stamps)))
            for change, result in zip(body.changes, results, strict=True)
        ]

    async def _valid_ends(self, body: HoldRequest) -> dict[MQ, int | None]:
        """Return for each queue up to where the log still has what the consumer read, if its epoch tells."""
        ends: dict[MQ, int | None] = dict.fromkeys(change.mq for change in body.changes)
        for change in body.changes:
            key = self._locate(change)
            queue = None if isinstance(key, HoldResult) else self._queues.find(key)
            if queue and is_known(change.epoch):
                with suppress(LookupError, OSError, StoreError):
                    ends[change.mq] = await self._epochs.valid_end(change.epoch, queue)
        return ends

    async def _change(self, body: HoldRequest, request: Request, valid_ends: dict[MQ, int | None]) -> list[HoldResult]:
        peer = request.ext.get("origin") or request.reply.peer
        if not body.changes:
            await self._abandon_earlier(body)
            return []
        if any(change.action == "take" for change in body.changes):
            self._subscriptions.check_unbound(body.consumerGroup)
        gid = self._admission.ensure_group(body.consumerGroup).gid
        self._forget_old_wishes()
        results: list[HoldResult] = []
        ops: list[Op] = []
        waiting: set[str] = set()
        for change in body.changes:
            key = self._locate(change)
            if isinstance(key, HoldResult):
                results.append(key)
                continue
            place = body.consumerGroup, change.mq.topic, change.mq.queueId
            if change.action == "take":
                self._commits.lost_tail.allow(place, peer)
            if change.offset is not None:
                try:
                    self._commits.subscribe(body.consumerGroup, change.mq.topic, request.reply)
                    self._commits.lost_tail.restore_position(place, change.offset)
                except OverQuota:  # the group's other topics go on
                    results.append(HoldResult(mq=change.mq, status="retry"))
                    continue
            valid_end = valid_ends[change.mq]
            is_valid = valid_end is not None and reached_by(change) <= valid_end
            if not is_valid and change.action != "settle":  # that counts only for what this log has lent
                self._commits.lost_tail.check(place, reached_by(change), peer)
            facts = self._facts(body, change, (gid, key), peer, valid_end)
            decision = decide(body, change, facts)
            ops += self._ops(body, change, (gid, key), facts, decision)
            if decision.result.status == "moved":
                self._commits.lost_tail.allow(place, peer)
            elif change.action == "settle":
                self._cursors.wake(gid, key)
            elif decision.result.status == "released":
                self._commits.released(place)
                self._cursors.wake(gid, key)  # a pop is served after this entry is in the view
            self._note_end((gid, key, body.token), change, decision)
            results.append(self._result(change, decision, gid, key))
            waiting.update(self._note_wish(body, change, (gid, key), decision))
        if ops:
            self._members.log_if_new(body.consumerGroup, gid, body.clientId)
            await self._admission.apply(ops)
        else:  # the results may rest on entries in flight, or on the view of a deposed leader
            await self._admission.settle()
            await self._replicator.barrier()
        self._notify(body.consumerGroup, waiting)
        return results

    async def _abandon_earlier(self, body: HoldRequest) -> None:
        """Let other members take the queues that earlier processes with this client id have left unreleased."""
        view = self._admission.view
        group = view.group(body.consumerGroup)
        holds = {} if group is None else view.tables.rows.of_group(HOLDS, group.gid)
        ops: list[Op] = [
            HOLDS.put(place, left) for place, hold in holds.items() if (left := after_restart(body, hold)) != hold
        ]
        for at in range(0, len(ops), CHANGES_MAX):
            self._admission.put_ops(ops[at : at + CHANGES_MAX])
        await self._admission.settle()

    def _locate(self, change: HoldChange) -> int | HoldResult:
        """Return the key of the change's queue, or the result if it is not here."""
        topic, number = self._admission.view.topic(change.mq.topic.encode()), change.mq.queueId
        if topic is None or not 0 <= number < topic.queue_count:
            return HoldResult(mq=change.mq, status="missing")
        if topic.end(number, self._admission.view.next_offset) is None:  # a logical queue that has just moved
            return HoldResult(mq=change.mq, status="retry")
        if change.uid and change.uid != str(topic.queue_uid(self._lineage(), number)):
            return HoldResult(mq=change.mq, status="missing")
        return key_of(topic.tid, number)

    def _facts(
        self, body: HoldRequest, change: HoldChange, place: tuple[int, int], peer: str, valid_end: int | None
    ) -> QueueFacts:
        view, (gid, key) = self._admission.view, place
        hold, wish = view.tables.rows.get(HOLDS, place), self._wishes.get(place)
        is_silent = wish is not None and trio.current_time() - wish.silent_since >= SILENT_S
        is_member = hold is not None and self._members.is_alive(body.consumerGroup, hold.client)
        end = view.tables.topics.by_id[tid_of(key)].end(queue_of(key), view.next_offset) or 0
        return QueueFacts(
            hold=hold,
            committed=self._admission.committed(gid, key),
            end=end if valid_end is None else min(end, valid_end),
            fenced=self._admission.moved_to(body.consumerGroup, key) is not None,
            holder_is_alive=hold is not None and is_member and not (is_silent or hold.is_abandoned),
            is_in_ordered_pop=self._cursors.at(gid, key).has_held_batch,
            may_lower=self._commits.may_lower((body.consumerGroup, change.mq.topic, change.mq.queueId), peer),
            is_overtaken=change.serial <= self._ended.get((gid, key, body.token), -1),
            may_lack_copies=any(starmap(self._epochs.has_lost, change.stamps)),
            stamps=self._epochs.at_risk(change.stamps if hold is None else change.stamps + hold.stamps),
            now_ms=self._cursors.steady_time(),
            loan_time=self._cursors.loan_time(),
        )

    def _ops(
        self, body: HoldRequest, change: HoldChange, place: tuple[int, int], facts: QueueFacts, decision: Decision
    ) -> list[Op]:
        (gid, key), offset = place, decision.offset
        ops: list[Op] = []
        stored = self._admission.view.offset(gid, key)
        if offset is not None and facts.committed != stored:  # a pending commit would be written after these ops
            self._admission.commit_offset(body.consumerGroup, change.mq.topic, change.mq.queueId, offset, forced=True)
        if offset is not None and offset != stored:
            ops.append(OffsetsPut([(gid, tid_of(key), queue_of(key), offset)]))
        if decision.hold is not None and decision.hold != facts.hold:
            ops.append(HOLDS.put(place, decision.hold))
        if decision.crashed and facts.hold is not None and facts.hold.progress.running is not None:
            log.warning(
                "a consumer died while it processed this message, which has used an attempt",
                extra={
                    "group": body.consumerGroup,
                    "topic": change.mq.topic,
                    "queue": change.mq.queueId,
                    "offset": facts.hold.progress.running,
                    "client": decision.crashed,
                },
            )
        return ops

    def _result(self, change: HoldChange, decision: Decision, gid: int, key: int) -> HoldResult:
        if change.action != "take" or decision.result.status != "held":
            return decision.result
        tables, cursor = self._admission.view.tables, self._cursors.at(gid, key)
        cursor.keep_in_order(kept := Change(), is_ordered=tables.locks.owner(gid, key) is not None)
        if kept:
            self._cursors.write(kept)
        self._cursors.hand_to_pullers(tables.groups.by_id[gid], key)
        result = replace(decision.result, progress=cursor.with_popped(decision.result.progress))
        if cursor.pull_start() != cursor.committed:
            return replace(result, offset=None)  # the group continues after the messages that it has popped
        return result

    def _note_end(self, claim: tuple[int, int, str], change: HoldChange, decision: Decision) -> None:
        if decision.result.status in ("released", "refused") and change.action != "settle":
            self._ended[claim] = max(change.serial, self._ended.pop(claim, 0))
            if len(self._ended) > ENDED_MAX:
                self._ended.popitem(last=False)

    def _note_wish(
        self, body: HoldRequest, change: HoldChange, place: tuple[int, int], decision: Decision
    ) -> list[str]:
        """Keep track of who waits for a queue, and return the client that has a reason to ask again."""
        now, wish, hold = trio.current_time(), self._wishes.get(place), decision.hold
        if hold is None:
            if change.action == "take" and decision.result.status == "refused":
                self._wishes.pop(place, None)
                self._wishes[place] = _Wish(body.clientId, now, wish.silent_since if wish is not None else now)
            return []
        if change.action == "settle":  # its holder is to learn of it, or one that cannot borrow may take it now
            return [hold.client or (wish.client if wish is not None else "")]
        if wish is None:
            return []
        if change.action == "keep":
            wish.silent_since = now
            return []
        del self._wishes[place]
        return [] if hold.client else [wish.client]

    def _forget_old_wishes(self) -> None:
        since = trio.current_time() - SILENT_S
        while self._wishes:
            place, wish = next(iter(self._wishes.items()))
            if wish.asked_at >= since:
                return
            del self._wishes[place]

    def _notify(self, group: str, client_ids: set[str]) -> None:
        """Make these members rebalance. One that is not connected to this replica retries within a second."""
        live = self._clients.consumer_group(group)
        if live is None or not client_ids:
            return
        notice = Command(code=RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, flag=FLAG_ONEWAY, ext={"consumerGroup": group})
        for link, member in live.members.items():
            if member.client_id in client_ids:
                link.send(encode(notice))

"""Finds out who owns the logical queues after this replica group has lost the end of its log.

The lost entries may have moved a queue away, taken one over, or created one. So the first leader after an accepted loss
puts its queues *in doubt*, which stops them like a move, and asks every other replica group for its chains:

- A queue that has moved on is given up. Its owner shortens this group's items to the messages that have survived.
- A queue that was handed to this group is taken over again, with the offsets that its old owner has kept.
- A new queue that nobody has is created again.
- The other queues resume, with their consumers at their committed offsets.

Every step can be repeated by a later leader. No queue of an unchecked topic may arrive, so a chain in doubt stays.

The copies that `trimq backup --store` reads do the same among themselves, as if all other replica groups were lost.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import trio

from broker.cluster.other_groups import OtherGroups
from broker.consuming.position.lost_tail import LostTail
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.logical.moves import HandOver, Moves
from broker.metadata.ops import LEVEL_OF, ConfigPut, LogicalTopicPut, Op, TopicPut, key_of
from broker.metadata.queue_mapping import OPEN, Chain, ChainItem, QueueMapping, decided, read_chain, shortened
from broker.metadata.row_kinds import DOUBTED_FOR, RESOLVED_FOR
from broker.metadata.topics import LogicalTopic, Topic
from broker.peers import Peers
from broker.replication.base import ReplicatorError
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.topics.owners import Owners, succeeded
from trimq.errors import TrimqError
from trimq.wire.body.base import Body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.base import Header

__all__ = ["OwnershipCheck"]

log = logging.getLogger(__name__)

REGISTER_S: Final = 10.0
"""How long the other replica groups get to register, because the name servers may have restarted too."""
RETRY_S: Final = 1.0


class _ChainsHeader(Header, frozen=True, kw_only=True):
    """The header of a GET_QUEUE_CHAINS request. Without a topic, the response has only the totals of all topics."""

    group: str
    topic: str = ""


class _Report(Body, frozen=True, kw_only=True):
    """What a replica group knows of the logical queues."""

    totals: dict[str, int]
    """The number of logical queues, by topic."""
    unresolved: bool
    """Whether it has lost entries too, and has not finished its own check."""
    settings: list[Any] | None = None  # validated by `TopicPut.read`
    epoch: int = 0
    chains: dict[int, list[Any]] = msgspec.field(default_factory=dict)  # validated by `read_chain`
    owned: frozenset[int] = frozenset()
    handed: HandOver | None = None
    """The consumers' state in the queues whose last item belongs to the group that asks."""


class _Shorten(Body, frozen=True, kw_only=True):
    """The body of a SHORTEN_ITEMS request."""

    topic: str
    queue: int
    sizes: dict[int, Annotated[int, msgspec.Meta(ge=0)]]
    """By generation, how many messages an item still has."""


class _Claim(NamedTuple):
    """One replica group's chain of a queue. The greatest claim is the best informed."""

    is_owner: bool
    generation: int
    is_previous_owner: bool
    group: str
    chain: Chain


def _unavailable(remark: str) -> Refused:
    return Refused(ResponseCode.SERVICE_NOT_AVAILABLE, remark)


def _best_claims(reports: Mapping[str, _Report]) -> dict[int, _Claim]:
    best: dict[int, _Claim] = {}
    for group, report in reports.items():
        for queue, rows in report.chains.items():
            chain = read_chain(rows)
            is_previous = len(chain) > 1 and chain[-2].group == group
            claim = _Claim(queue in report.owned, chain[-1].generation, is_previous, group, chain)
            best[queue] = max(claim, best.get(queue, claim))
    return best


class OwnershipCheck(Component):
    def __init__(
        self,
        name: str,
        copied_groups: Collection[str],
        admission: Admission,
        replicator: RaftReplicator,
        peers: Peers,
        others: OtherGroups,
        owners: Owners,
        moves: Moves,
        lost_tail: LostTail,
    ) -> None:
        self._name = name
        self._copied = copied_groups
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator
        self._peers = peers
        self._others = others
        self._owners = owners
        self._moves = moves
        self._lost_tail = lost_tail
        admission.leader_term.first_ops.append(self._doubt)

    def _doubt(self) -> Iterator[Op]:
        """Yield the first ops of a term. Not even a delayed message may reach a queue that has another owner."""
        tables, loss = self._admission.view.tables, self._replicator.accepted_loss
        if loss > (tables.rows.single(DOUBTED_FOR) or 0):
            for info in list(tables.topics.all()):
                if isinstance(info, LogicalTopic):
                    mapping, physical = self._within_copies(info) if self._copied else (info.mapping, 0)
                    ending_here = {queue for queue, chain in mapping.chains.items() if chain[-1].group == self._name}
                    yield info.changed(replace(mapping, leaving=mapping.leaving | ending_here), physical)
            if tables.settings.get("maintenanceNode"):  # a new machine may get that name
                yield ConfigPut("maintenanceNode", "", "recovered")
            yield DOUBTED_FOR.put(loss)

    def _within_copies(self, info: LogicalTopic) -> tuple[QueueMapping, int]:
        """Return the mapping without absent groups, and its physical queues. A queue that left for one ends here."""
        chains, physical = {}, info.write_queues
        for queue, chain in info.mapping.chains.items():
            *sealed, last = decided(chain)
            if last.group not in self._copied:
                last, physical = last._replace(group=self._name, queue=physical), physical + 1
            chains[queue] = (*(item for item in sealed if item.group in self._copied), last)
        return info.mapping.with_chains(chains), physical

    # --- the other replica groups

    @route(RequestCode.GET_QUEUE_CHAINS)
    async def report(self, request: Request) -> bytes:
        header = _ChainsHeader.from_ext(request.ext)
        await self._replicator.barrier()
        logical, unresolved = self._state.topics.logical, self._moves.is_unresolved
        if header.topic not in logical:
            totals = {} if header.topic else {name: info.mapping.total for name, info in logical.items()}
            return request.success(body=_Report(totals=totals, unresolved=unresolved).to_json())
        info = await self._owners.topic(header.topic)
        chains = info.mapping.chains
        report = _Report(
            totals={info.name: info.mapping.total},
            unresolved=unresolved,
            settings=TopicPut.fields(info.op),
            epoch=info.mapping.epoch,
            chains={queue: list(chain) for queue, chain in chains.items()},
            owned=frozenset(info.mapping.owned),
            handed=self._moves.export(
                info, {q: chain for q, chain in chains.items() if chain[-1].group == header.group}
            ),
        )
        return request.success(body=report.to_json())

    @route(RequestCode.SHORTEN_ITEMS)
    async def shorten(self, request: Request) -> bytes:
        """Skip the messages that another replica group has lost from a queue's sealed items."""
        body = _Shorten.from_json(request.command.body)
        await self._replicator.barrier()
        chain = (await self._owners.topic(body.topic)).mapping.chains.get(body.queue)
        if chain is None or chain[-1].group != self._name:
            raise _unavailable(f"{self._name} does not own queue {body.queue} of topic {body.topic}")
        await self._require_loss({item.group for item in chain if item.generation in body.sizes})
        info = await self._owners.topic(body.topic)
        if info.mapping.chains.get(body.queue) != chain:
            raise _unavailable(f"queue {body.queue} of topic {body.topic} has just changed")
        mapping = info.mapping.with_chains({body.queue: shortened(chain, body.sizes)})
        await self._admission.apply([info.changed(mapping)])
        return request.success()

    async def _require_loss(self, groups: Collection[str]) -> None:
        """Raise `Refused` unless these replica groups confirm a loss. Without accounts, anyone could claim one."""
        addresses = await self._others.groups() or {}
        reports = await self._reports({group: addresses.get(group, "") for group in groups}, "")
        for group in sorted(groups):
            if group not in reports or not reports[group].unresolved:
                raise Refused(ResponseCode.NO_PERMISSION, f"{group} is not being recovered, so its messages stay")

    # --- the replica group that has lost entries

    @leader_task
    async def run_term(self) -> None:
        if not self._moves.is_unresolved:
            return
        self._moves.resolved.clear()
        logged = ""
        while await self._others.groups() is None:  # noqa: ASYNC110  (polls another process)
            await trio.sleep(RETRY_S)
        await trio.sleep(0 if self._copied else REGISTER_S)
        while problem := await self._problem_of(self._resolve_all()):
            if problem != logged:
                log.warning("cannot check the owners of logical queues yet, retrying", extra={"error": problem})
            logged = problem
            await trio.sleep(RETRY_S)

    @staticmethod
    async def _problem_of(step: Awaitable[None]) -> str:
        """Run a step that is retried later if it fails. Return why it failed, or ""."""
        try:
            await step
        except (Refused, ReplicatorError, TrimqError) as error:
            return error.remark if isinstance(error, Refused) else str(error)
        return ""

    async def _resolve_all(self) -> None:
        addresses = await self._others.groups()
        if addresses is None:
            raise _unavailable("no name server responds")
        addresses = {group: "" for group in self._copied if group != self._name} | addresses
        # The totals are read before the chains, so a queue that is created meanwhile does not look lost.
        totals = {name: info.mapping.total for name, info in self._state.topics.logical.items()}
        for report in (await self._reports(addresses, "")).values():
            totals |= {topic: max(total, totals.get(topic, 0)) for topic, total in report.totals.items()}
        problems = []
        for topic in sorted(totals.keys() - self._moves.resolved):
            if problem := await self._problem_of(self._resolve(addresses, topic, totals[topic])):
                problems.append(problem)
            else:
                self._moves.resolved.add(topic)
        if problems:
            raise _unavailable(problems[0])
        await self._moves.published()
        await self._admission.apply([RESOLVED_FOR.put(self._admission.view.tables.rows.single(DOUBTED_FOR) or 0)])

    async def _reports(self, addresses: Mapping[str, str], topic: str) -> dict[str, _Report]:
        reports = {}
        ext = _ChainsHeader(group=self._name, topic=topic).to_ext()
        for group, address in sorted(addresses.items()):
            if not address:
                raise _unavailable(f"{group} is down or has no leader")
            response = await self._others.request(address, Command(code=RequestCode.GET_QUEUE_CHAINS, ext=dict(ext)))
            if response.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                reports[group] = _Report.from_json(succeeded(response).body)
            elif topic and group in ((await self._owners.route(topic, max_age_s=0)).topicQueueMappingByBroker or ()):
                raise _unavailable(f"{group} runs a release that cannot report its queues of {topic}: upgrade it")
        return reports

    async def _resolve(self, addresses: Mapping[str, str], topic: str, total: int) -> None:
        reports = await self._reports(addresses, topic)
        claims = _best_claims(reports)
        await self._grow(topic, total, reports, claims)
        if topic not in self._state.topics.logical:
            return
        waiting = {
            queue: problem
            for queue, claim in sorted(claims.items())
            if (problem := await self._problem_of(self._adopt(addresses, topic, queue, claim, reports[claim.group])))
        }
        if resuming := sorted((await self._owners.topic(topic)).mapping.doubted - waiting.keys()):
            info = await self._owners.topic(topic)
            await self._lost_tail.send_back_in(info, resuming)
            info = await self._owners.topic(topic)
            mapping = replace(info.mapping, leaving=info.mapping.leaving.difference(resuming))
            await self._admission.apply([info.changed(mapping)])
            log.info("logical queues resumed", extra={"topic": topic, "queues": resuming})
        for problem in waiting.values():
            raise _unavailable(problem)

    async def _grow(self, topic: str, total: int, reports: Mapping[str, _Report], claims: Mapping[int, _Claim]) -> None:
        """Restore the topic and its number of queues, and create those of the new queues that nobody has."""
        known = self._state.topics.get(topic.encode())
        like = next((report.settings for report in reports.values() if report.settings is not None), None)
        if not isinstance(known, LogicalTopic | None) or (known is None and like is None):
            return
        had = 0 if known is None else known.mapping.total
        # Of the replica groups that have all lost a queue's creation, the first creates it.
        rivals = [it.totals.get(topic, 0) for group, it in reports.items() if it.unresolved and group < self._name]
        new = range(had, min([total, *rivals]))
        if self._copied:
            new = range(total if self._name == min(self._copied) else 0)
        chains = {} if known is None else known.mapping.chains
        lost = [queue for queue in new if queue not in claims and queue not in chains]
        is_named = any(item.group == self._name for claim in claims.values() for item in claim.chain)
        if not lost and (had >= total or (known is None and not is_named)):
            return
        await self._peers.raise_level(LEVEL_OF[LogicalTopicPut.code], "logical queues")
        view = self._admission.view
        if view.topic(topic.encode()) is not known:
            raise _unavailable(f"topic {topic} has just changed")
        if known is None:
            _, *settings = TopicPut.read(like or ()).fields()
            op = LogicalTopicPut(view.tables.topics.highest + 1, *settings, mapping=QueueMapping(self._name, 0, 0))
            op = replace(op, read_queues=0, write_queues=0)
        else:
            op = known.op
        created = {queue: (ChainItem(0, self._name, op.write_queues + at, 0),) for at, queue in enumerate(lost)}
        mapping = op.mapping.with_chains(created)
        epoch = max([mapping.epoch, *(report.epoch for report in reports.values())])
        mapping = replace(mapping, epoch=epoch, total=total, leaving=mapping.leaving.union(created))
        physical = op.write_queues + len(created)
        await self._admission.apply([replace(op, read_queues=physical, write_queues=physical, mapping=mapping)])

    async def _adopt(
        self, addresses: Mapping[str, str], topic: str, queue: int, claim: _Claim, report: _Report
    ) -> None:
        """Replace this group's chain of a queue, if another group's is newer."""
        info = await self._owners.topic(topic)
        known = info.mapping.chains.get(queue, ())
        if known and known[-1].generation >= claim.generation:
            if not (claim.is_owner and queue in info.mapping.doubted):
                return
            known = ()  # the topic was deleted and created again
        sizes = self._surviving(info, known, claim.chain)
        chain = shortened(claim.chain, sizes)
        if chain[-1].group == self._name and report.handed is not None:
            await self._moves.arrive(msgspec.structs.replace(report.handed, chains={queue: list(chain)}), in_doubt=True)
            return
        if sizes:
            if not (address := addresses.get(chain[-1].group)):
                raise _unavailable(f"{chain[-1].group}, the owner of queue {queue} of topic {topic}, is down")
            body = _Shorten(topic=topic, queue=queue, sizes=sizes).to_json()
            succeeded(await self._others.request(address, Command(code=RequestCode.SHORTEN_ITEMS, body=body)))
        info = await self._owners.topic(topic)
        if queue in info.mapping.chains:
            mapping = replace(info.mapping.with_chains({queue: chain}), leaving=info.mapping.leaving - {queue})
            await self._admission.apply([info.changed(mapping), *self._moves.forget_in_flight(info, [queue])])
            log.info("logical queue given up", extra={"topic": topic, "queue": queue, "to": chain[-1].group})

    def _surviving(self, info: Topic, known: Chain, newer: Chain) -> dict[int, int]:
        """Return the sizes, by generation, of this group's items in a newer chain that have lost messages."""
        stored = {
            item.generation: self._admission.view.next_offset(key_of(info.tid, item.queue))
            for item in known
            if item.group == self._name
        }
        return {
            item.generation: stored.get(item.generation, 0)
            for item in newer
            if item.group == self._name and item.size != OPEN and stored.get(item.generation, -1) < item.size
        }

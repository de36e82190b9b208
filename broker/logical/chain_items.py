"""The locally stored mapping items of logical queues: their owners' reads, and whether they are still needed.

The owner uses ordinary client request codes, with `lo=false`, the item's generation, and physical queue numbers and
offsets (`broker.topics.chained`).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import trio

from broker.config import BrokerConfig
from broker.consuming.push.pull import PullProcessor
from broker.log.admission import Admission
from broker.metadata.clients import ClientTable
from broker.metadata.row_kinds import ITEMS_RELEASED
from broker.metadata.topics import LogicalTopic, Topic
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.store.message_store import Found
from broker.topics.owners import Owners
from broker.topics.queue import LocalQueue
from broker.topics.resolver import Queues
from trimq.remoting.listening import BACKPRESSURE_BYTES
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.offset import GetMinOffsetHeader, SearchOffsetHeader
from trimq.wire.headers.pull import PullHeader, PullResponse
from trimq.wire.headers.route import LogicalHeader

__all__ = ["ChainItems", "ItemsLeft"]

RECORD_S: Final = 1.0
"""For how long one request of a drain records releases. Its next request continues."""
BROADCAST_S: Final = 35
"""How long broadcast consumers have to read a queue's messages after it has moved. They cache routes for 30 s."""


class _Reader(NamedTuple):
    group: str
    topic: str


class ChainItems:
    """Serves mapping items. Only the leader responds, so the owner never mistakes a lagging replica's end for an
    item's.
    """

    def __init__(self, config: BrokerConfig, replicator: RaftReplicator, queues: Queues, pulls: PullProcessor) -> None:
        self._config = config
        self._replicator = replicator
        self._queues = queues
        self._pulls = pulls

    async def pull(self, request: Request) -> bytes:
        """Serve a pull without long polling. Even an empty result is SUCCESS and includes the bounds.

        The owner decides whether the consumer group may read. It also reads for a paused one, to store an outcome.
        """
        header, owners = PullHeader.from_ext(request.ext), self._queues.owners
        delivered = request.ext.get("delivered") == "true"
        if not delivered:
            self._pulls.check_broker_is_readable()
        self._pulls.readable_topic(header)
        if not self._replicator.admitting:
            own = self._config.broker_name
            return request.relay(await owners.forward(request.command, request.reply.peer, header.topic, own))
        queue = await self._item(request)
        first, end = queue.bounds()
        found = await self._read(header, queue, delivered=delivered)
        if getattr(request.reply, "queued", 0) > BACKPRESSURE_BYTES:
            raise Refused(
                ResponseCode.SYSTEM_BUSY, "[OVERLOAD]earlier responses have not been read yet: retry the pull"
            )
        ext = PullResponse(next_begin_offset=found.next_offset, min_offset=first, max_offset=end).to_ext()
        return request.success(ext, body=b"".join(found.parts))

    async def _read(self, header: PullHeader, queue: LocalQueue, *, delivered: bool) -> Found:
        first, end = queue.bounds()
        offset = max(header.queue_offset, 0 if delivered else first)
        if offset >= end:
            return Found(offset, 0, [])
        reader, wanted = _Reader(header.consumer_group, header.topic), self._pulls.selection(header)
        count, size = self._pulls.limits(header, is_trimq=True)
        if delivered:
            return queue.screened(reader, await queue.fetch_delivered(reader.group, offset, count, size))
        found = queue.read(reader, wanted, offset, count, size, counted=False)
        return await queue.fetch(reader, wanted, offset, count, size, counted=False) if found is None else found

    async def query(self, request: Request) -> bytes:
        """Serve a query for the item's bounds, store times or default start offset."""
        await self._replicator.barrier()
        queue = await self._item(request)
        match request.command.code:
            case Code.GET_MIN_OFFSET:
                found = {"offset": queue.bounds()[0]}
            case Code.GET_MAX_OFFSET:
                found = {"offset": queue.bounds()[1], "timestamp": await queue.latest_time()}
            case Code.SEARCH_OFFSET_BY_TIMESTAMP:
                found = {"offset": await queue.offset_at(SearchOffsetHeader.from_ext(request.ext).timestamp)}
            case Code.GET_EARLIEST_MSG_STORETIME:
                found = {"timestamp": await queue.earliest_time()}
            case _:
                found = {"offset": 0 if await queue.is_young(request.ext.get("consumerGroup", "")) else -1}
        return request.success({name: str(value) for name, value in found.items()})

    async def _item(self, request: Request) -> LocalQueue:
        named = GetMinOffsetHeader.from_ext(request.ext)
        topic = await self._queues.owners.topic(named.topic)
        _, item = topic.mapping.items.get(named.queue_id, (0, None))
        if item is None or item.generation != LogicalHeader.from_ext(request.ext).generation:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"{topic.mapping.group} does not have this mapping item of topic {topic.name}",
            )
        return self._queues.physical(topic, item.queue)


class ItemsLeft:
    """Describes the mapping items that the cluster still needs from a replica group that is leaving."""

    def __init__(self, broker_name: str, admission: Admission, owners: Owners, clients: ClientTable) -> None:
        self._name = broker_name
        self._admission = admission
        self._state = admission.state
        self._owners = owners
        self._clients = clients

    def not_moved(self, topic: Topic) -> list[str]:
        """Describe the queues of a topic that this replica group still owns, or is handing over."""
        if isinstance(topic, LogicalTopic) and (count := len(topic.mapping.owned) + len(topic.mapping.leaving)):
            return [f"{topic.name}: logical queues not moved yet: {count}"]
        return []

    def kept_for_broadcast(self) -> list[str]:
        """Describe the items that running broadcast consumers may not have reached, since no offset shows that.

        Any such consumer counts, because its heartbeats do not list the topics that its patterns match.
        """
        if not any(group.broadcast for group in self._clients.consumer_groups().values()):
            return []
        since_ms = self._admission.log_time() - 1000 * BROADCAST_S
        for info in self._unreleased():
            if any(item.size > 0 and item.sealed_ms > since_ms for _, item in info.mapping.items.values()):
                return [f"broadcast consumers may have stale routes: waiting until {BROADCAST_S} s after the last move"]
        return []

    async def still_referenced(self) -> list[str]:
        """Describe the first queue whose owner has not released its items here."""
        for info in self._unreleased():
            if queues := await self._referenced_queues(info):
                return [f"{info.name}: logical queue {min(queues)} may still have messages here"]
        return []

    async def record_releases(self) -> list[str]:
        """Spare `still_referenced` its requests, because the owners may be down by then. Describe what remains."""
        topics, deadline = self._unreleased(), trio.current_time() + RECORD_S
        with suppress(Refused):
            for done, info in enumerate(topics):
                if trio.current_time() >= deadline:
                    return [f"logical topics that are not checked yet: {len(topics) - done}"]
                if await self._referenced_queues(info):
                    break
                if info.tid in self._admission.view.tables.topics.by_id:
                    self._admission.put_ops([ITEMS_RELEASED.put(info.tid, _generations(info))])
        return []

    def _unreleased(self) -> list[LogicalTopic]:
        return [
            info
            for info in self._state.topics.logical.values()
            if info.mapping.chains and self._state.rows.get(ITEMS_RELEASED, info.tid) != _generations(info)
        ]

    async def _referenced_queues(self, info: LogicalTopic) -> set[int]:
        """Return the queues whose owner has a mapping item in this replica group, or is unknown."""
        owner_of = (await self._owners.route(info.name, max_age_s=0)).owners()
        queues = set(info.mapping.chains)
        for group in sorted({owner for queue, owner in owner_of.items() if queue in queues}):
            chains = (await self._owners.hosted_queues(info.name, group)).items()
            queues -= {queue for queue, chain in chains if all(item.bname != self._name for item in chain)}
        return queues


def _generations(info: LogicalTopic) -> int:
    """Return a number that grows whenever a queue moves to or from this replica group."""
    return sum(chain[-1].generation for chain in info.mapping.chains.values())

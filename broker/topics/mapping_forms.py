"""Conversion of logical queues to the formats that name servers and RocketMQ's tools read."""

from __future__ import annotations

from collections.abc import Set

from broker.metadata.queue_mapping import UNDECIDED, decided
from broker.metadata.state import GroupState
from broker.metadata.topics import LogicalTopic, Topic
from broker.topics.owners import Owners
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.route import MappingDetail, MappingInfo, MappingItem
from trimq.wire.body.stats import TopicOffset

__all__ = ["any_mapped", "client_offsets", "mapping_detail", "mapping_info", "mapping_infos"]


def any_mapped(state: GroupState, topics: Set[str]) -> bool:
    """Return whether any of these topics has logical queues, and so appears in `mapping_infos`."""
    return not topics.isdisjoint(state.topics.logical)


def mapping_infos(state: GroupState) -> dict[str, MappingInfo]:
    """Return the logical queues that this replica group owns, by topic."""
    return {name: _mapping_info(info) for name, info in state.topics.logical.items()}


def mapping_info(state: GroupState, topic: str) -> MappingInfo | None:
    """Return one entry of `mapping_infos`, or None."""
    info = state.topics.logical.get(topic)
    return None if info is None else _mapping_info(info)


def _mapping_info(info: LogicalTopic) -> MappingInfo:
    return MappingInfo(
        bname=info.mapping.group,
        currIdMap={queue: chain[-1].queue for queue, chain in info.mapping.owned.items()},
        epoch=info.mapping.epoch,
        topic=info.name,
        totalQueues=info.mapping.total,
    )


async def mapping_detail(info: Topic, locator: Owners, *, for_java: bool) -> MappingDetail | None:
    """Return the chains of the queues that this replica group owns, or None for a plain topic.

    With `for_java`, also include the queues that RocketMQ's tools moved away from here, until they move again, as
    RocketMQ does. Only their last two mapping items are listed, because the replica groups of older ones may be gone.
    """
    if not isinstance(info, LogicalTopic):
        return None
    mapping, owners = info.mapping, (await locator.route(info.name)).owners() if for_java else None
    given = {
        queue: decided(chain)[-2:]
        for queue, chain in mapping.chains.items()
        if owners and chain[-1].start == UNDECIDED and chain[-1].group == owners.get(queue)
    }
    hosted = {
        queue: [MappingItem(bname=p.group, gen=p.generation, logicOffset=p.start, queueId=p.queue) for p in chain]
        for queue, chain in {**given, **mapping.owned}.items()
    }
    return MappingDetail(
        bname=mapping.group, epoch=mapping.epoch, hostedQueues=hosted, topic=info.name, totalQueues=mapping.total
    )


def client_offsets(info: Topic, stored: dict[MQ, TopicOffset]) -> dict[MQ, TopicOffset]:
    """Convert the offsets of physical queues to the logical queues and offsets that clients see.

    A mapping item in another replica group counts in full until all of it has expired.
    """
    if not isinstance(info, LogicalTopic):
        return stored
    physical = list(stored.values())
    table: dict[MQ, TopicOffset] = {}
    for queue, chain in info.mapping.owned.items():
        first, last = chain[0], physical[chain[-1].queue]
        table[MQ(brokerName=LOGICAL_GROUP, queueId=queue, topic=info.name)] = TopicOffset(
            lastUpdateTimestamp=last.lastUpdateTimestamp,
            maxOffset=info.mapping.end(queue, last.maxOffset),
            minOffset=first.start + (physical[first.queue].minOffset if first.group == info.mapping.group else 0),
        )
    return table

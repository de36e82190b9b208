"""Pop consumer state other than offsets, for mirrors that have Apache RocketMQ on one side."""

from __future__ import annotations

from collections.abc import Container, Mapping

import trimq
from trimq.admin.consumers import put_request_mode, request_modes_at
from trimq.admin.replica_groups import is_trimq
from trimq.admin.session import if_supported
from trimq.backup.cluster import BrokerLayout
from trimq.message.names import LOGICAL_GROUP

__all__ = ["LITE_POSITIONS", "copy_request_modes", "loses_lite_positions"]

LITE_POSITIONS = "positions in lite topics"


async def copy_request_modes(
    source: trimq.Client, target: trimq.Client, pairs: Mapping[str, str], topics: Container[str]
) -> None:
    """Copy the modes set by `mqadmin setConsumeMode`, except where the target already has one.

    Between trimq brokers, the catalog carries them instead.
    """
    for old, new in pairs.items():
        if await _both_trimq(source, target, old, new):
            continue
        present = await request_modes_at(target.admin.session, new)
        for topic, groups in (await request_modes_at(source.admin.session, old)).items():
            for group, mode in groups.items():
                if topic in topics and group not in present.get(topic, {}):
                    await if_supported(put_request_mode(target.admin.session, new, mode))


async def loses_lite_positions(
    source: trimq.Client, target: trimq.Client, pairs: Mapping[str, str], brokers: Mapping[str, BrokerLayout]
) -> bool:
    """Return whether lite topic offsets are lost. RocketMQ stores them in queues that a mirror does not copy."""
    for name, broker in brokers.items():
        has_lite = any(topic.attributes.get("message.type") == "LITE" for topic in broker.topics.values())
        if has_lite and not await _both_trimq(source, target, name, pairs[name]):
            return True
    return False


async def _both_trimq(source: trimq.Client, target: trimq.Client, old: str, new: str) -> bool:
    if old == LOGICAL_GROUP:
        return True
    return await is_trimq(source.admin.session, old) and await is_trimq(target.admin.session, new)

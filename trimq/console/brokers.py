"""The page and actions for brokers: configuration, statistics, leadership transfer and exported definitions."""

from __future__ import annotations

from collections.abc import Mapping

from trimq.admin.api import Admin
from trimq.admin.session import ReplicaAddress, in_parallel, optional
from trimq.admin.topics import TopicInfo
from trimq.console.arguments import Arguments, Row, needed
from trimq.console.topics import queue_count

__all__ = ["BrokerPages"]


class BrokerPages:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def settings(self, arguments: Arguments) -> Row:
        """Return each replica's configuration or, with `figures`, its statistics, grouped by key."""
        read = self._admin.replica_stats if arguments.get("figures") else self._admin.replica_config
        tables: dict[str, Mapping[str, str]] = {}

        async def one(replica: ReplicaAddress) -> None:
            with optional(name := f"{replica.broker} {replica.address}"):
                tables[name] = await read(replica.address)

        await in_parallel(await self._admin.replicas(), one)
        names, keys = sorted(tables), sorted({key for table in tables.values() for key in table})
        return {"replicas": names, "keys": [[key, [tables[name].get(key) for name in names]] for key in keys]}

    async def set_config(self, arguments: Arguments) -> Row:
        key, value = needed(arguments, "key"), arguments.get("value", "").strip()
        await self._admin.set_broker_config(key, value)
        return {"key": key, "value": value}

    async def transfer(self, arguments: Arguments) -> None:
        await self._admin.transfer_leader(needed(arguments, "group"), arguments.get("node", ""))

    async def definitions(self, _: Arguments) -> Row:
        """Return all topics and consumer groups, as arguments for the `create_topic` and `create_group` actions."""
        await self._admin.session.require_full_view()
        topics = [_definition(it) for it in await self._admin.list_topics()]
        groups = [{"name": it.name, "retries": it.max_retries} for it in await self._admin.list_groups()]
        return {"topics": topics, "groups": groups}


def _definition(topic: TopicInfo) -> Row:
    first = next(iter(topic.brokers.values()))
    row = {"name": topic.name, "queues": queue_count(topic), "perm": topic.perm, "type": topic.type}
    others = ",".join(f"{key}={value}" for key, value in sorted(first.attributes.items()) if key != "message.type")
    return row | {"attributes": others} if others else row

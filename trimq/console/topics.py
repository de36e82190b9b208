"""The pages and actions for topics."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter
from typing import Any

from trimq.admin.api import Admin
from trimq.admin.new_topic import new_topic
from trimq.admin.session import in_parallel, optional
from trimq.admin.topics import TopicInfo
from trimq.console.arguments import Arguments, Row, integer, matching, needed, paged, queue_text
from trimq.console.traffic import Traffic, total
from trimq.errors import BadRequest, Denied

__all__ = ["TopicPages", "queue_count"]

_SORT_KEYS: dict[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"].lower(),
    **{name: itemgetter(name) for name in ("messages", "lag", "queues")},
    "produced": lambda row: row["produced"] or 0,
    "consumed": lambda row: row["consumed"] or 0,
    "readers": lambda row: (not row["readers"], row["readers"]),
    "retention": lambda row: (not any(row["retention"].values()), *row["retention"].values()),
}


class TopicPages:
    def __init__(self, admin: Admin, traffic: Traffic) -> None:
        self._admin = admin
        self._traffic = traffic

    async def topics(self, arguments: Arguments) -> Row:
        """Return one page of the topics that match `q`, and totals over all pages."""
        now, matches = await self._traffic.current(), matching(arguments)
        rates = self._traffic.rates()
        rows = [
            {
                "name": name,
                "queues": info.queues,
                "perm": info.perm,
                "permVaries": info.perm_varies,
                "retention": _retention(info),
                "messages": now.totals[name].messages if name in now.totals else 0,
                "lag": now.lag["topic", name],
                "readers": now.readers.get(name, []),
                **rates(("topic", name)),
            }
            for name, info in now.topics.items()
            if (arguments.get("system") or not info.kind) and matches(name)
        ]
        totals = {name: total(rows, name) for name in ("messages", "produced", "consumed", "lag", "queues")}
        page = paged(rows, arguments, "-messages", _SORT_KEYS)
        sizes = await self._sizes([row["name"] for row in page["rows"]])
        return {**page, "rows": [{**row, "bytes": sizes.get(row["name"])} for row in page["rows"]], "totals": totals}

    async def _sizes(self, names: list[str]) -> dict[str, int]:
        """Sizes are read from the brokers' indexes, so ask only for the topics that are shown."""
        with optional("sizes"), suppress(Denied):  # the account may not monitor the cluster
            return await self._admin.topic_sizes(names)
        return {}

    async def topic(self, arguments: Arguments) -> Row:
        admin, name = self._admin, needed(arguments, "name")
        queues = await admin.topic_queues(name)
        listed = (await self._traffic.current()).topics.get(name) if queues else None
        info, rates = listed or await admin.topic_info(name), self._traffic.rates()

        async def subscription(group: str) -> Row:
            row: Row = {"group": group, "lag": 0, "since": 0, "members": 0}
            with optional(group):
                lag = await admin.lag(group, name)
                row |= {"lag": lag.messages, "since": lag.oldest_ms}
                row["members"] = len((await admin.group_members(group)).members)
            return {**row, "consumed": rates(("subscription", f"{group}\t{name}"))["consumed"]}

        schedules, kept = 0, None
        with optional("schedules"):
            schedules = len(await admin.schedules(name))
        with optional("retention"):
            config = await admin.replica_config(next(iter(info.brokers)))
            kept = int(config.get("fileReservedSeconds", 0)) or 3600 * int(config.get("fileReservedTime", 0))
        return {
            "name": name,
            "queues": [
                {"queue": queue_text(it.queue), "first": it.first, "end": it.end, "last": it.last_ms} for it in queues
            ],
            "settings": {
                "write": queue_count(info),
                "writeVaries": _is_uneven(info),
                "logical": bool(info.logical_queues),
                "perm": info.perm,
                "permVaries": info.perm_varies,
                "type": info.type,
            },
            "retention": _retention(info),
            "bytes": (await self._sizes([name])).get(name),
            "kept": kept and 1000 * kept,
            "schedules": schedules,
            "readers": await in_parallel(await admin.topic_readers(name), subscription),
            **rates(("topic", name)),
        }

    async def create_topic(self, arguments: Arguments) -> Row:
        """Create a topic. With `replace`, update it if it already exists.

        `attributes` (`key=value,...`) apply only to a new topic, because a retention limit would delete messages.
        """
        name = needed(arguments, "name")
        if arguments.get("replace") and await self._admin.topic_queues(name):
            return await self._replace(await self._admin.topic_info(name), arguments)
        queues, perm = integer(arguments, "queues", 1, 65_535, default=8), integer(arguments, "perm", 0, 7, default=6)
        pairs = (each.partition("=") for each in arguments.get("attributes", "").split(",") if each)
        attributes = {key: value for key, _, value in pairs} | {"message.type": arguments.get("type") or None}
        await new_topic(self._admin, name, queues, attributes, perm=perm)
        return {"name": name}

    async def _replace(self, info: TopicInfo, arguments: Arguments) -> Row:
        """Apply an imported definition. The result has `varies` if a replica group keeps another value.

        If an export would have the same queue count or permission now, each group keeps its own, so that importing an
        export does not reopen a drained group or move keys to other queues. The type applies to all groups.
        """
        keeps_queues = info.logical_queues or arguments.get("queues") == str(queue_count(info))
        keeps_perm = arguments.get("perm") == str(info.perm)
        if keeps_queues:
            arguments = {**arguments, "queues": ""}
        if keeps_perm:
            arguments = {**arguments, "perm": ""}
        done = await self._update(info, arguments)
        varies = (keeps_queues and _is_uneven(info)) or (keeps_perm and info.perm_varies)
        return done | {"varies": True} if varies else done

    async def update_topic(self, arguments: Arguments) -> Row:
        """Apply the settings in every replica group. Without `queues` or `perm`, each group keeps its own."""
        return await self._update(await self._admin.topic_info(needed(arguments, "name")), arguments)

    async def _update(self, info: TopicInfo, arguments: Arguments) -> Row:
        queues = integer(arguments, "queues", 0, 65_535) if arguments.get("queues") else None
        if queues == queue_count(info) and not _is_uneven(info):
            queues = None  # keeps the queues that are only read
        if info.logical_queues and queues is not None:
            raise BadRequest(
                f"{info.name} has logical queues",
                advice=f"raise their number with trimq topic spread {info.name} --queues N",
            )
        kind = arguments.get("type", "")
        has_kind = all(each.attributes.get("message.type", "") == kind for each in info.brokers.values())
        await self._admin.update_topic(
            info.name,
            queues=queues,
            perm=integer(arguments, "perm", 0, 7) if arguments.get("perm") else None,
            attributes="" if has_kind else f"+message.type={kind}" if kind else "-message.type",
        )
        return {"name": info.name}

    async def set_retention(self, arguments: Arguments) -> None:
        """Set a topic's retention. An empty `age` or `size` removes that limit."""
        info = await self._admin.topic_info(needed(arguments, "name"))
        limits = [each.retention for each in info.brokers.values()]
        age = arguments.get("age", "").strip() or (any(each.age for each in limits) and "off")
        size = arguments.get("size", "").strip() or (any(each.queue_size for each in limits) and "off")
        if age or size:
            await self._admin.set_retention(info.name, age=age or None, queue_size=size or None)

    async def preview_delete_topic(self, arguments: Arguments) -> Row:
        details = await self._admin.describe_topic(needed(arguments, "name"))
        return {"messages": details.messages, "readers": details.readers}

    async def delete_topic(self, arguments: Arguments) -> None:
        await self._admin.delete_topic(needed(arguments, "name"))


def queue_count(info: TopicInfo) -> int:
    """Return the count that forms and exports use: all logical queues, or the plain ones of the first replica group."""
    return info.logical_queues or next(iter(info.brokers.values())).write_queues


def _is_uneven(info: TopicInfo) -> bool:
    """Return whether the number of plain queues differs between replica groups."""
    return not info.logical_queues and len({each.write_queues for each in info.brokers.values()}) > 1


def _retention(info: TopicInfo) -> Row:
    age, size = ("" if each in (None, "-1") else each for each in (info.retention.age, info.retention.queue_size))
    return {"compacted": info.compacted, "until_done": info.retention.until_done, "age": age, "size": size}

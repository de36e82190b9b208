"""The page and actions for pending messages: delayed messages, cron schedules and open transactions."""

from __future__ import annotations

from trimq.admin.api import Admin
from trimq.admin.session import note_gap
from trimq.client.model import Message, to_ms
from trimq.console.arguments import Arguments, Row, needed
from trimq.errors import BadRequest, TrimqError

__all__ = ["ScheduledPages"]

TIMERS_MAX = 500


class ScheduledPages:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def waiting(self, arguments: Arguments) -> Row:
        """List the items of one `kind`, for one `topic` or all. On failure, the key `unable` has the reason."""
        kind, topic = arguments.get("kind", "delayed"), arguments.get("topic") or None
        read = {"schedules": self._schedules, "transactions": self._transactions}.get(kind, self._delayed)
        try:
            return await read(topic)
        except TrimqError as error:
            note_gap(kind, error)
            return {"unable": str(error)}

    async def _delayed(self, topic: str | None) -> Row:
        found = await self._admin.timers(topic, limit=TIMERS_MAX)
        rows = [
            {"id": it.id, "topic": it.topic, "group": it.group, "due": to_ms(it.due), "keys": it.keys, "tag": it.tag}
            | {"size": it.body_bytes, "handle": it.recall_handle}
            for it in found[:TIMERS_MAX]
        ]
        return {"rows": rows, "more": len(found) >= TIMERS_MAX}

    async def _schedules(self, topic: str | None) -> Row:
        rows = [
            {"topic": it.topic, "name": it.name, "cron": it.cron, "zone": it.zone, "due": to_ms(it.due)}
            for it in await self._admin.schedules(topic)
        ]
        return {"rows": rows}

    async def _transactions(self, _: str | None) -> Row:
        found = await self._admin.transactions()
        return {"open": found.open, "rows": found.oldest}

    async def cancel_timer(self, arguments: Arguments) -> None:
        (cancelled,) = await self._admin.cancel_timers(needed(arguments, "topic"), [needed(arguments, "id")])
        if not cancelled:
            raise BadRequest("the message was already delivered or cancelled", advice="")

    async def create_schedule(self, arguments: Arguments) -> None:
        message = Message(topic=needed(arguments, "topic"), body=arguments.get("body", "").encode())
        name, cron = needed(arguments, "name"), needed(arguments, "cron")
        await self._admin.set_schedule(message, name, cron, arguments.get("zone", "UTC"))

    async def delete_schedule(self, arguments: Arguments) -> None:
        topic, name = needed(arguments, "topic"), needed(arguments, "name")
        if not await self._admin.cancel_schedule(topic, name):
            raise BadRequest(f"topic {topic} has no schedule {name}", advice="")

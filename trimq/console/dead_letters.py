"""The pages and actions for dead letters."""

from __future__ import annotations

import json
from contextlib import aclosing
from typing import Literal

import msgspec

from trimq.admin.api import Admin
from trimq.admin.dead_letters import DeadLetterMessage, DeadLetterQueue, DeadLetters, Reasons
from trimq.admin.session import in_parallel, optional
from trimq.client.model import to_ms
from trimq.console.arguments import PAGE_SIZE, Arguments, Row, needed, queue_of, queue_text
from trimq.console.bodies import IN_LIST, shown_body
from trimq.console.traffic import Traffic, total
from trimq.errors import BadRequest
from trimq.message.names import DLQ_PREFIX, dlq_topic
from trimq.message.retry import REASON_MAX

__all__ = ["DeadLetterPages"]

REASONS_MAX = 200
CACHED_GROUPS = 8
REDRIVEN_MAX = 10_000
REDRIVEN_MAX_BYTES = 64 << 20
"""Limits of one redrive action: the number of dead letters, and the bytes buffered when selecting by reason."""
EXPORTED_MAX_BYTES = 8 << 20


class DeadLetterPages:
    def __init__(self, admin: Admin, traffic: Traffic) -> None:
        self._admin = admin
        self._traffic = traffic
        self._reasons: dict[DeadLetterQueue, Reasons] = {}
        """Cache keyed by a consumer group's counts, because grouping by reason has to read the dead letters."""

    async def dead(self, arguments: Arguments) -> Row:
        """Return the consumer groups with dead letters or, with `group`, its reasons and one page of messages."""
        if group := arguments.get("group"):
            return await self._of_group(group, arguments)
        names = [name for name in (await self._traffic.current()).topics if name.startswith(DLQ_PREFIX)]
        queues: list[DeadLetterQueue] = []

        async def count(name: str) -> None:
            with optional(name):
                queues.extend(await self._admin.dead_letter_queues(name.removeprefix(DLQ_PREFIX)))

        await in_parallel(names, count)
        queues.sort(key=lambda each: (-each.open, each.group))
        rows = [{"name": it.group, "letters": it.total, "open": it.open, "last": it.last_ms} for it in queues]
        return {"rows": rows, "totals": _totals(rows)}

    async def _of_group(self, group: str, arguments: Arguments) -> Row:
        reasons = [
            row for counts in await self._admin.dead_letter_queues(group) for row in await self._by_reason(counts)
        ]
        page = await self._admin.browse_dead_letters(
            group,
            limit=PAGE_SIZE,
            contains=arguments.get("q", "").encode(),
            only_open=bool(arguments.get("open")),
            reason=_reason(arguments),
            cursor=arguments.get("cursor", ""),
        )
        rows = [_row(each) for each in page.letters]
        return {"group": group, "reasons": reasons, "totals": _totals(reasons), "rows": rows, "next": page.cursor}

    async def _by_reason(self, counts: DeadLetterQueue) -> list[Row]:
        """Return one row per reason. A final row without an id counts the rest, so that the rows add up to `counts`."""
        found = self._reasons.get(counts) or await self._admin.dead_letter_reasons(counts.group)
        others = [item for item in self._reasons.items() if item[0].group != counts.group]
        self._reasons = dict([*others[1 - CACHED_GROUPS :], (counts, found)])
        listed = found.reasons[:REASONS_MAX]
        rows: list[Row] = [
            {
                "id": json.dumps([it.error_type, it.reason], ensure_ascii=False),
                "error": it.error_type[:REASON_MAX],
                "reason": it.reason[:REASON_MAX],
                "letters": it.total,
                "open": it.open,
                "first": it.first_ms,
                "last": it.last_ms,
            }
            for it in listed
        ]
        if not found.complete or len(listed) < len(found.reasons):
            letters, still_open = (
                counts.total - sum(it.total for it in listed),
                counts.open - sum(it.open for it in listed),
            )
            rows.append({"id": None, "letters": max(0, letters), "open": max(0, still_open), "first": 0, "last": 0})
        return rows

    async def redrive(self, arguments: Arguments) -> Row:
        """Redrive the listed `letters` (`broker-a:0@17 ...`), or else all open ones, optionally of one `reason`."""
        body = arguments.get("body")
        to: Literal["group", "topic"] = "topic" if arguments.get("to") == "topic" else "group"
        sent, errors = 0, list[str]()

        def edit(letter: DeadLetterMessage) -> DeadLetterMessage:
            return letter if body is None else letter.edited(body=body.encode())

        async with self._admin.dead_letters(needed(arguments, "group")) as letters:
            chosen, more = await _chosen(letters, arguments)
            async for result in letters.redrive(chosen, to=to, edit=edit, mark=True):
                sent += result.ok
                errors += [] if result.ok else [str(result.error)]
                if chosen is None and sent + len(errors) >= REDRIVEN_MAX:
                    more = True
                    break
        return {"sent": sent, "failed": len(errors), "reason": errors[0] if errors else "", "more": more}

    async def export_letters(self, arguments: Arguments) -> Row:
        """Return a consumer group's dead letters as JSON lines, as many as fit in one response."""
        lines, capacity = list[str](), EXPORTED_MAX_BYTES
        async with self._admin.dead_letters(needed(arguments, "group")) as dead, aclosing(dead.read()) as letters:
            async for letter in letters:
                line = _exported(letter)
                capacity -= len(line.encode(errors="replace")) + 1
                if capacity < 0 and lines:
                    return {"lines": lines, "more": True}
                lines.append(line)
        return {"lines": lines, "more": False}


async def _chosen(letters: DeadLetters, arguments: Arguments) -> tuple[list[DeadLetterMessage] | None, bool]:
    """Return the dead letters to redrive (None means all open ones), and whether more match."""
    found: list[DeadLetterMessage] = []
    if reason := _reason(arguments):
        size = 0
        async with aclosing(letters.read(again=False)) as unsent:
            async for letter in unsent:
                if letter.has_reason(*reason):
                    if len(found) >= REDRIVEN_MAX or size >= REDRIVEN_MAX_BYTES:
                        return found, True
                    found.append(letter)
                    size += len(letter.body)
        return found, False
    for place in dict.fromkeys(arguments.get("letters", "").split()):
        queue, _, offset = place.rpartition("@")
        stored = (
            await letters.at(queue_of(dlq_topic(letters.group), queue), int(offset)) if offset.isdecimal() else None
        )
        if stored is None:
            raise BadRequest(f"there is no dead letter at {place}", advice="it may have expired")
        found.append(stored)
    return found or None, False


def _reason(arguments: Arguments) -> tuple[str, str] | None:
    """Parse the `reason` argument, a row id, into an error type and a reason."""
    try:
        return msgspec.json.decode(arguments["reason"], type=tuple[str, str]) if arguments.get("reason") else None
    except msgspec.MsgspecError:
        raise BadRequest("the reason in this URL is invalid", advice="") from None


def _totals(rows: list[Row]) -> Row:
    return {name: total(rows, name) for name in ("letters", "open")}


def _row(letter: DeadLetterMessage) -> Row:
    return {
        "topic": letter.queue.topic,
        "of": letter.topic,
        "queue": queue_text(letter.queue),
        "offset": letter.offset,
        "id": letter.id,
        "at": to_ms(letter.dead_lettered_at),
        "error": letter.error_type[:REASON_MAX],
        "reason": letter.reason[:REASON_MAX],
        "attempts": letter.attempts,
        "redriven": letter.redriven,
        **shown_body(letter.body, IN_LIST),
    }


def _exported(letter: DeadLetterMessage) -> str:
    row = {name: getattr(letter, name) for name in ("id", "topic", "tag", "keys", "attempts", "reason", "error_type")}
    row |= {"buried": letter.dead_lettered_at.isoformat(), "properties": dict(letter.properties)}
    try:
        row["body"] = letter.body.decode()
    except UnicodeDecodeError:
        row["body_hex"] = letter.body.hex()
    return json.dumps(row, ensure_ascii=False)

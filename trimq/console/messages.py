"""The pages and actions for messages, and the search box."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

import msgspec

from trimq.admin.session import in_parallel, note_gap, optional
from trimq.client.client import Client
from trimq.client.model import Message, Queue, Received
from trimq.console.arguments import LOGICAL_LABEL, Arguments, Row, integer, matching, needed, queue_of, queue_text, time
from trimq.console.bodies import IN_LIST, IN_PAGE, shown_body
from trimq.console.jobs import JobPages
from trimq.console.traffic import Traffic
from trimq.errors import BadRequest, TrimqError
from trimq.message.names import DLQ_PREFIX, LOGICAL_GROUP, check_topic, is_derived
from trimq.message.properties import DLQ_ERROR_TYPE, DLQ_REASON, FIRST_FAILURE
from trimq.message.retry import REASON_MAX
from trimq.message.trace import TRACE_TOPIC, Step

__all__ = ["MESSAGES_MAX", "MessagePages"]

MESSAGES_MAX = 50
NAMES_MAX = 100
SEARCHED_TOPICS_MAX = 1_000
"""Searching for a unique id without a topic costs one request per non-empty topic."""
_ID = re.compile("[0-9A-Fa-f]{32,40}")


class MessagePages:
    def __init__(self, client: Client, traffic: Traffic, jobs: JobPages) -> None:
        self._jobs = jobs
        self._client = client
        self._admin = client.admin
        self._traffic = traffic

    async def messages(self, arguments: Arguments) -> Row:
        """Return one page of a topic's messages, or its messages with a `key`.

        The newest come first, unless `from` or `order=oldest` is given.
        """
        topic, word = needed(arguments, "topic"), arguments.get("q", "").encode()
        queue = await self._queue(topic, arguments["queue"]) if arguments.get("queue") else None
        start = arguments.get("from") or ("1" if arguments.get("order") == "oldest" else "")
        since = time(start) if start else None
        if key := arguments.get("key", "").strip():
            found = await self._admin.find(topic, key, since=since, limit=MESSAGES_MAX)
            rows = [_row(each) for each in found if word in each.body and queue in (None, each.queue)]
            return {"rows": rows, "looked": len(found), "next": "", "limited": len(found) == MESSAGES_MAX}
        page = await self._admin.browse(
            topic, queue=queue, limit=MESSAGES_MAX, contains=word, since=since, cursor=arguments.get("cursor", "")
        )
        rows = [_row(each) for each in page.messages]
        return {"rows": rows, "looked": page.scanned, "next": page.cursor, "pin": page.newest_cursor}

    async def message(self, arguments: Arguments) -> Row:
        """Return one message, found by queue and offset or by id, with its consumers and its trace."""
        message = await self._find(arguments)
        tracks: list[Row] = []
        steps: list[Row] = []
        if not is_derived(message.queue.topic):
            with optional("consumers"):
                found = await self._admin.track(message)
                tracks = [{"group": it.group, "kind": it.kind.value, "detail": it.detail} for it in found]
        with optional("trace"):
            steps = [
                {"what": it.what, "group": it.group, "at": it.at_ms, "cost": it.cost_ms, "ok": it.success}
                | {"attempt": it.attempt}
                for it in await self._trace(message)
            ]
        return {
            **_row(message),
            **shown_body(message.body, IN_PAGE),
            **(_failure(message) if message.queue.topic.startswith(DLQ_PREFIX) else {}),
            "host": message.born_host,
            "offset_id": message.offset_id,
            "properties": message.all_properties,
            "user_properties": dict(message.properties),
            "order_key": message.order_key,
            "lite_topic": message.lite_topic,
            "priority": message.priority,
            "tracks": tracks,
            "steps": steps,
        }

    async def _trace(self, message: Received) -> Sequence[Step]:
        if await self._admin.session.route(TRACE_TOPIC) is not None:
            return await self._admin.trace(message.id)
        await self._admin.session.require_all(topic=TRACE_TOPIC)
        return ()  # without tracing there is no trace topic

    async def _queue(self, topic: str, text: str) -> Queue:
        """Parse a queue's label. This needs the route, because a real replica group may be named "logical"."""
        queue = queue_of(topic, text)
        if queue.group == LOGICAL_LABEL and (await self._client.instance.routes.route(topic)).owners:
            return Queue(topic, LOGICAL_GROUP, queue.id)
        return queue

    async def _find(self, arguments: Arguments) -> Received:
        topic = arguments.get("topic", "")
        if arguments.get("offset"):
            queue = await self._queue(topic, needed(arguments, "queue"))
            return await self._admin.message_at(queue, integer(arguments, "offset", 0, 1 << 62))
        id = needed(arguments, "id").strip()
        found = await self._admin.message(id, topic) or (None if topic else await self._in_any_topic(id))
        if found is None:
            raise BadRequest(f"message {id} was not found", advice="it may have expired")
        return found

    async def _in_any_topic(self, id: str) -> Received | None:
        async def search(topic: str) -> Received | None:
            with optional("some topics"):
                return next(iter(await self._admin.find(topic, id, limit=1)), None)
            return None

        now = await self._traffic.current()
        names = [
            name for name, it in now.totals.items() if it.messages and name in now.topics and not now.topics[name].kind
        ]
        found = next(filter(None, await in_parallel(names[:SEARCHED_TOPICS_MAX], search)), None)
        if found is None and len(names) > SEARCHED_TOPICS_MAX:
            reason = f"only {SEARCHED_TOPICS_MAX} of {len(names)} topics were searched"
            note_gap("some topics", TrimqError(reason, advice="search for the id within its topic"))
        return found

    async def search(self, arguments: Arguments) -> Row:
        """Return the topics and consumer groups whose names contain `q`, and the message or jobs that it names."""
        word, matches = needed(arguments, "q").strip(), matching(arguments)
        topics = [each for each in await self._admin.list_topics(system=True) if not is_derived(each.name)]
        message = None
        if _ID.fullmatch(word):
            with optional("messages"), suppress(BadRequest):  # no such message
                message = _row(await self._find({"id": word}))
        return {
            "topics": [it.name for it in sorted(topics, key=lambda it: it.kind) if matches(it.name)][:NAMES_MAX],
            "groups": [it.name for it in await self._admin.list_groups() if matches(it.name)][:NAMES_MAX],
            "message": message,
            "jobs": await self._jobs.find(word),
        }

    async def send(self, arguments: Arguments) -> Row:
        message = Message(
            topic=check_topic(needed(arguments, "topic")),
            body=arguments.get("body", "").encode(),
            tag=arguments.get("tag") or None,
            keys=arguments.get("keys", "").split(),
            order_key=arguments.get("order_key") or None,
            lite_topic=arguments.get("lite_topic") or None,
            priority=integer(arguments, "priority", 0, (1 << 31) - 1) if arguments.get("priority") else None,
            delay=_delay(arguments["delay"]) if arguments.get("delay") else None,
            properties=_properties(arguments.get("properties", "")),
        )
        async with self._client.producer("TRIMQ_CONSOLE") as producer:
            receipt = await producer.send(message)
        return {"topic": message.topic, "queue": queue_text(receipt.queue), "offset": receipt.offset, "id": message.id}

    async def consume(self, arguments: Arguments) -> Row:
        """Make one member of a consumer group (`client`, or any) process a message again immediately."""
        message, group = await self._find(arguments), needed(arguments, "group")
        if await self._pops(group, message.queue.topic):
            if not await self._admin.retry_job(message.queue.topic, message.id, group=group, again=True):
                raise BadRequest("only a job that is retrying, dead or done can be run again", advice="")
            return {"by": ""}
        if not (client := arguments.get("client")):
            if not (members := (await self._admin.group_members(group)).members):
                raise BadRequest(f"no consumer of {group} is connected", advice="")
            client = members[0].client_id
        done = await self._admin.consume_directly(group, client, message)
        return {"by": client, "outcome": done.consumeResult, "remark": done.remark or "", "took": done.spentTimeMills}

    async def _pops(self, group: str, topic: str) -> bool:
        with suppress(BadRequest):  # older brokers know no jobs
            return any(task.group == group for task in await self._admin.tasks(topic))
        return False


def _row(message: Received) -> Row:
    return {
        "topic": message.queue.topic,
        "of": message.topic,
        "queue": queue_text(message.queue),
        "offset": message.offset,
        "id": message.id,
        "keys": list(message.keys),
        "tag": message.tag,
        "at": message.stored_ms,
        **shown_body(message.body, IN_LIST),
    }


def _failure(letter: Received) -> Row:
    stored = letter.all_properties
    failed_ms = stored.get(FIRST_FAILURE, "")[:13]
    return {
        "reason": stored.get(DLQ_REASON, "")[:REASON_MAX],
        "error": stored.get(DLQ_ERROR_TYPE, "")[:REASON_MAX],
        "attempts": letter.attempt - 1,
        "failed": int(failed_ms) if failed_ms.isdecimal() else None,
    }


def _delay(text: str) -> timedelta:
    with suppress(ValueError):
        if 0 <= (seconds := float(text)) < 1e9:
            return timedelta(seconds=seconds)
    raise BadRequest(f"the delay must be a number of seconds, not {text[:40]!r}", advice="")


def _properties(text: str) -> dict[str, str]:
    with suppress(msgspec.DecodeError):  # for values that do not fit on a line
        return msgspec.json.decode(text, type=dict[str, str])
    found: dict[str, str] = {}
    for line in filter(None, map(str.strip, text.splitlines())):
        name, equals, value = line.partition("=")
        if not equals or not name:
            raise BadRequest(f"{line!r} is not a valid property", advice="write one NAME=VALUE per line")
        found[name.strip()] = value
    return found

"""What people do in the console: each action is requests that `trimq admin` makes too. Arguments are texts.

What moves or deletes something shows first what it would do (`preview_*`).

`trimq drill` at the press of a button: on a cluster that is started for it, never on the one that is shown.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from trimq.admin.consumers import progress_at, settings_at
from trimq.admin.dead_letters import Buried, Redriven
from trimq.admin.session import in_parallel
from trimq.admin.topics import forget_topic
from trimq.client.model import Message, Position, Queue, Start
from trimq.client.routes import PERM_READ, PERM_WRITE
from trimq.console.accounts import AccountPages
from trimq.console.feeds import Arguments, News
from trimq.console.pages import OWN_GROUPS, Pages, is_internal, needed, queue_of
from trimq.console.session import AdminSession
from trimq.errors import BadRequest, Disconnected, NoRoute
from trimq.message.names import check_group, check_topic, dlq_topic, is_derived, is_system_group, retry_topic
from trimq.wire.body.base import encode_body
from trimq.wire.body.consumer_group import SubscriptionGroupTable
from trimq.wire.body.running import ConsumerRunningInfo
from trimq.wire.body.topic_config import TopicConfigTable
from trimq.wire.codes import RequestCode
from trimq.wire.headers.admin import CreateTopicHeader, TopicStatsHeader
from trimq.wire.headers.group import TransferLeaderHeader

__all__ = ["Action", "Actions", "Drills", "Report"]

FAULTS = ("kill", "pause", "restart", "partition", "disk-full", "disk-error")
RATE = 300
"""Messages a second: the machine has other work."""
END_S = 5.0
_ROUND = re.compile(r"round \d+/\d+: .* at (.+), leader of (\S+): next OK after (\d+) ms")


@dataclass(slots=True)
class Report:
    """A drill as far as it has come."""

    fault: str
    planned: int
    state: str = "running"
    """Then `held`, `violated`, `invalid` (it proves nothing) or `stopped`."""
    rounds: list[tuple[str, str, int]] = field(default_factory=list)
    """Who was hit, the leader of which group, and milliseconds to the next acknowledgement."""
    result: dict[str, object] | None = None
    last_words: str = ""

    def hear(self, line: str) -> None:
        """Take a line that the command printed."""
        if found := _ROUND.match(line):
            self.rounds.append((found[1], found[2], int(found[3])))
        elif line.startswith('{"rounds"'):
            self.result = msgspec.json.decode(line)
        elif line:
            self.last_words = line


class Drills:
    """One at a time, for all browsers; it goes on when the browser that began it leaves."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.last: Report | None = None
        self.news = News()
        self._nursery = nursery
        self._scope = trio.CancelScope()

    def start(self, fault: str, rounds: int) -> None:
        """Raises `BadRequest` while another runs."""
        if fault not in FAULTS:
            raise BadRequest(f"there is no fault {fault!r}", advice=f"there are {', '.join(FAULTS)}")
        if self.last is not None and self.last.state == "running":
            raise BadRequest("a drill is under way", advice="wait for it, or stop it")
        self.last, self._scope = Report(fault, rounds), trio.CancelScope()
        self._nursery.start_soon(self._run, self.last)
        self.news.notify()

    def stop(self) -> None:
        self._scope.cancel()

    async def _run(self, report: Report) -> None:
        state = "stopped"
        try:
            home = tempfile.TemporaryDirectory(prefix="trimq-drill-")
            try:
                with self._scope:
                    status = await self._follow(report, home.name)
                    state = {0: "held", 1: "violated"}.get(status, "invalid") if report.result else "invalid"
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(_clear, home)
        except* OSError as failed:
            state, report.last_words = "invalid", str(failed.exceptions[0])
        report.state = state
        self.news.notify()

    async def _follow(self, report: Report, home: str) -> int:
        options = f"--base-port 0 --json --fault {report.fault} --rounds {report.planned} --rate {RATE}"
        run = partial(
            trio.run_process,
            [sys.executable, "-m", "trimq.cli", "drill", "--dir", f"{home}/cluster", *options.split()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
            deliver_cancel=_interrupt,
            # Addresses and accounts in the environment belong to the cluster that is shown.
            env={key: value for key, value in os.environ.items() if not key.startswith(("TRIMQ_", "NAMESRV_"))},
        )
        async with trio.open_nursery() as nursery:
            process: trio.Process = await nursery.start(run)
            assert process.stdout is not None
            rest = b""
            async with process.stdout:
                async for data in process.stdout:
                    *lines, rest = (rest + data).split(b"\n")
                    for line in lines:
                        report.hear(line.decode(errors="replace"))
                    self.news.notify()
        return await process.wait()


async def _interrupt(process: trio.Process) -> None:
    process.send_signal(signal.SIGINT)
    await trio.sleep(END_S)
    process.kill()


def _clear(home: tempfile.TemporaryDirectory[str]) -> None:
    """End the brokers that a killed drill left, and delete their data."""
    from trimq.testing.local_cluster import STATE_FILE, LocalCluster

    with home:
        for state in Path(home.name).rglob(STATE_FILE):
            LocalCluster.load(state.parent).stop()


Action = Callable[[Arguments], Awaitable[object]]
REDRIVEN_MAX = 10_000
"""Dead letters that one press of a button sends again."""
EXPORTED_MAX_CHARS = 8 << 20


class Actions:
    """Those of one account."""

    def __init__(self, session: AdminSession, drills: Drills) -> None:
        self._drills = drills
        self._session = session

    def table(self) -> Mapping[str, Action]:
        """All of them, by name."""
        names = (
            "send create_topic preview_delete_topic delete_topic preview_reset reset enable create_group delete_group"
            " transfer cancel_timer redrive export_letters consume set_config definitions clone stack drill stop_drill"
        )
        owners = dict.fromkeys(names.split(), self) | dict.fromkeys(AccountPages.ACTIONS, AccountPages(self._session))
        return {name: partial(self._run, name, getattr(owner, name)) for name, owner in owners.items()}

    async def _run(self, name: str, action: Action, arguments: Arguments) -> object:
        if name in ("drill", "stop_drill"):  # they work without a cluster
            return await action(arguments)
        result, gaps = await self._session.tracked(partial(action, arguments))
        if gaps and name in ("preview_delete_topic", "preview_reset", "definitions"):
            missing = "; ".join(f"{subject}: {reason}" for subject, reason in gaps.items())
            raise NoRoute(f"the result would be incomplete: {missing}", advice="")
        return result

    async def send(self, arguments: Arguments) -> object:
        """One message."""
        topic = check_topic(needed(arguments, "topic"))
        delay = arguments.get("delay", "")
        message = Message(
            topic=topic,
            body=arguments.get("body", "").encode(),
            tag=arguments.get("tag") or None,
            keys=arguments.get("keys", "").split(),
            order_key=arguments.get("order_key") or None,
            delay=timedelta(seconds=_seconds(delay)) if delay else None,
            properties=_properties(arguments.get("properties", "")),
        )
        async with self._session.client.producer("TRIMQ_CONSOLE") as producer:
            receipt = await producer.send(message)
        queue = receipt.queue
        return {"topic": topic, "queue": f"{queue.group}:{queue.id}", "offset": receipt.offset, "id": message.id}

    # topics

    async def create_topic(self, arguments: Arguments) -> object:
        """Create a topic on every replica group, or change it."""
        name = check_topic(needed(arguments, "name"))
        queues = _count(arguments.get("queues") or "8", "queues", 1, 65_535)
        perm = _count(arguments.get("perm") or str(PERM_READ | PERM_WRITE), "perm", 0, 7)
        kind = arguments.get("type", "")
        header = CreateTopicHeader(
            topic=name,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=perm,
            attributes=f"+message.type={kind}" if kind else "",
        )
        groups = await self._session.groups()
        await in_parallel(groups, partial(self._apply, RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext()))
        return {"name": name, "queues": queues, "on": groups}

    async def _apply(self, code: int, ext: Mapping[str, str], group: str) -> None:
        await self._session.request(group, code, ext)

    async def preview_delete_topic(self, arguments: Arguments) -> object:
        """What goes with a topic."""
        topic: Any = await Pages(self._session).topic(arguments)
        return {
            "messages": sum(each["end"] - each["first"] for each in topic["queues"]),
            "readers": [each["group"] for each in topic["readers"]],
        }

    async def delete_topic(self, arguments: Arguments) -> object:
        """Delete a topic with its messages."""
        name = needed(arguments, "name")
        ext = TopicStatsHeader(topic=name).to_ext()
        await self._session.require_all(topic=name)
        route = await self._session.admin.route(name)
        for group in route.groups:
            await self._session.request(group.name, RequestCode.DELETE_TOPIC_IN_BROKER, ext)
        if still := await forget_topic(self._session, name, {group.name for group in route.groups}):
            raise NoRoute(f"the messages are deleted, but a name server still has the topic: {still[0]}", advice="")
        return {"name": name}

    # consumer groups

    async def preview_reset(self, arguments: Arguments) -> object:
        """Where a reset would put each queue of a topic, and what that means."""
        group, topic = needed(arguments, "group"), needed(arguments, "topic")
        to = _position(needed(arguments, "to"))
        reader = self._session.reader
        stands = await self._stands(group, topic)

        async def one(queue: Queue) -> dict[str, Any]:
            first, end = await reader.bounds(queue)
            if isinstance(to, datetime):
                new = await reader.offset_at(queue, to)
            else:
                new = first if to is Start.FIRST else end
            now = stands.get(queue)
            return {
                "queue": f"{queue.group}:{queue.id}",
                "now": now,
                "new": new,
                "moves": new - (first if now is None else now),
            }

        rows = await in_parallel(await reader.queues(topic), one)
        return {
            "rows": rows,
            "again": sum(-row["moves"] for row in rows if row["moves"] < 0),
            "skipped": sum(row["moves"] for row in rows if row["moves"] > 0),
        }

    async def _stands(self, group: str, topic: str) -> dict[Queue, int]:
        responses = await self._session.at_each(partial(progress_at, self._session, group, topic))
        return {
            Queue(mq.topic, mq.brokerName, mq.queueId): each.consumerOffset
            for part in filter(None, responses.responses.values())
            for mq, each in part.offsetTable.items()
            if mq.topic == topic
        }

    async def reset(self, arguments: Arguments) -> object:
        """Have a group go on from a time or an end, while it runs."""
        group, topic = needed(arguments, "group"), needed(arguments, "topic")
        done = await self._session.admin.reset(group, topic, to=_position(needed(arguments, "to")))
        return {"queues": len(done)}

    async def enable(self, arguments: Arguments) -> object:
        """Let a group consume, or not."""
        name, on = needed(arguments, "group"), arguments.get("on") == "yes"

        async def one(broker: str) -> bool:
            config = await settings_at(self._session, name, broker)
            if not config:
                return False
            body = encode_body({**config, "consumeEnable": on})
            await self._session.request(broker, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=body)
            return True

        if not any(await in_parallel(await self._session.groups(), one)):
            await self._session.at_each(partial(progress_at, self._session, name, ""))  # raises if it is only hidden
            raise BadRequest(f"consumer group {name} is not known")
        return {"enabled": on}

    async def clone(self, arguments: Arguments) -> None:
        """Make a new group that stands where another does."""
        source, name = needed(arguments, "group"), check_group(needed(arguments, "name"))
        for broker in await self._session.groups():
            if await settings_at(self._session, name, broker):
                raise BadRequest(f"there is a group {name} already", advice="choose another name, or reset that group")
        await self.create_group(arguments)
        for topic in {each.queue.topic for each in (await self._session.admin.lag(source)).queues}:
            if not is_derived(topic):  # one by one: without a topic Apache's brokers say yes and do nothing
                await self._session.admin.clone(source, name, topic)

    async def stack(self, arguments: Arguments) -> object:
        """What the threads or tasks of a member are doing."""
        group, client = needed(arguments, "group"), needed(arguments, "client")
        ext = {"consumerGroup": group, "clientId": client, "jstackEnable": "true"}
        responses = await self._session.everywhere(RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
        return ConsumerRunningInfo.from_json(next(iter(responses.responses.values())).body).stacks

    async def create_group(self, arguments: Arguments) -> object:
        """Make a consumer group known before its first member comes; of one that is known, only `retries` changes."""
        name = check_group(needed(arguments, "name"))
        retries = _count(arguments.get("retries") or "16", "retries", -1, 1_000)
        for broker in await self._session.groups():
            known = await settings_at(self._session, name, broker)
            body = encode_body({**known, "groupName": name, "retryMaxTimes": retries})
            await self._session.request(broker, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=body)
        return {"name": name}

    async def delete_group(self, arguments: Arguments) -> object:
        """Delete a group with its offsets, retries and dead letters."""
        name = needed(arguments, "group")
        for broker in await self._session.groups():
            ext = {"groupName": name, "cleanOffset": "true", "removeOffset": "true"}
            await self._session.request(broker, RequestCode.DELETE_SUBSCRIPTIONGROUP, ext)
            for topic in (retry_topic(name), dlq_topic(name)):
                await self._session.request(
                    broker, RequestCode.DELETE_TOPIC_IN_BROKER, TopicStatsHeader(topic=topic).to_ext()
                )
        return {"name": name}

    # the cluster

    async def transfer(self, arguments: Arguments) -> object:
        """Hand leadership of a replica group over."""
        group, node = needed(arguments, "group"), arguments.get("node", "")
        await self._session.request(
            group, RequestCode.TRANSFER_GROUP_LEADER, TransferLeaderHeader(group=group, node=node).to_ext()
        )
        return {"group": group, "to": node}

    async def drill(self, arguments: Arguments) -> None:
        """Begin a drill on this machine."""
        await self._as_admin()
        self._drills.start(arguments.get("fault", "kill"), _count(arguments.get("rounds", "3"), "rounds", 1, 20))

    async def stop_drill(self, _: Arguments) -> None:
        """End it, with its cluster."""
        await self._as_admin()
        self._drills.stop()

    async def _as_admin(self) -> None:
        """No broker sees a drill, so one is asked what it tells admins only. Raises `TrimqError` for all others."""
        if self._session.logged_in:
            await self._session.everywhere(RequestCode.AUTH_LIST_USER)
            return
        # Accounts may have been switched on since this page was opened without a login.
        with suppress(NoRoute, Disconnected):
            await self._session.everywhere(RequestCode.GET_ALL_TOPIC_CONFIG)

    async def definitions(self, arguments: Arguments) -> object:
        """All topics and consumer groups as `create_topic` and `create_group` take them."""
        await self._session.check_rights()
        own = await self._session.own_names()
        topics, groups = dict[str, dict[str, object]](), dict[str, dict[str, object]]()
        for response in (await self._session.everywhere(RequestCode.GET_ALL_TOPIC_CONFIG)).responses.values():
            for name, topic in TopicConfigTable.from_json(response.body).topicConfigTable.items():
                if not (is_derived(name) or is_internal(name) or name in own):
                    kind = topic.attributes.get("message.type", "")
                    topics[name] = {"name": name, "queues": topic.writeQueueNums, "perm": topic.perm & 6, "type": kind}
        for response in (
            await self._session.everywhere(RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG)
        ).responses.values():
            for name, group in SubscriptionGroupTable.from_json(response.body).subscriptionGroupTable.items():
                if not (is_system_group(name) or name.startswith(OWN_GROUPS)):
                    groups[name] = {"name": name, "retries": group.retryMaxTimes}
        return {
            "topics": [topics[name] for name in sorted(topics)],
            "groups": [groups[name] for name in sorted(groups)],
        }

    async def set_config(self, arguments: Arguments) -> object:
        """Change one key at all replica groups."""
        key, value = needed(arguments, "key"), arguments.get("value", "")
        escaped = value.replace("\\", "\\\\").replace("\n", "\\n")
        for group in await self._session.groups():
            await self._session.request(group, RequestCode.UPDATE_BROKER_CONFIG, body=f"{key}={escaped}\n".encode())
        return {"key": key, "value": value}

    # messages

    async def cancel_timer(self, arguments: Arguments) -> object:
        """Call a message back that waits for its time."""
        topic, id = needed(arguments, "topic"), needed(arguments, "id")
        (done,) = await self._session.admin.cancel_timers(topic, [id])
        if not done:
            raise BadRequest("it does not wait any more: it was delivered, or cancelled before")
        return {"id": id}

    async def consume(self, arguments: Arguments) -> object:
        """Have one member (`client`, else any) process a message once more, now."""
        queue = queue_of(needed(arguments, "topic"), needed(arguments, "queue"))
        message = await self._session.read_one(queue, _count(needed(arguments, "offset"), "offset", 0, 1 << 62))
        group, client = needed(arguments, "group"), arguments.get("client", "")
        if not client:
            consumers, _ = await self._session.consumers(group)
            if not consumers:
                raise BadRequest(f"{group} has no member that could process it")
            client = min(consumers)
        done = await self._session.admin.consume_directly(group, client, message)
        return {"by": client, "outcome": done.consumeResult, "remark": done.remark or "", "took": done.spentTimeMills}

    async def export_letters(self, arguments: Arguments) -> object:
        """A group's dead letters as lines of JSON, as many as fit into one answer."""
        lines, capacity = list[str](), EXPORTED_MAX_CHARS
        async with (
            self._session.admin.dead_letters(needed(arguments, "group")) as dead,
            aclosing(dead.read()) as letters,
        ):
            async for letter in letters:
                if capacity < 0:
                    return {"lines": lines, "more": True}
                lines.append(_exported(letter))
                capacity -= len(lines[-1])
        return {"lines": lines, "more": False}

    async def redrive(self, arguments: Arguments) -> object:
        """Send dead letters again: all that were not, or those named as `broker-a:0@17`, separated by spaces."""
        group = needed(arguments, "group")
        wanted = set(arguments.get("letters", "").split())
        body = arguments.get("body")
        sent, failed = 0, list[Redriven]()

        def edit(letter: Buried) -> Buried:
            return letter if body is None else replace(letter, body=body.encode())

        async with self._session.admin.dead_letters(group) as letters:
            chosen = None
            if wanted:
                chosen = []
                async with aclosing(letters.read()) as all_of_them:
                    async for letter in all_of_them:
                        if f"{letter.queue.group}:{letter.queue.id}@{letter.offset}" in wanted:
                            chosen.append(letter)
                            if len(chosen) == len(wanted):
                                break
                if not chosen:
                    raise BadRequest("these dead letters are not there any more")
            to = "topic" if arguments.get("to") == "topic" else "group"
            async for done in letters.redrive(chosen, to="topic" if to == "topic" else "group", edit=edit, mark=True):
                sent += done.ok
                if not done.ok:
                    failed.append(done)
                if sent + len(failed) >= REDRIVEN_MAX:
                    break
        reason = str(failed[0].error) if failed else ""
        return {"sent": sent, "failed": len(failed), "reason": reason, "more": sent >= REDRIVEN_MAX}


def _exported(letter: Buried) -> str:
    row = {name: getattr(letter, name) for name in ("id", "topic", "tag", "keys", "attempts", "reason", "error_type")}
    row |= {"buried": letter.buried_at.isoformat(), "properties": dict(letter.properties)}
    try:
        row["body"] = letter.body.decode()
    except UnicodeDecodeError:
        row["body_hex"] = letter.body.hex()
    return json.dumps(row, ensure_ascii=False)


def _position(text: str) -> Position:
    """`first`, `last`, or milliseconds since 1970."""
    if text in ("first", "last"):
        return Start.FIRST if text == "first" else Start.LAST
    try:
        return datetime.fromtimestamp(int(text) / 1000, tz=UTC)
    except (ValueError, OverflowError, OSError):
        raise BadRequest(f"{text!r} is no place to go on from") from None


def _count(text: str, name: str, least: int, most: int) -> int:
    try:
        number = int(text)
    except ValueError:
        number = least - 1
    if not least <= number <= most:
        raise BadRequest(f"{name} {text!r}: a number from {least} to {most} is needed")
    return number


def _seconds(text: str) -> float:
    try:
        found = float(text)
    except ValueError:
        found = -1
    if not 0 <= found < 1e9:
        raise BadRequest(f"delay {text!r}: seconds are needed")
    return found


def _properties(text: str) -> dict[str, str]:
    """Lines of NAME=VALUE."""
    found: dict[str, str] = {}
    for line in filter(None, map(str.strip, text.splitlines())):
        name, equals, value = line.partition("=")
        if not equals or not name:
            raise BadRequest(f"property {line!r}: NAME=VALUE is needed, one a line")
        found[name.strip()] = value
    return found

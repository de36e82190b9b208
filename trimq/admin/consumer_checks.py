"""The doctor's rules for consumer groups: their members, their lag and their dead letters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from operator import itemgetter
from shlex import quote

from trimq.admin.consumers import (
    Summary,
    connected,
    is_internal_group,
    lags_of,
    progress_at,
    settings_at,
    stats_at,
    summaries,
    whole_progress,
)
from trimq.admin.dead_letters import open_since
from trimq.admin.findings import Finding, unchecked
from trimq.admin.session import Session, in_parallel
from trimq.admin.task_checks import named_alike, of_task, read_tasks
from trimq.admin.topic_requests import counted
from trimq.env import Clock
from trimq.errors import TrimqError
from trimq.message.names import GIVEN_UP_TOPIC, is_derived
from trimq.message.permissions import PERM_READ
from trimq.plural import plural
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.running import ConsumerRunningInfo
from trimq.wire.body.stats import OffsetWrapper, TimeSpans
from trimq.wire.body.transactions import TransactionList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import ConsumeStatsHeader, TimeSpanHeader

__all__ = ["of_consumer_groups", "of_consumers", "of_dead_letters", "of_member", "of_transactions"]

STALLED_MS = 60_000
"""A consumer is stalled if it has finished no message for this long while messages are waiting."""
LATE_MS = 600_000
"""A message is late if it is unfinished for this long, even if its group works on others. So says the alert."""
QUERIED_MAX = 64
"""The maximum number of a group's consumers whose status is requested, per broker."""
GROWING_MIN = 100
"""A smaller lag is not reported as growing."""
UNCOMMITTED_S = 10
"""Consumers commit every 5 s, so messages that arrived within twice that time do not count as lag."""
GROWING_RATIO = 1.1
"""For the same reason, a healthy group's one-minute rates may differ by this factor."""
NEW_MS = 3_600_000
"""A dead letter counts as new for this long."""


async def of_consumer_groups(session: Session, clock: Clock, leaders: Mapping[str, str]) -> list[Finding]:
    """Check consumer groups at these leaders. Replica groups without a leader have their own findings."""
    consumers = await summaries(session, leaders=leaders)
    online = [each for each in consumers if each.consumers and not is_internal_group(each.group)]
    started = {each.group for each in consumers if each.behind or each.consumers}
    tasks = await read_tasks(session, leaders)
    of_tasks = [
        (task.group, finding)
        for task in tasks
        for finding in of_task(task, clock.wall_ms() - LATE_MS, has_started=task.group in started)
    ]
    explained = {group for group, _ in of_tasks}
    online = [each for each in online if each.group not in explained]
    delays = await in_parallel(online, partial(_of_delays, session, clock, leaders))
    of_groups = of_consumers(consumers, named_alike(tasks))
    return [*of_groups, *(each for _, each in of_tasks), *(each for found in delays for each in found)]


async def _of_delays(session: Session, clock: Clock, leaders: Mapping[str, str], group: Summary) -> list[Finding]:
    """Check a group that has members, and name the most specific cause."""
    found = []
    if group.behind:
        found = [*await _stalled_members(session, clock, leaders, group), *await _growing(session, leaders, group)]
    found = found or await _of_old_messages(session, leaders, group.group)
    settings = await in_parallel(leaders.values() if found else (), partial(settings_at, session, group.group))
    if not all(each.get("consumeEnable", True) for each in settings):
        advice = f"trimq group update {quote(group.group)} --resume"
        return [Finding(f"consumer group {group.group} is paused", found[0].seen, advice)]
    return [*await _of_unreadable(session, leaders, group.group), *found] if found else []


async def _of_unreadable(session: Session, leaders: Mapping[str, str], group: str) -> list[Finding]:
    """Check for topics in which a group has a backlog that it is not permitted to read."""
    header = ConsumeStatsHeader(consumer_group=group, waits=True)
    parts = [each for each in await in_parallel(leaders.values(), partial(stats_at, session, header=header)) if each]
    places = {(mq.topic, mq.brokerName) for part in parts for mq, row in part.offsetTable.items() if row.lag}
    topics = sorted({topic for topic, _ in places})
    return [
        Finding(
            f"topic {topic} cannot be read",
            f"it has no read permission in {', '.join(closed)}, where {group} has a backlog",
            f"trimq topic update {quote(topic)} --permission read-write",
        )
        for topic, route in zip(topics, await in_parallel(topics, session.route), strict=True)
        if route is not None
        and (
            closed := [
                q.brokerName for q in route.queueDatas if (topic, q.brokerName) in places and not q.perm & PERM_READ
            ]
        )
    ]


async def _of_old_messages(session: Session, leaders: Mapping[str, str], group: str) -> list[Finding]:
    """Check for messages that the members do not receive or finish, whatever the cause and the client."""
    header = ConsumeStatsHeader(consumer_group=group, waits=True)
    parts = [each for each in await in_parallel(leaders.values(), partial(stats_at, session, header=header)) if each]
    rows = {mq: row for part in parts for mq, row in part.offsetTable.items() if (row.oldestMs or 0) > STALLED_MS}
    if not rows:
        return []
    read = {topic for each in await in_parallel(leaders.values(), partial(_read_at, session, group)) for topic in each}
    unread: Counter[str] = Counter()
    for mq in [mq for mq in rows if read.isdisjoint((mq.topic, rows[mq].origin))]:
        unread[mq.topic] += rows.pop(mq).lag
    found = [
        Finding(
            f"no member of {group} reads {topic}",
            f"its backlog is {plural(count, 'message')}",
            f"start a consumer of that topic, or drop the backlog with trimq group skip {quote(group)} {quote(topic)}; "
            "if the topic is retired, delete it",
        )
        for topic, count in sorted(unread.items())
    ]
    return [*found, *_of_waits(group, rows, is_consuming=any(part.consumeTps for part in parts))]


async def _read_at(session: Session, group: str, address: str) -> set[str]:
    """Return the topics that the members at one broker read, also through patterns."""
    if (members := await connected(session, group, address)) is None:
        return set()
    stats = await progress_at(session, group, "", address)
    return {*members[0].subscriptionTable, *(mq.topic for mq in (stats.offsetTable if stats is not None else ()))}


def _of_waits(group: str, rows: Mapping[MQ, OffsetWrapper], *, is_consuming: bool) -> Iterator[Finding]:
    undelivered = {mq: row.waitedMs for mq, row in rows.items() if row.waitedMs and row.waitedMs > STALLED_MS}
    unfinished = {mq: row.oldestMs for mq, row in rows.items() if row.oldestMs and row.oldestMs > LATE_MS}
    has_advanced = any(isinstance(row.idleMs, int) and row.idleMs <= STALLED_MS for row in rows.values())
    command = f"trimq group show {quote(group)}"
    if undelivered and not has_advanced and not is_consuming:
        mq, waited_ms = max(undelivered.items(), key=itemgetter(1))
        yield Finding(
            f"consumer group {group} is connected, but does not consume",
            f"the next message in {mq.topic} {mq.brokerName}:{mq.queueId} has waited {waited_ms // 1000:,} s",
            f"check whether its consumers hang, or wait to retry a message in order, and see their logs; {command}",
        )
    elif unfinished:
        mq, age_ms = max(unfinished.items(), key=itemgetter(1))
        yield Finding(
            f"consumer group {group} is late",
            f"a message in {mq.topic} {mq.brokerName}:{mq.queueId} is unfinished after {age_ms // 1000:,} s",
            f"if it has a backlog, add consumers; otherwise look for a handler that hangs or keeps failing; {command}",
        )


async def _growing(session: Session, leaders: Mapping[str, str], group: Summary) -> list[Finding]:
    """Check for growing lag by comparing the incoming and consumption rates that brokers sampled in the last minute."""
    if group.behind < GROWING_MIN:
        return []
    addresses = list(leaders.values())
    lags: Counter[str] = Counter()
    for part in await whole_progress(session, group.group, "", addresses):
        for row in lags_of(part):
            lags[row.topic] += row.behind
    found = []
    for topic, lag in sorted(lags.items()):
        if lag < GROWING_MIN or is_derived(topic):
            continue
        arriving, _ = await counted(session, "TOPIC_PUT_NUMS", topic, addresses)
        finished, last_day = await counted(session, "GROUP_GET_NUMS", f"{topic}@{group.group}", addresses)
        # A group that has just started has no samples yet, so its rate is unknown rather than 0.
        if last_day and arriving > finished * GROWING_RATIO and lag > arriving * UNCOMMITTED_S:
            found.append(
                Finding(
                    f"the lag of {group.group} in {topic} is growing",
                    f"lag is {lag:,}; in the last minute, {arriving:,.1f} messages/s arrived and {finished:,.1f} "
                    "messages/s were consumed",
                    f"add consumers or speed them up; see trimq group show {quote(group.group)}",
                )
            )
    return found


async def of_dead_letters(session: Session, clock: Clock, leaders: Mapping[str, str]) -> list[Finding]:
    counts = await open_since(session, leaders, clock.wall_ms() - NEW_MS)
    tasks, found = named_alike(await read_tasks(session, leaders) if counts else ()), list[Finding]()
    for group, count in counts.items():
        show, retry = f"trimq dlq show {quote(group)}", f"trimq dlq redrive {quote(group)} --all"
        if group in tasks:
            show, retry = f"trimq job list {quote(group)} --state dead", f"trimq job retry {quote(group)} --all dead"
        advice = f"inspect them with {show}; after fixing the cause, run {retry}"
        found.append(Finding(f"{group} has new dead letters", f"{count:,} in the last hour, not redriven", advice))
    return found


async def of_transactions(session: Session, clock: Clock, leaders: Mapping[str, str]) -> list[Finding]:
    ext, given_up = {"givenUpSince": str(clock.wall_ms() - NEW_MS)}, Counter[str]()
    for address in leaders.values():
        response = await session.request(address, RequestCode.LIST_TRANSACTIONS, ext)
        given_up.update(each.producerGroup for each in TransactionList.from_json(response.body).givenUp)
    return [
        Finding(
            f"transactions of {group} were given up",
            f"at least {count:,} in the last hour got no decision from a producer, so they are never delivered",
            f"run a producer of that group with a check; print them with trimq consume {GIVEN_UP_TOPIC} --no-follow, "
            "and send those again whose local transaction has committed",
        )
        for group, count in sorted(given_up.items())
    ]


async def _stalled_members(session: Session, clock: Clock, leaders: Mapping[str, str], group: Summary) -> list[Finding]:
    """Find members of a lagging consumer group that hold messages but finish none."""
    waiting: dict[MQ, int] = {}
    members: dict[str, str] = {}  # client id → a broker that it is connected to
    for address in leaders.values():
        consumers = await connected(session, group.group, address)
        if consumers is not None and (here := await _waiting(session, group.group, address)):
            waiting |= here
            members |= {member.clientId: address for member in consumers[0].connectionSet[:QUERIED_MAX]}
    found: list[Finding] = []
    for client, address in members.items():
        ext = {"consumerGroup": group.group, "clientId": client, "jstackEnable": "false"}
        try:
            response = await session.request(address, RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
        except TrimqError as error:  # the group has old unconsumed messages, and this client may be the cause
            found.append(unchecked(f"{client} ({group.group})", error))
            continue
        found += of_member(group.group, client, ConsumerRunningInfo.from_json(response.body), waiting, clock.wall_ms())
    return found


async def _waiting(session: Session, group: str, address: str) -> dict[MQ, int]:
    """Return the stalled queues, each with the time in ms that the group's next message has been waiting."""
    found: dict[MQ, int] = {}
    stats = await progress_at(session, group, "", address)
    for topic in sorted({mq.topic for mq in stats.offsetTable}) if stats is not None else ():
        ext = TimeSpanHeader(topic=topic, group=group).to_ext()
        ok = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST)
        response = await session.request(address, RequestCode.QUERY_CONSUME_TIME_SPAN, ext, ok=ok)
        spans = TimeSpans.from_json(response.body).consumeTimeSpanSet if response.code == ResponseCode.SUCCESS else ()
        found |= {span.messageQueue: span.delayTime for span in spans if span.delayTime > STALLED_MS}
    return found


def of_member(
    group: str, client: str, info: ConsumerRunningInfo, waiting: Mapping[MQ, int], now_ms: int
) -> Iterator[Finding]:
    """Yield a finding if a consumer's own report shows that it is stalled.

    `waiting` maps each queue to the time in ms that its next message has been waiting.

    A slow consumer leaves some queues waiting while it works on others, so progress in any queue counts. A queue that
    is consumed in order must make progress itself, because one message can block it while the others continue.
    """
    if (own := info.properties.get("clockMs", "")).isdecimal() and len(own) <= 15:  # trimq's clients tell their time
        now_ms = int(own)
    started = info.properties.get("PROP_CONSUMER_START_TIMESTAMP", "")
    started_ms = int(started) if started.isdecimal() and len(started) <= 15 else 0
    latest_ms = max((queue.lastConsumeTimestamp for queue in info.queues.values()), default=0)
    stalled = {
        mq: waiting[mq]
        for mq, queue in info.queues.items()
        if mq in waiting
        and queue.cachedMsgCount
        and now_ms - max(started_ms, queue.lastConsumeTimestamp if queue.locked else latest_ms) > STALLED_MS
    }
    if stalled:
        worst = max(stalled, key=lambda mq: stalled[mq])
        yield Finding(
            f"a consumer of {group} is stalled",
            f"{client} holds messages from {plural(len(stalled), 'queue')} but is not finishing any; the next "
            f"message in {worst.topic} {worst.brokerName}:{worst.queueId} has waited {stalled[worst] // 1000:,} s",
            f"view its stack traces with trimq group members {quote(group)} {quote(client)} --stacks",
        )


def of_consumers(groups: Sequence[Summary], tasks: Container[str] = ()) -> Iterator[Finding]:
    """Yield the findings for consumer groups."""
    for group in groups:
        if is_internal_group(group.group):
            continue
        command = f"trimq group show {quote(group.group)}"
        for warning in group.warnings:
            if warning.startswith("client id "):
                own = "give each client a unique id (instance name)"
                yield Finding(f"clients of {group.group} share an id", warning, f"{own}; {command}")
            else:
                yield Finding(f"messages of {group.group} may wait for another member", warning, command)
        if group.behind and not group.consumers:
            waiting = f"its backlog is {plural(group.behind, 'message')}"
            command = f"trimq job list {quote(group.group)}" if group.group in tasks else command
            yield Finding(f"consumer group {group.group} has no consumers", waiting, f"start a consumer; {command}")

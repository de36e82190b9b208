"""The connected members of consumer and producer groups."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from trimq.admin.times import utc
from trimq.cli.output import echo, fail, print_json, print_table
from trimq.errors import NoRoute, TrimqError
from trimq.message.names import retry_topic
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.consumers import Member
    from trimq.wire.body.running import ConsumerRunningInfo


__all__ = ["list_members", "member_fields", "print_members", "show_status"]


def member_fields(member: Member) -> dict[str, object]:
    return {
        "client": member.client_id,
        "address": member.address,
        "language": member.language,
        "version": member.version,
    }


def print_members(members: Iterable[Member]) -> None:
    print_table(
        ["client", "address", "language", "version"], [list(member_fields(member).values()) for member in members]
    )


async def list_members(admin: Admin, group: str, broker: str | None, as_json: bool) -> None:
    found = await admin.group_members(group, broker=broker)
    if not found.members:
        raise NoRoute(f"no member of {group} is connected", advice="see trimq group list for groups with members")
    if as_json:
        kind = {"group": group, "type": found.type, "model": found.model, "from": found.start}
        members = [member_fields(member) for member in found.members]
        print_json({**kind, "members": members, "subscriptions": found.subscriptions, "warnings": found.warnings})
        return
    print_members(found.members)
    echo()
    print_table(["topic", "expression"], found.subscriptions.items())
    echo("", f"{found.type}, {found.model}, {found.start}")
    for warning in found.warnings:
        echo(f"warning: {group}: {warning}", err=True)


async def show_status(
    admin: Admin, group: str, client: str | None, broker: str | None, stacks: bool, as_json: bool
) -> None:
    from trimq.admin.consumers import running_info_at
    from trimq.admin.session import in_parallel

    found = await admin.group_members(group, broker=broker)
    at, warnings = {each.client_id: each.broker for each in found.members}, found.warnings
    if not at or client not in (None, *at):
        who = f"{client} of {group} is not" if client else f"no member of {group} is"
        raise NoRoute(f"{who} connected", advice=f"connected members: {', '.join(at) or 'none'}")
    members = list(at) if client is None else [client]

    async def one(member: str) -> ConsumerRunningInfo | TrimqError:
        try:
            return await running_info_at(admin.session, group, member, at[member], stacks=stacks)
        except TrimqError as error:
            return error

    infos = dict(zip(members, await in_parallel(members, one), strict=True))
    running = {member: info for member, info in infos.items() if not isinstance(info, TrimqError)}
    expressions = {
        member: sorted((s.topic, s.subString) for s in info.subscriptions if s.topic != retry_topic(group))
        for member, info in running.items()
    }
    if not warnings and len({str(each) for each in expressions.values()}) > 1:
        warnings = [
            f"{member} subscribes to {', '.join(' '.join(s) for s in own)}" for member, own in expressions.items()
        ]
    if as_json:
        print_json({"group": group, "members": [_member(m, i) for m, i in infos.items()], "warnings": warnings})
    else:
        for member, info in infos.items():
            _print_status(member, info, client is not None)
    if warnings:
        fail(
            f"members of {group} have inconsistent subscriptions, so some messages are never delivered: "
            f"{'; '.join(warnings)}"
        )
    if silent := sorted(infos.keys() - running.keys()):
        fail(f"the state of {', '.join(silent)} is unknown: {infos[silent[0]]}")
    if not as_json and client is None:
        echo(f"{plural(len(members), 'member')}, subscriptions are consistent")


def _member(member: str, info: ConsumerRunningInfo | TrimqError) -> dict[str, object]:
    if isinstance(info, TrimqError):
        return {"client": member, "error": str(info)}
    queues = sorted(info.queues.items(), key=lambda item: (item[0].topic, item[0].brokerName, item[0].queueId))
    return {
        "client": member,
        "queues": [
            {
                "topic": mq.topic,
                "broker": mq.brokerName,
                "queue": mq.queueId,
                "committed": None if info.pops else queue.commitOffset,
                "held": queue.cachedMsgCount,
                "pulled": utc(queue.lastPullTimestamp),
                "consumed": utc(queue.lastConsumeTimestamp),
            }
            for mq, queue in queues
        ],
        "topics": {
            topic: {"ok_per_s": s.consumeOKTPS, "failed_per_s": s.consumeFailedTPS, "ms": s.consumeRT}
            for topic, s in sorted(info.statuses.items())
        },
        "stacks": info.stacks,
    }


def _print_status(member: str, info: ConsumerRunningInfo | TrimqError, each_queue: bool) -> None:
    if isinstance(info, TrimqError):
        echo(f"{member}: {info}", "")
        return
    held = sum(queue.cachedMsgCount for queue in info.queues.values())
    assigned = "pop consumer" if info.pops else plural(len(info.queues), "queue")
    echo(f"{member}: {assigned}, {plural(held, 'message')} held")
    if each_queue and not info.pops:
        rows = [
            [mq.topic, mq.brokerName, mq.queueId, q.commitOffset, q.cachedMsgCount, utc(q.lastConsumeTimestamp)]
            for mq, q in sorted(
                info.queues.items(), key=lambda item: (item[0].topic, item[0].brokerName, item[0].queueId)
            )
        ]
        print_table(["topic", "broker", "queue", "committed", "held", "last consumed (UTC)"], rows)
    rates = [
        [topic, f"{s.consumeOKTPS:.1f}", f"{s.consumeFailedTPS:.1f}", f"{s.consumeRT:.1f}"]
        for topic, s in sorted(info.statuses.items())
    ]
    if rates:
        print_table(["topic", "done/s", "failed/s", "ms/message"], rows=rates)
    if info.stacks:
        echo(*info.stacks.split("\n"))
    echo()

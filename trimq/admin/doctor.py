"""Cluster health checks. Each finding gives the problem, the evidence and the next step.

The data comes from ordinary admin requests, and the rules are pure functions of the responses. A check that could not
run produces a finding with the state `unknown`, so no findings means that all checks passed.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from shlex import quote

import anyio

from trimq.admin.accounts import accounts_at, rules_in_force
from trimq.admin.catalog import (
    NAMED_MAX,
    Difference,
    differences,
    kind_conflicts,
    problems_at,
    read_catalogs,
    split_bindings,
    topic_tables,
)
from trimq.admin.consumer_checks import of_consumer_groups, of_consumers, of_dead_letters, of_member, of_transactions
from trimq.admin.directory_checks import of_directory
from trimq.admin.findings import Finding, unchecked, untrusted
from trimq.admin.group_checks import of_group
from trimq.admin.machine_checks import Machine, of_hosts, of_machines
from trimq.admin.placement import reopened_topics, unclear_owners
from trimq.admin.replica_groups import LAG_BYTES, statuses
from trimq.admin.rules import group_overlaps, namespace_overlaps
from trimq.admin.session import Session, all_groups, in_parallel, leader_of, open_session, read_config
from trimq.env import Clock
from trimq.errors import NoRoute, TrimqError, first_cause
from trimq.message.permissions import PERM_WRITE
from trimq.remoting.listening import host_of
from trimq.remoting.system import SystemClock
from trimq.wire.body.route import BrokerData, ClusterInfo
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.reasons import Reason, reason_of

__all__ = [
    "LAG_BYTES",
    "Finding",
    "Machine",
    "examine",
    "examine_with",
    "of_consumers",
    "of_group",
    "of_machines",
    "of_member",
]


MOVE_S = 1.0
"""Longer than a logical queue is without an owner while it moves."""

_Tables = dict[str, ClusterInfo | TrimqError]
"""What each name server has responded."""


async def _checked(subject: str, check: Awaitable[list[Finding]]) -> list[Finding]:
    """Return the findings of a check, or a single `unknown` finding if the check fails."""
    try:
        return await check
    except* TrimqError as errors:
        failure = unchecked(subject, first_cause(errors))
    return [failure]


async def examine(namesrv: str) -> list[Finding]:
    """Run all checks and return the findings that `trimq doctor` prints."""
    async with open_session(namesrv) as session:
        return await examine_with(session, SystemClock())


async def examine_with(session: Session, clock: Clock) -> list[Finding]:
    """Run all checks using the given session and clock."""
    return list(dict.fromkeys(await _checked("the cluster", _examine(session, clock))))


async def _examine(session: Session, clock: Clock) -> list[Finding]:
    try:
        info = await session.cluster()
    except NoRoute:
        tables = await session.cluster_at_each()
        refused = [untrusted(address, each) for address, each in tables.items() if isinstance(each, TrimqError)]
        if not any(refused):
            raise
        return [replace(each, state="unknown") for each in refused if each is not None]
    found, tables = await _of_name_servers(session, info)
    name_servers = [address for address, table in tables.items() if isinstance(table, ClusterInfo)]
    found += map(_down, info.missing.values())
    brokers = [broker for broker in all_groups(info) if broker.brokerName in info.brokerAddrTable]
    if not brokers:
        seen = "the name server lists no brokers"
        return [
            *found,
            Finding("no broker is registered", seen, "start a broker with this name server in its namesrvAddr"),
        ]
    groups = await in_parallel(brokers, partial(statuses, session))
    found += [finding for group in groups for finding in of_group(group)]
    found += await of_hosts(session, groups, clock, silent=tables.keys() - name_servers)
    leaders = {group.name: group.addresses[0] for group in groups if group.leader is not None or group.is_apache}
    if leaders:
        found += await _checked("consumer groups", of_consumer_groups(session, clock, leaders))
        found += await _checked("dead letters", of_dead_letters(session, clock, leaders))
    if trimq_groups := [group for group in groups if group.leader is not None]:
        for group in trimq_groups:
            found += await _checked(
                group.name, _of_write_permission(session, name_servers, group.name, group.addresses[0])
            )
        led = {group.name: group.addresses[0] for group in trimq_groups}
        found += await _checked("transactions", of_transactions(session, clock, led))
        if len(trimq_groups) == len(groups) and not info.missing:
            found += await _checked("write permissions", _of_read_only(session, leaders))
        for cluster in sorted({group.cluster for group in trimq_groups}):
            members = {group.name: group.addresses[0] for group in trimq_groups if group.cluster == cluster}
            found += await _checked("rights", _of_grants(session, members))
            found += await _checked(
                "the directory", of_directory(session, [it for it in trimq_groups if it.name in members])
            )
            if len(members) > 1:
                found += await _checked("the catalog", _of_catalogs(session, clock, cluster, members))
        if len(leaders) == len(groups) and not info.missing:
            found += await _checked("logical queues", _of_logical_queues(session, leaders))
        addresses = [address for group in trimq_groups for address in group.addresses]
        found += await _checked("accounts", _of_listeners(session, addresses, trimq_groups[0].addresses[0]))
    return found


def _down(group: BrokerData) -> Finding:
    name = group.brokerName
    seen = (
        f"none of its replicas is registered with the name server; last seen at {', '.join(group.brokerAddrs.values())}"
    )
    advice = f"start it; to remove it permanently, run trimq broker delete {name} --force"
    if group.rivalAddrs:
        advice = (
            f"start it. The name servers refuse an unrelated log at {', '.join(group.rivalAddrs)}; if that is the "
            f"right one, run trimq broker forget {name}"
        )
    return Finding(f"{name} is down", seen, advice)


def _lost_log(name: str) -> Finding:
    return Finding(
        f"{name} has lost an earlier log",
        "its log is unrelated to one that it had before, whose messages, topics and offsets are missing",
        "to go back to the earlier stores, for example on volumes that were not mounted, stop it, save the new "
        f"messages with trimq backup --store, and start it with those. To keep this log, run trimq broker forget {name}"
        "; to restore a backup, first save and delete the topics that producers have created again",
    )


async def _of_name_servers(session: Session, first: ClusterInfo) -> tuple[list[Finding], _Tables]:
    """Check that the name servers agree, since clients may pick any. Also return their tables."""

    async def check() -> tuple[list[Finding], _Tables]:
        tables = await session.cluster_at_each()
        found = [finding for address in tables for finding in _of_name_server(address, tables, first)]
        return found, tables

    found, tables = await check()
    if any("has no leader for" in finding.what for finding in found):
        await anyio.sleep(MOVE_S)  # a new leader registers with one after the other
        return await check()
    return found, tables


def _of_name_server(address: str, tables: _Tables, first: ClusterInfo) -> Iterator[Finding]:
    table = tables[address]
    if isinstance(table, TrimqError):
        advice = (
            "start it, or remove it from the list of name servers; if it is lost, trimq machine replace, or if its "
            "machine has left, trimq machine remove"
        )
        yield untrusted(address, table) or Finding(f"name server {address} is not responding", table.message, advice)
        return
    others = [
        each for other in tables.values() if isinstance(other, ClusterInfo) for each in other.brokerAddrTable.values()
    ]
    yield from (_lost_log(name) for name, each in sorted(table.brokerAddrTable.items()) if each.lostLog)
    for name in sorted(table.missing.keys() - first.missing.keys()):
        if name not in first.brokerAddrTable:
            yield _down(table.missing[name])
        elif leader_of(first.brokerAddrTable[name]):
            seen = "another name server does not, so clients get inconsistent routes"
            advice = f"if it is running, run trimq broker forget {name}"
            yield Finding(f"name server {address} reports {name} as down", seen, advice)
    seen = "other name servers list it, so clients get inconsistent routes"
    advice = "list every name server in the namesrvAddr of every broker"
    known = {*first.brokerAddrTable, *(each.brokerName for each in others)}
    if lacking := ", ".join(sorted(known.difference(table.brokerAddrTable))):
        yield Finding(f"name server {address} is missing {lacking}", seen, advice)
    led = {each.brokerName for each in others if leader_of(each)}
    if unled := ", ".join(
        name for name, own in sorted(table.brokerAddrTable.items()) if name in led and not leader_of(own)
    ):
        advice = (
            "list every name server in the namesrvAddr of every broker, and check that the leaders can reach this one"
        )
        yield Finding(f"name server {address} has no leader for {unled}", seen, advice)


async def _of_write_permission(session: Session, name_servers: Sequence[str], group: str, leader: str) -> list[Finding]:
    """Check for a `wipeWritePerm` that was not undone. It shows in the route of the group's own topic."""
    routes = await in_parallel(name_servers, partial(session.route, group))
    if all(route is None or any(each.perm & PERM_WRITE for each in route.queueDatas) for route in routes):
        return []
    if await _why_read_only(session, group, leader):  # it is about to be removed
        return []
    seen = "a name server lists all its topics as read-only"
    return [Finding(f"{group} gets no sends", seen, f"trimq admin addWritePerm -b {group}")]


async def _of_read_only(session: Session, leaders: Mapping[str, str]) -> list[Finding]:
    """Check that some replica group accepts sends. Producers do not even try the others, so no broker refuses any."""
    reasons = []
    for group, leader in leaders.items():
        if not (reason := await _why_read_only(session, group, leader)):
            return []
        reasons.append(f"{group}: {reason}")
    advice = "add one with trimq broker create, or if one is not drained, restart it with brokerPermission=6"
    return [Finding("no replica group accepts sends", "; ".join(reasons), advice)]


async def _why_read_only(session: Session, group: str, leader: str) -> str:
    config = read_config((await session.request(leader, RequestCode.GET_BROKER_CONFIG)).body)
    if not int(permission := config.get("brokerPermission", PERM_WRITE)) & PERM_WRITE:
        return f"brokerPermission={permission}"
    response = await session.request_optional(leader, RequestCode.GET_TOPIC_CONFIG, {"topic": group})
    return "" if response is None or TopicConfig.from_json(response.body).perm & PERM_WRITE else "drained"


async def _of_catalogs(session: Session, clock: Clock, cluster: str, leaders: Mapping[str, str]) -> list[Finding]:
    """Check that the replica groups of one cluster agree on topic kinds and catalog entries."""
    catalogs, topics = await read_catalogs(session, leaders), await topic_tables(session, leaders)
    found = [
        Finding(
            f"the kind of topic {topic} differs between replica groups",
            "; ".join(f"{group}: {kind}" for group, kind in kinds.items()),
            "set the same attributes in every replica group, or delete the topic where its kind is wrong",
        )
        for topic, kinds in kind_conflicts(topics).items()
    ]
    for group, seen in split_bindings(catalogs, topics).items():
        advice = (
            "give each of these uses a new consumer group that starts before the oldest unprocessed message, then run "
            f"trimq group delete {quote(group)}"
        )
        found.append(Finding(f"{group} receives only some of its messages", seen, advice))
    for group, table in topics.items():
        if reopened := ", ".join(reopened_topics(table, cluster, group)[:NAMED_MAX]):
            seen = "these messages will be lost if the replica group is removed"
            advice = f"trimq broker drain {group}"
            found.append(Finding(f"{group} is drained but still accepts messages for {reopened}", seen, advice))
    if catalogs and (older := ", ".join(sorted(leaders.keys() - catalogs.keys()))):
        seen = "this broker version does not expose its catalog"
        found.append(Finding(f"the catalog of {older} could not be checked", seen, "upgrade the brokers", "unknown"))
    for group, problems in (await session.read_each(partial(problems_at, session), leaders)).items():
        if problems:
            seen = "; ".join(dict.fromkeys(problems.values()))
            advice = "if it cannot log in, set innerClientAuthenticationCredentials to an admin on every broker"
            found.append(Finding(f"{group} does not catch up on changes from {', '.join(problems)}", seen, advice))
    alike: dict[Difference, list[str]] = {}
    for each in differences(catalogs, topics, clock.wall_ms()):
        alike.setdefault(replace(each, subject=""), []).append(each.subject)
    for each, subjects in alike.items():
        named = ", ".join(subjects[:NAMED_MAX]) + (f" (+{len(subjects) - NAMED_MAX:,})" if subjects[NAMED_MAX:] else "")
        groups, others = ", ".join(each.groups), ", ".join(each.others)
        if each.problem == "missing":
            found.append(Finding(f"{others} is missing {named}", f"it exists in {groups}", "trimq broker sync"))
        elif each.problem == "deleted":
            again = "repeat the deletion while all replica groups are up"
            found.append(Finding(f"{groups} still has {named}", f"it was deleted in {others}", again))
        else:
            again = "repeat the last change while all replica groups are up"
            found.append(Finding(f"replica groups disagree on {named}", f"{others} differs from {groups}", again))
    return found


async def _of_logical_queues(session: Session, leaders: Mapping[str, str]) -> list[Finding]:
    """Check that each logical queue has one owner. One that has none twice in a row is not just being moved."""
    if not (before := unclear_owners(await topic_tables(session, leaders))):
        return []
    await anyio.sleep(MOVE_S)
    found = []
    for topic, queues in unclear_owners(await topic_tables(session, leaders)).items():
        lasting = {queue: owners for queue, owners in queues.items() if before.get(topic, {}).get(queue) == owners}
        if unowned := [str(queue) for queue, owners in lasting.items() if not owners]:
            found.append(
                Finding(
                    f"{topic} has logical queues without an owner",
                    f"no replica group serves queue {', '.join(unowned[:NAMED_MAX])}",
                    "start any replica group that is stopped. After a recovery, wait 15 s; the recovered group logs "
                    "what it waits for. If the owner is gone for good, delete the topic",
                )
            )
        if shared := [f"queue {queue} in {' and '.join(owners)}" for queue, owners in lasting.items() if owners]:
            found.append(
                Finding(
                    f"{topic} has logical queues with several owners",
                    "; ".join(shared[:NAMED_MAX]),
                    "stop its producers, save each store with trimq backup --store, and create the topic again",
                )
            )
    return found


async def _of_grants(session: Session, leaders: Mapping[str, str]) -> list[Finding]:
    """Check for grants that cover another team's names. Only an admin can list them."""
    ok = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    users = await session.request(next(iter(leaders.values())), RequestCode.AUTH_LIST_USER, ok=ok)
    if users.code != ResponseCode.SUCCESS or users.body in (b"", b"[]"):
        return []
    accounts = rules_in_force(await accounts_at(session, leaders))
    overlaps = [*group_overlaps(accounts), *namespace_overlaps(accounts, await session.topics())]
    return [Finding(overlap.what, overlap.why, overlap.remedy) for overlap in overlaps]


async def _of_listeners(session: Session, addresses: Sequence[str], leader: str) -> list[Finding]:
    """Check for brokers that listen on a non-loopback address without authentication."""
    open_to_others = [each for each in addresses if not _is_loopback(each)]
    if not open_to_others:
        return []
    users = await session.request(
        leader, RequestCode.AUTH_LIST_USER, ok=(ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION)
    )
    # Only a broker without accounts rejects this request because it came from another machine.
    refused_by_account = users.code != ResponseCode.SUCCESS and reason_of(users) != Reason.HOST_NOT_ALLOWED
    if refused_by_account or users.body not in (b"", b"[]"):
        return []
    return [
        Finding(
            "anyone who can reach the brokers can send and read messages and view the cluster",
            f"no accounts exist, and {open_to_others[0]} is not a loopback address",
            "trimq account create root --admin",
        )
    ]


def _is_loopback(address: str) -> bool:
    host = host_of(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"

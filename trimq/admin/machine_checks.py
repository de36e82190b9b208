"""The health checks that read the replicas' runtime statistics: clocks, disks, tiers, certificates and quotas."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from shlex import quote
from statistics import median_high, median_low

import anyio

from trimq.admin.findings import Finding, unchecked
from trimq.admin.group_checks import FAILOVERS_MAX
from trimq.admin.inner_account import REMEDY, stranded_groups
from trimq.admin.machines import can_do_without
from trimq.admin.replica_groups import GroupReport
from trimq.admin.session import Session, in_parallel
from trimq.admin.times import utc
from trimq.env import Clock
from trimq.errors import TrimqError
from trimq.plural import plural
from trimq.remoting.listening import host_of
from trimq.wire.body.quotas import RATES
from trimq.wire.body.route import KVTable
from trimq.wire.codes import RequestCode

__all__ = ["Machine", "of_hosts", "of_machines"]

CLOCK_MS = 2_000
"""The tolerated clock skew between brokers, and the tolerated jump of one clock."""
LOCAL_CLOCK_MS = 300_000
"""The same between the brokers and the machine that checks them, which need not run NTP."""
SLOW_MS = 100
"""A disk is slow if its median write takes longer than this, and a process if its median timer is later."""
KEPT_SHARE = 0.1
"""Unfinished messages are blamed for a full disk if they take more of the log than this."""
RECONNECT_S = 2.0
"""Longer than a replica that has just started needs to reach all others."""
FULL = 0.8
"""Below the usage from which a broker deletes messages early, by default."""
RENEW_MS = 30 * 86_400_000
"""A certificate is reported this long before it expires. The alert uses the same period."""


@dataclass(frozen=True, slots=True)
class Machine:
    """A replica's statistics about the machine that it runs on."""

    name: str
    group: str
    figures: Mapping[str, str]
    """The statistics shown by `trimq admin brokerStatus`."""
    ahead_ms: int = 0
    """How far the machine's clock is ahead of the local clock."""
    host: str = ""
    """The name or address at which clients reach it."""
    hand_over: str = ""
    """The command that takes leadership off it for good, if it leads and the others can do without it."""


async def of_hosts(
    session: Session, groups: Sequence[GroupReport], clock: Clock, silent: Collection[str]
) -> list[Finding]:
    """Return the findings for the replicas' machines. `silent` are the name servers that are reported as down."""

    async def invoke(place: tuple[GroupReport, str, str]) -> Machine | Finding:
        report, node, address = place
        group, host = report.name, host_of(address)
        try:
            response = await session.request(address, RequestCode.GET_BROKER_RUNTIME_INFO, {"probe": "true"})
        except TrimqError as error:
            return unchecked(f"{node} ({group})", error)
        figures = KVTable.from_json(response.body).table
        here_ms = clock.wall_ms()  # the broker reads its clock after the probe
        ahead_ms = int(figures.get("clockMs", here_ms)) - here_ms
        return Machine(
            f"{node} ({group})",
            group,
            figures,
            ahead_ms,
            host,
            _hand_over(groups, report, node, host if len(hosts_of[node]) > 1 else node),
        )

    places = [
        (group, node, replica.addr)
        for group in groups
        for node, replica in sorted((group.replicas or {}).items())
        if replica.pid and replica.addr and not (replica.is_empty and group.has_data)
    ]
    hosts_of: dict[str, set[str]] = {}  # machines of different replica groups may have the same node id
    for _, node, address in places:
        hosts_of.setdefault(node, set()).add(host_of(address))
    results = await in_parallel(places, invoke)
    if any(_of_links(places, results)):
        await anyio.sleep(RECONNECT_S)
        results = await in_parallel(places, invoke)
    machines = [each for each in results if isinstance(each, Machine)]
    failures = [each for each in results if isinstance(each, Finding)]
    return [*failures, *_of_links(places, results), *of_machines(machines, silent)]


def _of_links(
    places: Sequence[tuple[GroupReport, str, str]], results: Sequence[Machine | Finding]
) -> Iterator[Finding]:
    """Check the links between healthy replicas. The leader's replication links have their own findings."""
    for (group, node, _), machine in zip(places, results, strict=True):
        replicas = group.replicas or {}
        healthy = {name for name, each in replicas.items() if each.pid and each.connected and not each.detail}
        if group.leader is None or node not in healthy or isinstance(machine, Finding):
            continue
        followers = healthy.intersection(group.voters) - {group.leader}
        unlinked = set(machine.figures.get("unlinkedVoters", "").split())
        for other in sorted(healthy.intersection(machine.figures.get("silentPeers", "").split()) - unlinked):
            yield Finding(
                f"{machine.name} cannot reach the client port of {other}",
                "they replicate, but cannot compare their clocks or finish an upgrade",
                f"let the brokers reach each other at the addresses in trimq broker show {group.name}",
            )
        for other in sorted(followers & unlinked) if node in followers else ():
            first, second = sorted((node, other))
            yield Finding(
                f"{first} and {second} of {group.name} cannot reach each other",
                "both follow the leader, but without it they may be unable to elect another",
                f"check the network and the certificates between {replicas[first].peer} and {replicas[second].peer}",
            )


def _hand_over(groups: Sequence[GroupReport], group: GroupReport, node: str, name: str) -> str:
    """Return `Machine.hand_over` for a node, which that command knows as `name`."""

    def hosts(report: GroupReport) -> set[str]:
        return {host_of(replica.addr) for each, replica in (report.replicas or {}).items() if each == node}

    may_leave = all(can_do_without(each, node) for each in groups if hosts(each) == hosts(group))
    return f"trimq machine maintenance {quote(name)}" if group.leader == node and may_leave else ""


def of_machines(machines: Sequence[Machine], silent: Collection[str] = ()) -> Iterator[Finding]:
    """Yield the findings in the statistics of these replicas."""
    set_clock = (
        "synchronize its clock with NTP (check chronyc tracking); delays, retention and consumer start times depend "
        "on it"
    )
    offsets = [machine.ahead_ms for machine in machines] or [0]
    usual = min(median_low(offsets), median_high(offsets), key=abs)
    if abs(usual) > LOCAL_CLOCK_MS:
        seen = f"they are {abs(usual) / 1000:,.0f} s {'ahead of' if usual > 0 else 'behind'} it"
        yield Finding("the brokers' clocks differ from this machine's", seen, "synchronize the wrong ones with NTP")
    unregistered: dict[str, list[str]] = {}
    for machine in machines:
        if diverged := int(machine.figures.get("divergedMessages", 0)):
            yield Finding(
                f"{machine.name} has messages that its replica group lost",
                f"its store has a copy of {plural(diverged, 'committed message')}: "
                f"{machine.figures.get('divergedFiles', '')}",
                f"on that machine, run trimq broker diverged resend FILE -b {machine.group}, then delete the file",
            )
        by_name_server = machine.figures.get("registrationProblems", "").split("; ")
        if problems := "; ".join(each for each in by_name_server if each.partition(": ")[0] not in silent):
            unregistered.setdefault(problems, []).append(machine.name)
        if failures := int(machine.figures.get("taskFailuresPerMinute", 0)):
            yield Finding(
                f"a background task of {machine.name} is failing",
                f"{plural(failures, 'failure')} in the last minute; delayed messages, retries or compaction may "
                "be stalled",
                "see the traceback in the broker's log, and report it as a bug",
            )
        if int(machine.figures.get("readFailuresPerMinute", 0)):
            yield Finding(
                f"the disk of {machine.name} cannot be read",
                "consumers have failed to read from it in the last minute",
                f"check that disk; meanwhile, keep leadership off it with {machine.hand_over}"
                if machine.hand_over
                else "check that disk",
            )
        moved = int(machine.figures.get("clockMovedMs", 0))
        if abs(moved) > CLOCK_MS:
            seen = f"it was set {'ahead' if moved > 0 else 'back'} by {abs(moved) / 1000:,.0f} s in the last 15 minutes"
            advice = (
                "check it with chronyc tracking, and synchronize it with NTP; if that jump was the correction, wait"
            )
            yield Finding(f"the clock of {machine.name} jumped", seen, advice)
        elif abs(machine.ahead_ms - usual) > CLOCK_MS:
            apart = machine.ahead_ms - usual
            seen = f"it is {abs(apart) / 1000:,.0f} s {'ahead of' if apart > 0 else 'behind'} the others"
            advice = set_clock
            if abs(machine.ahead_ms) <= CLOCK_MS:
                advice = (
                    "it agrees with this machine's, so the others may be wrong: check chronyc tracking on all nodes, "
                    "and synchronize them with NTP"
                )
            yield Finding(f"the clock of {machine.name} is skewed", seen, advice)
        if float(machine.figures.get("diskWriteMs", 0)) > SLOW_MS:
            yield Finding(
                f"the disk of {machine.name} is slow",
                f"median write latency exceeded {SLOW_MS} ms in the last minute",
                f"run iostat -x 1 on that machine; meanwhile, keep leadership off it with {machine.hand_over}"
                if machine.hand_over
                else "run iostat -x 1 on that machine",
            )
        if float(machine.figures.get("commitLogDiskRatio", 0)) > FULL:
            yield _full_disk(machine.name, machine.figures)
    for problems, names in unregistered.items():
        advice = (
            "check that the broker can reach that name server, and see its log; if it is running and refuses a large "
            "topic table, use trimq's name servers of this version"
        )
        yield Finding(f"a name server may lack the routes of {', '.join(names)}", problems, advice)
    yield from _of_crashes(machines)
    checks = (_of_service, _of_tier, partial(_of_certificates, usual_ms=usual), _of_quotas)
    yield from dict.fromkeys(finding for check in checks for machine in machines for finding in check(machine))
    if stranded := ", ".join(stranded_groups((machine.group, machine.figures) for machine in machines)):
        yield Finding(
            f"logical queues of {stranded} cannot be fully read or moved",
            "authentication is enabled, but the brokers have no credentials for other replica groups",
            REMEDY,
        )
    if refusing := sorted({each.group for each in machines if int(each.figures.get("keysWithoutAccount", 0))}):
        yield Finding(
            f"{', '.join(refusing)} has refused sends with idempotency keys",
            "authentication is enabled, but the brokers have no credentials for other replica groups",
            REMEDY,
        )
    versions: dict[str, list[str]] = {}
    for machine in machines:
        versions.setdefault(machine.figures.get("trimqVersion", "older"), []).append(machine.name)
    if len(versions) > 1:
        yield Finding(
            "brokers are running different versions",
            "; ".join(f"{version}: {', '.join(names)}" for version, names in sorted(versions.items())),
            "install the latest version on every machine, then restart the brokers one at a time",
        )


def _of_crashes(machines: Sequence[Machine]) -> Iterator[Finding]:
    by_group: dict[str, Counter[str]] = {}
    for machine in machines:
        if count := int(machine.figures.get("recentCrashes", 0)):
            by_group.setdefault(machine.group, Counter())[machine.host] += count
    for group, counts in by_group.items():
        if sum(counts.values()) > FAILOVERS_MAX and max(counts.values()) > 1:  # otherwise it was one outage
            yield Finding(
                f"the brokers of {group} keep crashing",
                f"they have crashed or failed {sum(counts.values())} times in 15 minutes, on {', '.join(counts)}",
                "see their logs, and the system's for disk errors or a shortage of memory",
            )


def _of_service(machine: Machine) -> Iterator[Finding]:
    figures = machine.figures
    if reason := figures.get("lastRefusal"):
        advice = "remove that cause, in the producers or on the broker; their logs have each refusal"
        yield Finding(f"{machine.group} keeps refusing sends", reason, advice)
    if float(figures.get("loopLagMs", 0)) > SLOW_MS:
        seen = f"half of its timers ran over {SLOW_MS} ms late in the last minute"
        advice = "run top on that machine; stop other work there, or spread the load over more replica groups"
        yield Finding(f"{machine.name} is short of CPU time", seen, advice)


def _of_tier(machine: Machine) -> Iterator[Finding]:
    if error := machine.figures.get("tierUnavailable"):
        advice = "bring the tier back, or correct tierLocation and tierCredentials; the broker reconnects by itself"
        yield Finding(f"the tier of {machine.name} is unavailable", error, advice)
        return
    if error := machine.figures.get("tierWriteError"):
        advice = "make room in the tier, or let the broker write and delete there, before the local disk fills"
        yield Finding(f"the tier of {machine.name} is full or refuses writes", error, advice)
    if count := int(machine.figures.get("tierDamagedObjects", 0)):
        yield Finding(
            f"the tier of {machine.name} has {plural(count, 'unreadable object')}",
            machine.figures.get("tierDamage", ""),
            "restore the object, or copy another replica's over it; the broker's log names each one",
        )


def _of_certificates(machine: Machine, usual_ms: int) -> Iterator[Finding]:
    """Name the host and not the replica, because the replicas of a machine share its files."""
    figures, host = machine.figures, machine.host
    if problem := figures.get("certificateProblem"):
        advice = "copy the certificate and its key together, for the node's user to read; it cannot restart until then"
        yield Finding(f"the new certificate of {host} cannot be loaded", problem, advice)
    if path := figures.get("certificateUntrustedBy"):
        yield Finding(
            f"{host} does not trust its own certificate",
            f"{path} lacks the authority that signed it, so replicas with that file cannot connect again",
            "append the authority's ca.pem to that file on every machine",
        )
    for kind in ("certificate", "authority"):
        if f"{kind}ExpiresMs" not in figures:
            continue
        until_ms = int(figures[f"{kind}ExpiresMs"])
        left_ms = until_ms - (int(figures["clockMs"]) - machine.ahead_ms + usual_ms)  # one wrong clock expires nothing
        if left_ms >= RENEW_MS:
            continue
        seen = f"{figures[f'{kind}File']} is valid until {utc(until_ms)} UTC"
        if kind == "certificate":
            yield Finding(
                f"the certificate of {host} {'expires soon' if left_ms > 0 else 'has expired'}",
                seen,
                f"run trimq certs trimq-cluster/ca {quote(host)} (or ask your own authority), and copy the new "
                "certificate and key over the old ones; no restart is needed",
            )
        else:
            yield Finding(
                f"the certificate authority of {host} {'expires soon' if left_ms > 0 else 'has expired'}",
                seen,
                f"run trimq certs new-ca {quote(host)}; append new-ca/ca.pem to the CA file of every server and "
                "client and restart them, then install the new certificate and key",
            )


def _of_quotas(machine: Machine) -> Iterator[Finding]:
    for account, quota, limit in json.loads(machine.figures.get("quotaRefusals", "[]")):
        yield Finding(
            f"account {account} is being refused for its quota {quota}",
            f"it has reached its limit of {limit:,}{' bytes/s' if quota in RATES else ''} in the last 5 minutes",
            f"reduce its use, or raise the limit with trimq account quota {quote(account)} "
            f"--{quota.replace('_', '-')} {max(1, 2 * limit)}",
        )


def _full_disk(name: str, figures: Mapping[str, str]) -> Finding:
    what, used = f"the disk of {name} is nearly full", f"{float(figures['commitLogDiskRatio']):.0%} used"
    logged = int(figures.get("commitLogMaxOffset", 0)) - int(figures.get("commitLogMinOffset", 0))
    kept = int(figures.get("keptBytes", 0))
    if kept > logged * KEPT_SHARE:
        share, size = f"{float(figures['commitLogDiskRatio']):.0%}", f"{kept / 2**20:,.1f}"
        seen = f"{share} used; {size} MiB of messages are kept until done, most of them for {figures['keptFor']}"
        return Finding(what, seen, "run its consumers, or redrive or purge those messages; a full disk refuses sends")
    advice = "free disk space, or lower fileReservedTime; a replica with a full disk cannot store messages"
    return Finding(what, f"{used}. {figures.get('commitLogDirCapacity', '')}".strip(), advice)

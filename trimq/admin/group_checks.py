"""The doctor's rules for one replica group: its leader, its members and their stores."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from trimq.admin.findings import Finding, unchecked, untrusted
from trimq.admin.machines import VOTERS_MIN, shortcoming
from trimq.admin.replica_groups import LAG_BYTES, GroupReport
from trimq.admin.replica_settings import differences, keeps_less
from trimq.plural import plural
from trimq.wire.body.group import DAMAGED_ALONE, DIVERGED, INCOMPLETE, ReplicaStatus

__all__ = ["FAILOVERS_MAX", "of_group"]

FAILOVERS_MAX = 3
"""How many leaders may fail within `RECENT_MS`. The alert tolerates as many elections."""


def of_group(group: GroupReport) -> Iterator[Finding]:
    """Yield the findings for a replica group."""
    if group.is_apache:
        seen = "Apache RocketMQ brokers do not report the state of their replicas"
        yield Finding(f"{group.name} could not be checked", seen, f"trimq admin haStatus -b {group.name}", "unknown")
        return
    if refusals := group.refusals:
        subject = group.name if group.replicas is None else f"{group.name} at {', '.join(refusals)}"
        yield unchecked(subject, group.errors[min(refusals)])
        if group.replicas is None:
            return
    if group.replicas is None:
        yield Finding(
            f"no replica of {group.name} is responding",
            f"it is registered at {', '.join(group.addresses)}, which is unreachable from this machine",
            "start its brokers; if they are running, set brokerIP1 to an address that clients can reach",
        )
        return
    yield from _of_strays(group)
    foreign = [node for nodes in group.histories[1:] for node in nodes]
    if foreign and (group.leader is None or not group.replicas.keys() >= set(foreign)):
        yield _formed_twice(group)
        return
    yield from _of_foreign_stores(group, foreign)
    yield from _of_waiting(group)
    silent = [node for node, replica in sorted(group.replicas.items()) if not replica.pid]
    silent = [node for node in silent if group.replicas[node].addr not in refusals and node not in foreign]
    emptied = [node for node, replica in sorted(group.replicas.items()) if replica.is_empty and group.has_data]
    if group.leader is None:
        yield _leaderless(group, silent, emptied)
    elif group.strategy == "raft" and len(group.voters) < VOTERS_MIN and max(len(group.replicas), group.configured) > 1:
        yield Finding(
            f"{group.name} has too few voters to survive a failure",
            f"it has {plural(len(group.voters), 'voter')}: {', '.join(group.voters)}",
            f"run trimq machine add HOST, or trimq broker add-replica {group.name}, until it has {VOTERS_MIN}",
        )
    yield from _of_absent(group, group.replicas, silent)
    yield from _of_failovers(group.name, group.replicas)
    yield from _of_incomplete(group, group.replicas)
    for node, replica in sorted(group.replicas.items()):
        yield from _of_replica(group, node, replica, are_all_up=not silent)


def _of_failovers(group: str, replicas: Mapping[str, ReplicaStatus]) -> Iterator[Finding]:
    failovers = max((each.failovers for each in replicas.values()), default=0)
    if failovers > FAILOVERS_MAX:
        yield Finding(
            f"{group} keeps losing its leader",
            f"a leader has crashed or fallen silent {failovers} times in the last 15 minutes",
            "see their logs, and look for a stalling machine or a network fault; if the machines are only slow, raise "
            "raftElectionMs",
        )


def _of_strays(group: GroupReport) -> Iterator[Finding]:
    for address in group.strays:
        yield Finding(
            f"another broker runs as {group.name}",
            f"the one at {address} is not a member of the group that has the routes, at {group.addresses[0]}",
            "stop whichever does not belong to this cluster, or give it its own brokerName or dLegerSelfId. If it has "
            "had the routes, save its messages with trimq backup --store",
        )


def _formed_twice(group: GroupReport) -> Finding:
    return Finding(
        f"{group.name} has been formed twice",
        f"these nodes have unrelated logs: {'; '.join(', '.join(nodes) for nodes in group.histories)}",
        "stop them all. On the nodes that were started with empty disks, save the new log with trimq backup "
        f"--store, and remove it. Then run trimq broker recover DIRECTORY --broker {group.name} on the most recent "
        "of the others, which --dry-run shows",
    )


def _of_foreign_stores(group: GroupReport, foreign: Sequence[str]) -> Iterator[Finding]:
    for node in foreign:
        yield Finding(
            f"{node} of {group.name} has a store of another replica group",
            "its log is unrelated to the leader's",
            "stop it, and save its messages with trimq backup --store. If the others were started with empty "
            f"disks, it has the group's data: stop them too, and run trimq broker recover DIRECTORY --broker "
            f"{group.name} on it. Otherwise start it with an empty store, and run trimq machine replace {node}",
        )


def _of_waiting(group: GroupReport) -> Iterator[Finding]:
    for node, replica in group.waiting.items() if group.leader is not None else ():
        yield Finding(
            f"{node} is waiting to join {group.name}",
            f"it is running at {replica.addr} with an empty store, and is not a member",
            f"run trimq machine add {replica.addr.rpartition(':')[0]}, or without a directory from trimq init, trimq "
            f"machine replace {node}; if it is not wanted, stop it",
        )


def _of_absent(group: GroupReport, replicas: Mapping[str, ReplicaStatus], silent: Sequence[str]) -> Iterator[Finding]:
    if group.maintenance:
        seen = "it is down" if group.maintenance in silent else "it is up"
        advice = f"when it is repaired and running, run trimq machine maintenance {group.maintenance} --end"
        yield Finding(f"{group.maintenance} of {group.name} is in maintenance", seen, advice)
    for node in silent:
        if node != group.maintenance:
            address = replicas[node].addr
            yield untrusted(address, group.errors.get(address)) or Finding(
                f"{node} of {group.name} is not responding",
                f"its client address is {address or 'unknown'}",
                _for_silent(group, node),
            )


def _of_replica(group: GroupReport, node: str, replica: ReplicaStatus, *, are_all_up: bool) -> Iterator[Finding]:
    replicas, command = group.replicas or {}, f"trimq broker show {group.name}"
    leader = replicas.get(group.leader or "")
    if replica.is_empty and group.has_data and not replica.learner and group.strategy == "raft":
        yield Finding(
            f"{node} of {group.name} has lost its store",
            "it is a member, but has started with an empty disk, so it cannot vote",
            f"trimq machine replace {node} (it does remove-replica --maintenance, add-replica and promote-learner)"
            if leader is not None
            else "see the advice for the replica group",
        )
    elif _has_fault(replica):
        advice = f"check its disk and its log, and watch it with {command}"
        if DAMAGED_ALONE in replica.detail:
            advice = f"trimq broker trust-log {group.name} {node}"
        if replica.is_empty and not group.has_data:
            advice = "start all nodes: a new replica group forms only when all are up"
            if are_all_up:
                advice = (
                    "a new group forms within 15 s. If this one does not, and its earlier data is gone for good, "
                    f"restart {min(replicas)} to form it anew"
                )
        yield Finding(f"{node} of {group.name} is unhealthy", replica.detail, advice)
    elif replica.pid and not replica.connected:
        yield Finding(
            f"{node} of {group.name} has no contact with the leader",
            f"it is running, but {group.leader} has no connection to it at {replica.peer}",
            "check the network and the certificates between them; both logs give the reason. If its store is a "
            f"copy from before a replacement, start it without a store, and run trimq machine replace {node}",
        )
    elif replica.learner and replica.pid and leader is not None and group.strategy == "raft":
        yield Finding(
            f"{node} of {group.name} is a learner",
            "it copies the log, but does not vote",
            f"repeat the trimq machine command that was adding it, or run trimq broker promote-learner "
            f"{group.name} {node}",
        )
    elif replica.awaitsAccounts and replica is leader:
        yield Finding(
            f"{group.name} has no accounts yet",
            "it refuses clients until it has those of the other replica groups",
            "if this persists, start all its replicas, and run trimq broker sync as an admin on one of their machines",
        )
    if leader is None or not replica.pid:
        return
    if differing := differences(replica, leader):
        advice = (
            "put the same values into the files of all replicas, and of the directory from trimq init; restart those"
        )
        if keeps_less(replica, leader):
            advice = (
                "put the same values into the files of all replicas, and of the directory from trimq init; restart "
                f"those. If {node} has deleted messages by now, empty its store and run trimq machine replace {node}"
            )
        yield Finding(f"{node} of {group.name} has other settings than the leader", "; ".join(differing), advice)
    if (lacks := leader.lastPosition - replica.lastPosition) > LAG_BYTES and not replica.is_empty:
        yield Finding(
            f"{node} of {group.name} is lagging",
            f"its log is {lacks >> 20:,} MiB behind the leader's",
            "check again in a minute; if the lag grows, its disk or network is too slow",
        )


def _has_fault(replica: ReplicaStatus) -> bool:
    return replica.detail not in ("", INCOMPLETE)


def _starts(replicas: Mapping[str, ReplicaStatus]) -> dict[str, int]:
    """Return the first entry of each responding replica that has a log."""
    return {node: each.first for node, each in sorted(replicas.items()) if each.first and not each.is_empty}


def _of_incomplete(group: GroupReport, replicas: Mapping[str, ReplicaStatus]) -> Iterator[Finding]:
    if incomplete := [node for node in _starts(replicas) if replicas[node].incomplete]:
        starts = ", ".join(f"{node} {first:,}" for node, first in _starts(replicas).items())
        yield Finding(
            f"the oldest log files of {', '.join(incomplete)} of {group.name} were deleted",
            f"consumers skip the messages that the leader lacks; the logs start at these entries: {starts}",
            _for_incomplete(group, replicas, incomplete),
        )


def _for_incomplete(group: GroupReport, replicas: Mapping[str, ReplicaStatus], incomplete: Sequence[str]) -> str:
    """Return one step, which gives up nothing that another replica has."""

    def accept(node: str) -> str:
        return f"trimq broker trust-log {group.name} {node} --accept-loss"

    starts, leader = _starts(replicas), replicas.get(group.leader or "")
    longest = min(incomplete, key=lambda node: (starts[node], node != group.leader))
    lacks_source = leader is None or leader.incomplete
    earliest = min(starts, key=starts.__getitem__)
    if lacks_source and starts[earliest] < starts[longest]:
        return (
            f"{earliest} has more of them. If trimq broker transfer cannot make it the leader, stop it and save its "
            f"messages with trimq backup --store. Its log may be replaced once you run {accept(longest)}"
        )
    weak = ", ".join(node for node in sorted(replicas) if shortcoming(group, node, ignoring=INCOMPLETE))
    if leader is None:
        weak = ", ".join(sorted(replicas.keys() - starts.keys())) or group.name
    if leader is None or (weak and lacks_source):
        return f"first repair {weak}. If that is impossible or needs a copy of the log, run {accept(longest)}"
    if weak:
        return f"first repair {weak}"
    if starts[longest] <= leader.first:
        return f"to accept the loss, run {accept(longest)}"
    if group.strategy != "raft":
        return f"the leader has more of them: stop {longest}, move its store aside, and start it"
    if len(group.voters) < VOTERS_MIN:
        return "the leader has more of them, but first add a voter with trimq machine add"
    return (
        f"the leader has more of them: stop only {longest}, move its store aside, start it, and run trimq machine "
        f"replace {longest}"
    )


def _leaderless(group: GroupReport, silent: Sequence[str], emptied: Sequence[str]) -> Finding:
    what, command = f"{group.name} has no leader and cannot accept messages", f"trimq broker show {group.name}"
    total, causes = len(group.replicas or ()), []
    if silent:
        causes.append(f"{len(silent)} of {total} replicas not responding: {', '.join(silent)}")
    if emptied:
        causes.append(f"{len(emptied)} of {total} stores lost: {', '.join(emptied)}")
    if diverged := [node for node, each in sorted((group.replicas or {}).items()) if each.detail.startswith(DIVERGED)]:
        causes.append(f"{len(diverged)} of {total} logs diverged: {', '.join(diverged)}")
    empty = [node for node, replica in (group.replicas or {}).items() if replica.is_empty]
    surviving = [node for node in group.replicas or () if node not in (*silent, *empty)]
    intact = [node for node in group.voters if node in surviving] or sorted(surviving)  # a learner can be recovered too
    ends = {
        node: (each.lastTerm, each.last, -each.first) for node, each in (group.replicas or {}).items() if node in intact
    }
    best = [node for node in intact if ends[node] == max(ends.values())]
    if diverged and len(set(intact).difference(diverged)) <= len(group.voters) // 2:
        command = (
            "start any node that is down. If no leader is elected, stop all nodes, and choose a history: trimq broker "
            f"recover DIRECTORY --broker {group.name} --dry-run shows each one's last write. Save the other with trimq "
            "backup --store, and recover one store"
        )
    elif group.strategy in ("sync", "async") and intact and (silent or emptied):
        command = (
            "start the others with their stores; if those are lost, run "
            f"trimq admin group promote -g {group.name} -r {best[0]}"
        )
    elif group.strategy == "raft" and intact and len(intact) <= len(group.voters) // 2:
        command = (
            f"start the others with their stores; if those are lost, stop all nodes and run trimq broker recover "
            f"DIRECTORY --broker {group.name} on {' or '.join(best)}"
        )
    return Finding(what, "; ".join(causes) or "all replicas are responding; an election may be in progress", command)


def _for_silent(group: GroupReport, node: str) -> str:
    if group.strategy != "raft" or group.leader is None:
        return "start it; if its node is running, this store is lost, fenced or failing: see its log"
    flag = " --maintenance" if node in group.voters and len(group.voters) <= 3 else ""
    return (
        f"start it; if its process is running, look for disk errors in its log. If its disk is lost, start it and run "
        f"trimq machine replace {node}. If the machine is lost, run trimq "
        f"machine replace {node} --with HOST, or trimq broker remove-replica {group.name} {node}{flag}"
    )

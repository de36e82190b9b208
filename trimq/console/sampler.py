"""Polls every replica for its role, once for all browsers.

Each replica has its own task, so one that hangs delays no other. A broken connection makes all tasks poll at once, and
then rapidly until there is a leader. Apache's brokers report no status, so their role is derived from their broker id
and their timelines stay empty.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from trimq.admin.replica_groups import ClusterGroup, is_unsupported
from trimq.client.client import Client
from trimq.console.arguments import Row
from trimq.console.feeds import Notifier
from trimq.console.timeline import Pause, Timeline, spans
from trimq.errors import BrokerError, TrimqError
from trimq.wire.body.group import GroupStatus, ReplicaStatus

__all__ = ["Sampler"]

QUICK_S = 0.5
"""Poll interval while a browser shows the timelines."""
SOON_S = 0.03
"""Poll interval during an election, and the minimum at any time."""
ELECTION_S = 3.0
"""A replica group that is leaderless and unchanged for this long is assumed to lack a majority, not to be electing."""
CALM_S = 3.0
IDLE_S = 10.0
"""Poll intervals while another page is open, and while none is."""
RATES_S = 2.5
FIGURES_S = 30.0
"""Poll interval of a trimq broker's statistics, such as disk usage, which cost the broker a read of its log."""
RESPONSE_TIMEOUT_S = 1.5
TIMELINE_S = 60.0
PAST_S = 600.0
"""Maximum age of an election that is still shown."""


@dataclass(slots=True)
class SampledReplica:
    """The last known state of one replica."""

    group: str
    address: str
    timeline: Timeline = field(default_factory=Timeline)
    is_trimq: bool = True
    alive: bool = False
    """Whether it responded to the last poll."""
    declared: GroupStatus | None = None
    status: ReplicaStatus | None = None
    """The status that it reported. None if it did not respond or is not a trimq broker."""
    error: str = ""
    figures: Mapping[str, str] = field(default_factory=dict)
    counted: tuple[float, int, int] | None = None
    rates: tuple[float, float] = (0.0, 0.0)

    @property
    def summary(self) -> tuple[object, ...]:
        """The part of the state whose changes are pushed to browsers immediately."""
        status = self.status
        return (self.alive, *((status.role, status.ready, status.term) if status is not None else ()))

    def count(self, now: float, written: int, read: int) -> None:
        """Update the rates from the total messages written and read, at most once per `RATES_S`."""
        if self.counted is not None:
            then, written_before, read_before = self.counted
            span = now - then
            if span < RATES_S:
                return
            self.rates = (max(0, written - written_before) / span, max(0, read - read_before) / span)
        self.counted = (now, written, read)

    @property
    def leads(self) -> bool:
        return self.status is not None and self.status.role == "leader" and self.status.ready


class Sampler:
    """Polls the replicas of one cluster while `run` is running. `snapshot` returns the latest state."""

    def __init__(self, client: Client) -> None:
        self.viewing: Callable[[], str] = lambda: ""
        """Returns "cluster" while a browser shows the timelines, "else" for any other page, and "" for none."""
        self.news = Notifier()
        """Notified when a replica's role or reachability changes, and when a replica or group comes or goes."""
        self.changes = 0
        """The number of such changes."""
        self._admin = client.admin
        self._listed: set[str] | None = set()
        """The replica groups that the name server has last listed, or None if it did not respond."""
        self._groups: dict[str, ClusterGroup] = {}
        self._replicas: dict[str, SampledReplica] = {}
        self._hurried = Notifier()
        self._changed_at = float("-inf")
        client.instance.remoting.on_channel_closed(self._lost)

    def hurry(self) -> None:
        """Poll all replicas now."""
        self._hurried.notify()

    def _lost(self, address: str, _reason: str) -> None:
        if address in self._replicas and self._replicas[address].alive:
            self.hurry()

    async def _rest(self, hurried: trio.Event) -> None:
        await trio.sleep(SOON_S)
        viewing = self.viewing()
        with trio.move_on_after(QUICK_S - SOON_S if viewing == "cluster" else CALM_S if viewing else IDLE_S):
            await hurried.wait()

    def _electing(self, group: str) -> bool:
        lately = trio.current_time() < self._changed_at + ELECTION_S
        return lately and _leader([each for each in self._replicas.values() if each.group == group]) is None

    async def run(self) -> None:
        """Discover and poll the replicas until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                hurried = self._hurried.next
                known = await self._find()
                for address in [each for each in self._replicas if known.get(each) != self._replicas[each].group]:
                    del self._replicas[address]  # this also ends its task
                    self._announce()
                for address, name in known.items():
                    if address not in self._replicas:
                        self._replicas[address] = SampledReplica(name, address)
                        nursery.start_soon(self._follow, self._replicas[address])
                await self._rest(hurried)

    def _announce(self) -> None:
        self.changes += 1
        self.news.notify()

    async def _find(self) -> dict[str, str]:
        """Map each replica's address to its replica group, as reported by the name servers and by other replicas."""
        listed = None
        with suppress(TrimqError), trio.move_on_after(2 * RESPONSE_TIMEOUT_S):
            cluster = await self._admin.cluster()
            listed = {group.name for group in cluster.groups}
            self._groups = {group.name: group for group in (*cluster.missing, *cluster.groups)} or self._groups
        if listed != self._listed:
            self._listed = listed
            self._announce()
        known = {address: group.name for group in self._groups.values() for address in group.addresses.values()}
        by_group: dict[str, list[SampledReplica]] = {}
        for replica in self._replicas.values():
            by_group.setdefault(replica.group, []).append(replica)
        for name in self._groups:
            known |= dict.fromkeys(_members(by_group.get(name, [])), name)
        return known

    async def _follow(self, replica: SampledReplica) -> None:
        stats_or_empty = float("-inf")
        async with trio.open_nursery() as nursery:
            while self._replicas.get(replica.address) is replica:
                before, hurried = replica.summary, self._hurried.next
                await self._poll(replica)
                now = trio.current_time()
                if replica.summary != before:
                    self._changed_at = stats_or_empty = now  # it may have restarted
                    self._announce()
                    self.hurry()  # the other replicas have probably changed too
                if now >= stats_or_empty and replica.alive and not nursery.child_tasks:
                    stats_or_empty = now + (FIGURES_S if replica.is_trimq else RATES_S)
                    nursery.start_soon(self._read_figures, replica)
                if replica.status is not None and self.viewing() and self._electing(replica.group):
                    await trio.sleep(SOON_S)
                else:
                    await self._rest(hurried)

    async def _poll(self, replica: SampledReplica) -> None:
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                declared, status = await self._admin.replica_status(replica.address)
        except BrokerError as error:  # Apache's brokers do not support this request
            replica.is_trimq = not is_unsupported(error)
            replica.alive, replica.status, replica.error = True, None, error.remark if replica.is_trimq else ""
        except (TrimqError, trio.TooSlowError) as error:
            replica.alive, replica.status = False, None
            replica.error = str(error) or f"no response within {RESPONSE_TIMEOUT_S:g} s"
            replica.timeline.missed(trio.current_time())
            replica.counted, replica.rates = None, (0.0, 0.0)
        else:
            replica.declared, replica.status, replica.alive, replica.error = declared, status, True, ""
            replica.timeline.reported(trio.current_time(), declared.answeredBy, status)
            replica.count(trio.current_time(), status.took, status.gave)

    async def _read_figures(self, replica: SampledReplica) -> None:
        with suppress(TrimqError), trio.move_on_after(FIGURES_S):  # Apache's brokers can take seconds
            replica.figures = figures = await self._admin.replica_stats(replica.address)
            if not replica.is_trimq:
                written, read = _number(figures, "msgPutTotalTodayNow"), _number(figures, "msgGetTotalTodayNow")
                replica.count(trio.current_time(), written, read)

    def snapshot(self) -> dict[str, object]:
        """Return the current state of the cluster. Ages are in milliseconds."""
        now = trio.current_time()
        groups = [self._group(group, now) for _, group in sorted(self._groups.items())]
        _name_nodes([replica for group in groups for replica in group["replicas"]])
        return {"groups": groups, "changes": self.changes}

    def _group(self, group: ClusterGroup, now: float) -> Row:
        replicas = [each for each in self._replicas.values() if each.group == group.name]
        reported = [each.declared for each in replicas if each.declared is not None and each.status is not None]
        newest = max(reported, key=lambda declared: (declared.term, declared.leader is not None), default=None)
        leader = _leader(replicas)
        timelines = [each.timeline for each in replicas if each.timeline.node]
        pauses = [pause for timeline in timelines for pause in timeline.pauses() if pause.end > now - PAST_S]
        names = {each.addr: node for declared in reported for node, each in declared.replicas.items() if each.addr}
        ids = {address: number for number, address in group.addresses.items()}
        end = leader.status.lastPosition if leader is not None and leader.status is not None else None
        is_trimq = any(each.is_trimq for each in replicas)
        return {
            "name": group.name,
            "cluster": group.cluster,
            "trimq": is_trimq,
            "hidden": is_trimq and not reported and any(each.alive for each in replicas),
            "strategy": newest.strategy if newest is not None else "",
            "home": newest.directory.home if newest is not None and newest.directory else "",
            "revision": newest.directory.revision if newest is not None and newest.directory else 0,
            "term": newest.term if newest is not None else 0,
            "leader": leader.timeline.node if leader is not None else None,
            "replicas": sorted(
                (
                    {
                        **_replica(each, end, now),
                        "node": each.timeline.node or names.get(each.address, ""),
                        "id": ids.get(each.address),
                        **({} if each.is_trimq else {"role": "leader" if ids.get(each.address) == 0 else "follower"}),
                        "lane": [
                            [_ms(now - span.start), _ms(now - span.end), span.kind, span.term]
                            for span in spans(each.timeline, _others(each.timeline, timelines), now - TIMELINE_S, now)
                        ],
                    }
                    for each in replicas
                ),
                key=lambda row: str(row["node"] or row["address"]),
            ),
            "election": _election(max(pauses, key=lambda pause: pause.end), timelines, now) if pauses else None,
            "lanes_ms": _ms(TIMELINE_S),
        }


def _leader(replicas: list[SampledReplica]) -> SampledReplica | None:
    """Return the leader of the highest term, or None. A frozen former leader's last status still says "leader"."""
    terms = [(each.status.term, each) for each in replicas if each.status is not None]
    newest = max((term for term, _ in terms), default=0)
    return next((each for term, each in terms if each.leads and term == newest), None)


def _members(replicas: list[SampledReplica]) -> list[str]:
    """Return the addresses of a group's members, from the best informed replica. A removed one still lists itself."""
    views = [(each.declared, each) for each in replicas if each.declared is not None]
    if not views:
        return []
    declared, _ = max(views, key=lambda view: (view[1].leads, view[0].term, view[1].alive))
    return [each.addr for each in declared.replicas.values() if each.addr]


def _replica(replica: SampledReplica, end: int | None, now: float) -> dict[str, object]:
    """Describe one replica. `end` is the end position of the leader's log."""
    status, responded_at, figures = replica.status, replica.timeline.responded_at, replica.figures
    build = (status.version if status else "") or figures.get("trimqVersion") or figures.get("brokerVersionDesc", "")
    version, _, commit = build.partition("+")
    return {
        "address": replica.address,
        "alive": replica.alive,
        "role": status.role if status is not None else "unknown" if replica.alive else "gone",
        "ready": status.ready if status is not None else not replica.is_trimq,
        "learner": status is not None and status.learner,
        "term": status.term if status is not None else None,
        "behind": max(0, end - status.lastPosition) if status is not None and end is not None else None,
        "detail": status.problem if status is not None else replica.error,
        "gone": None if replica.alive or responded_at < 0 else _ms(now - responded_at),
        "disk": _ratio(replica.figures.get("commitLogDiskRatio", "")) if replica.alive else None,
        "pid": status.pid if status is not None else None,
        **{
            field: _number(figures, name) if replica.alive and name in figures else None
            for field, name in (("memory", "residentBytes"), ("connections", "connections"))
        },
        "in": replica.rates[0],
        "out": replica.rates[1],
        "host": replica.address.rpartition(":")[0],
        "version": version,
        "commit": commit,
        "bytes": _number(figures, "commitLogMaxOffset") - _number(figures, "commitLogMinOffset") if figures else None,
        "oldest": _number(figures, "earliestMessageTimeStamp"),
        "since": _number(replica.figures, "bootTimestamp"),
    }


def _name_nodes(replicas: list[Row]) -> None:
    """Give the replicas of one node the same `name`. Replica groups on different hosts may use the same node ids."""
    hosts: dict[str, set[str]] = {}
    for each in replicas:
        hosts.setdefault(each["node"], set()).add(each["host"])
    for each in replicas:
        node = each["node"]
        each["name"] = (node if len(hosts[node]) == 1 else f"{node}@{each['host']}") if node else each["address"]


def _others(timeline: Timeline, timelines: list[Timeline]) -> list[Timeline]:
    return [each for each in timelines if each is not timeline]


def _election(pause: Pause, timelines: list[Timeline], now: float) -> dict[str, object]:
    """Describe a leader change and the time around it, in milliseconds since the old leader's last contact."""
    margin = max(0.02, 0.3 * (pause.end - pause.start))
    start, end = pause.start - margin, min(now, pause.end + margin)

    def place(at: float) -> float:
        return round((at - pause.start) * 1000, 1)

    return {
        "ago": _ms(now - pause.end),
        "ms": _ms(pause.end - pause.start),
        "leader": pause.leader,
        "term": pause.term,
        "from": place(start),
        "to": place(end),
        "lanes": [
            {
                "node": timeline.node,
                "lane": [
                    [place(span.start), place(min(span.end, end)), span.kind, span.term]
                    for span in spans(timeline, _others(timeline, timelines), start, now)
                    if span.start < end
                ],
            }
            for timeline in sorted(timelines, key=lambda timeline: timeline.node)
        ],
    }


def _ms(seconds: float) -> int:
    return round(max(0.0, seconds) * 1000)


def _number(figures: Mapping[str, str], name: str) -> int:
    text = figures.get(name, "")
    return int(text) if text.isdigit() else 0


def _ratio(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None

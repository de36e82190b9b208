"""Who leads, who is gone, what comes and goes: asked once for all browsers.

One task per replica asks it how it is, twice a second while somebody looks, so that one that hangs delays nobody else's
answer. A connection that breaks has all of them ask at once, and again and again until there is a leader. Brokers of
Apache's know no request 9001: their role follows from their id, and their timelines stay empty.

What replicas did lately, as timelines, and for how long nobody led.

Each replica tells its last changes of role with their ages (request 9001), so no clocks have to agree, and whoever asks
twice a second sees an election of 40 ms. What a replica that died had told before is kept. Times are seconds of one
clock, that of whoever asks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import trio

from trimq.admin.replica_groups import ClusterGroup, own_status
from trimq.console.feeds import News
from trimq.console.session import AdminSession
from trimq.errors import BrokerError, TrimqError
from trimq.wire.body.group import GroupStatus, ReplicaStatus
from trimq.wire.body.route import KVTable
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Pause", "RoleSample", "Sampler", "Timeline", "TimelineSpan", "spans"]

KEPT_S = 600.0
LATE_S = 2.0
"""An answer that was slow tells the same changes as if they had been up to so much later."""
DRIFT_S = 0.001
"""Two clocks run apart by less between two answers."""
GONE = "gone"


@dataclass(frozen=True, slots=True)
class RoleSample:
    """From `at` on a replica was this."""

    at: float
    role: str
    term: int = 0
    leader: str = ""
    ready: bool = False
    silent: float = 0.0
    """Seconds for which the last leader had been silent by then."""

    @property
    def kind(self) -> str:
        """leads, elected (but not ready), asks (for votes), follows, waits (knows no leader), gone."""
        if self.role == "leader":
            return "leads" if self.ready else "elected"
        if self.role == "candidate":
            return "asks"
        if self.role == GONE:
            return GONE
        return "follows" if self.leader else "waits"


@dataclass(frozen=True, slots=True)
class Pause:
    """Between two leaders: nothing was acknowledged."""

    start: float
    end: float
    leader: str
    term: int


@dataclass(frozen=True, slots=True)
class TimelineSpan:
    """A stretch of a timeline."""

    start: float
    end: float
    kind: str
    term: int


@dataclass(slots=True)
class Timeline:
    """One replica's changes, oldest first."""

    node: str = ""
    changes: list[RoleSample] = field(default_factory=list)
    heard: float = float("-inf")
    """When it answered last."""
    pid: int = 0

    @property
    def gone(self) -> bool:
        """It did not answer when it was asked last."""
        return bool(self.changes) and self.changes[-1].role == GONE

    def reported(self, now: float, node: str, status: ReplicaStatus) -> None:
        """The replica answered."""
        new = [
            RoleSample(now - each.ago / 1000, each.role, each.term, each.leader, each.ready, each.silent / 1000)
            for each in status.roles
        ] or [RoleSample(now, status.role, status.term, "?" if status.role == "follower" else "", status.ready)]
        if self.pid and status.pid != self.pid and not self.gone:  # it ended and came back between two questions
            self.changes.append(RoleSample(self.heard, GONE))
        if status.pid == self.pid and self.gone:  # it was only out of reach, or stopped for a while
            new = [*new, replace(new[-1], at=now)] if self.changes[-1].at > new[-1].at else new
            self.changes = [*self.changes, *(each for each in new if each.at > self.changes[-1].at)]
        else:
            first = new[0]
            known = self.changes if status.roles and status.pid == self.pid else []
            same = [each.at for each in known if each.at > first.at - LATE_S and replace(each, at=first.at) == first]
            if len(same) == 1 and (late := first.at - same[0] - DRIFT_S) > 0:  # the quickest answer told it best
                new = [replace(each, at=each.at - late) for each in new]
            self.changes = [each for each in self.changes if each.at < min([first.at - 0.02, *same])] + new
        self.node, self.pid, self.heard = node, status.pid, now
        self._forget(now)

    def missed(self, now: float) -> None:
        """The replica did not answer."""
        if not self.gone:
            self.changes.append(RoleSample(max(self.heard, self.changes[-1].at) if self.changes else now, GONE))
        self._forget(now)

    def _forget(self, now: float) -> None:
        while len(self.changes) > 1 and self.changes[1].at < now - KEPT_S:
            del self.changes[0]

    def pauses(self) -> Iterator[Pause]:
        """Those that ended with this replica as the leader."""
        lost: float | None = None
        for change in self.changes:
            if change.kind == "leads":
                if lost is not None:
                    yield Pause(lost, change.at, self.node, change.term)
                lost = None
            elif change.kind in ("follows", GONE):
                lost = None
            elif lost is None:
                lost = change.at - change.silent


def spans(timeline: Timeline, others: Sequence[Timeline], start: float, now: float) -> list[TimelineSpan]:
    """The timeline from `start` to `now`. A dead replica's last stretch ends where the others began to miss it."""
    found: list[TimelineSpan] = []
    ends = [*(change.at for change in timeline.changes[1:]), now]
    for at, change in enumerate(timeline.changes):
        begin, end = change.at, ends[at]
        if change.kind == GONE:
            begin = found[-1].end if found else begin
        elif at + 1 < len(timeline.changes) and timeline.changes[at + 1].kind == GONE:
            missed = [
                each.at
                for other in others
                for each in other.changes
                if each.kind in ("asks", "waits") and each.at > end
            ]
            end = min([*missed, end + 1.0]) if change.kind == "leads" and missed else end
        if found and found[-1].kind == change.kind and found[-1].term == change.term:
            found[-1] = replace(found[-1], end=end)
        else:
            found.append(TimelineSpan(begin, end, change.kind, change.term))
    return [replace(each, start=max(start, each.start)) for each in found if each.end > start]


QUICK_S = 0.5
"""Between two questions to a replica while somebody looks at the cluster."""
SOON_S = 0.03
"""During an election, and the least at any time."""
ELECTION_S = 3.0
"""A group without a leader in which nothing changed for so long is not electing: it lacks a majority."""
CALM_S = 3.0
IDLE_S = 10.0
"""While nobody looks at all: rates have a past when somebody comes."""
RATES_S = 2.5
FIGURES_S = 30.0
"""Of the disk, and all that Apache's brokers tell: a broker reads its log for them."""
RESPONSE_TIMEOUT_S = 1.5
TIMELINE_S = 60.0
PAST_S = 600.0
"""Elections of this long ago are still shown."""
RATES_MAX = 120


@dataclass(slots=True)
class SampledReplica:
    """One address of a replica group, as far as it was heard."""

    group: str
    address: str
    timeline: Timeline = field(default_factory=Timeline)
    is_trimq: bool = True
    alive: bool = False
    """It answered when it was asked last."""
    declared: GroupStatus | None = None
    status: ReplicaStatus | None = None
    """What it said of itself; None: it does not answer, or is not ours."""
    trouble: str = ""
    figures: dict[str, str] = field(default_factory=dict)
    counted: tuple[float, int, int] | None = None
    rates: tuple[float, float] = (0.0, 0.0)

    @property
    def gist(self) -> tuple[object, ...]:
        """Browsers are told at once when this changes."""
        status = self.status
        return (self.alive, *((status.role, status.ready, status.term) if status is not None else ()))

    def count(self, now: float, came: int, went: int) -> None:
        """Messages that it took and gave so far: at most every `RATES_S` they become rates."""
        if self.counted is not None:
            then, came_before, went_before = self.counted
            span = now - then
            if span < RATES_S:
                return
            self.rates = (max(0, came - came_before) / span, max(0, went - went_before) / span)
        self.counted = (now, came, went)

    @property
    def leads(self) -> bool:
        return self.status is not None and self.status.role == "leader" and self.status.ready


class Sampler:
    """One cluster. `run` asks for as long as it runs; `snapshot` tells what is known now."""

    def __init__(self, session: AdminSession) -> None:
        self.looks: Callable[[], str] = lambda: ""
        """What is looked at: `cluster`, anything else, or nothing."""
        self.news = News()
        """Tells when a replica's role or presence has changed."""
        self._session = session
        self._error = ""
        self._groups: dict[str, ClusterGroup] = {}
        self._replicas: dict[str, SampledReplica] = {}
        self._traffic: deque[tuple[float, float, float]] = deque(maxlen=RATES_MAX)
        self._hurried = News()
        self._changed_at = float("-inf")
        session.client.instance.remoting.on_channel_closed(self._lost)

    def hurry(self) -> None:
        """Ask now."""
        self._hurried.notify()

    def _lost(self, address: str, _reason: str) -> None:
        if address in self._replicas and self._replicas[address].alive:
            self.hurry()

    async def _rest(self, hurried: trio.Event) -> None:
        await trio.sleep(SOON_S)
        looks = self.looks()
        with trio.move_on_after(QUICK_S - SOON_S if looks == "cluster" else CALM_S if looks else IDLE_S):
            await hurried.wait()

    def _electing(self, group: str) -> bool:
        lately = trio.current_time() < self._changed_at + ELECTION_S
        return lately and _leader([each for each in self._replicas.values() if each.group == group]) is None

    async def run(self) -> None:
        """Ask until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                hurried = self._hurried.next
                known = await self._find()
                for address in [each for each in self._replicas if each not in known]:
                    del self._replicas[address]  # its task ends with it
                for address, name in known.items():
                    if address not in self._replicas:
                        self._replicas[address] = SampledReplica(name, address)
                        nursery.start_soon(self._follow, self._replicas[address])
                now = trio.current_time()
                if not self._traffic or now - self._traffic[-1][0] >= RATES_S:
                    self._traffic.append((now, *self._rates()))
                await self._rest(hurried)

    async def _find(self) -> dict[str, str]:
        """Address to replica group: those that name servers know, and those that the others know."""
        try:
            with trio.fail_after(2 * RESPONSE_TIMEOUT_S):
                cluster = await self._session.admin.cluster()
            self._groups = {group.name: group for group in (*cluster.missing, *cluster.groups)} or self._groups
            self._error = ""
        except (TrimqError, trio.TooSlowError) as error:
            self._error = str(error) or "the name servers do not answer"
        known = {address: group.name for group in self._groups.values() for address in group.addresses.values()}
        for replica in self._replicas.values():
            if replica.declared is not None and replica.group in self._groups:
                known |= {each.addr: replica.group for each in replica.declared.replicas.values() if each.addr}
        return known

    async def _follow(self, replica: SampledReplica) -> None:
        figures_at = float("-inf")
        async with trio.open_nursery() as nursery:
            while self._replicas.get(replica.address) is replica:
                before, hurried = replica.gist, self._hurried.next
                await self._poll(replica)
                now = trio.current_time()
                if replica.gist != before:
                    self._changed_at = now
                    self.news.notify()
                    self.hurry()  # what changed at one has changed at the others
                if now >= figures_at and replica.alive and not nursery.child_tasks:
                    figures_at = now + (FIGURES_S if replica.is_trimq else RATES_S)
                    nursery.start_soon(self._read_figures, replica)
                if replica.status is not None and self.looks() and self._electing(replica.group):
                    await trio.sleep(SOON_S)
                else:
                    await self._rest(hurried)

    async def _poll(self, replica: SampledReplica) -> None:
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                declared, status = await own_status(self._session, replica.address)
        except BrokerError as error:  # Apache's do not know the question
            replica.is_trimq = error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            replica.alive, replica.status, replica.trouble = True, None, error.remark if replica.is_trimq else ""
        except (TrimqError, trio.TooSlowError) as error:
            replica.alive, replica.status = False, None
            replica.trouble = str(error) or f"no answer within {RESPONSE_TIMEOUT_S:g} s"
            replica.timeline.missed(trio.current_time())
            replica.counted, replica.rates = None, (0.0, 0.0)
        else:
            replica.declared, replica.status, replica.alive, replica.trouble = declared, status, True, ""
            replica.timeline.reported(trio.current_time(), declared.answeredBy, status)
            replica.count(trio.current_time(), status.took, status.gave)

    async def _read_figures(self, replica: SampledReplica) -> None:
        try:
            with trio.fail_after(FIGURES_S):  # Apache's brokers take seconds for it
                request = Command(code=RequestCode.GET_BROKER_RUNTIME_INFO)
                response = await self._session.admin.invoke(replica.address, request)
            if response.code != ResponseCode.SUCCESS:
                return
            figures = KVTable.from_json(response.body).table
        except (TrimqError, trio.TooSlowError):
            return
        replica.figures = figures
        if not replica.is_trimq:
            came, went = _number(figures, "msgPutTotalTodayNow"), _number(figures, "msgGetTotalTodayNow")
            replica.count(trio.current_time(), came, went)

    def _rates(self) -> tuple[float, float]:
        rates = [replica.rates for replica in self._replicas.values()]
        return sum(came for came, _ in rates), sum(went for _, went in rates)

    def snapshot(self) -> dict[str, object]:
        """The cluster now. Ages are milliseconds."""
        now = trio.current_time()
        came, went = self._rates()
        return {
            "trouble": self._error,
            "in": came,
            "out": went,
            "traffic": [[_ms(now - at), round(i, 1), round(o, 1)] for at, i, o in self._traffic],
            "groups": [self._group(group, now) for _, group in sorted(self._groups.items())],
        }

    def _group(self, group: ClusterGroup, now: float) -> dict[str, object]:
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
            "ours": is_trimq,
            "hidden": is_trimq and not reported and any(each.alive for each in replicas),
            "strategy": newest.strategy if newest is not None else "",
            "term": newest.term if newest is not None else 0,
            "leader": leader.timeline.node if leader is not None else None,
            "leaderless": _ms(now - _led(timelines, now)) if is_trimq and leader is None else None,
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
    """Who leads in the newest term: a frozen leader's last word is that it leads."""
    terms = [(each.status.term, each) for each in replicas if each.status is not None]
    newest = max((term for term, _ in terms), default=0)
    return next((each for term, each in terms if each.leads and term == newest), None)


def _replica(replica: SampledReplica, end: int | None, now: float) -> dict[str, object]:
    """`end`: where the leader's log ends."""
    status, heard = replica.status, replica.timeline.heard
    return {
        "address": replica.address,
        "alive": replica.alive,
        "role": status.role if status is not None else "unknown" if replica.alive else "gone",
        "ready": status.ready if status is not None else not replica.is_trimq,
        "learner": status is not None and status.learner,
        "term": status.term if status is not None else None,
        "behind": max(0, end - status.lastPosition) if status is not None and end is not None else None,
        "detail": status.detail if status is not None else replica.trouble,
        "gone": None if replica.alive or heard < 0 else _ms(now - heard),
        "disk": _ratio(replica.figures.get("commitLogDiskRatio", "")) if replica.alive else None,
        "in": replica.rates[0],
        "out": replica.rates[1],
        "version": replica.figures.get("brokerVersionDesc", ""),
        "since": _number(replica.figures, "bootTimestamp"),
    }


def _others(timeline: Timeline, timelines: list[Timeline]) -> list[Timeline]:
    return [each for each in timelines if each is not timeline]


def _led(timelines: list[Timeline], now: float) -> float:
    """When somebody led last; else when the first replica was heard of."""
    led = [
        span.end for timeline in timelines for span in spans(timeline, (), now - PAST_S, now) if span.kind == "leads"
    ]
    return max(led, default=min((timeline.changes[0].at for timeline in timelines if timeline.changes), default=now))


def _election(pause: Pause, timelines: list[Timeline], now: float) -> dict[str, object]:
    """A change of leader with what came right before and after; milliseconds from when the last leader was heard."""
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


def _number(figures: dict[str, str], name: str) -> int:
    text = figures.get(name, "")
    return int(text) if text.isdigit() else 0


def _ratio(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None

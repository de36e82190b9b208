"""Clients without sequence numbers retry through any replica, and deliberately resend some messages.

Two violations are checked (docs/internals/protocol.md, section 5.3):

- *retry stored*: the attempts of one send must store only one copy.
- *resend dropped*: two acknowledged sends of one message must store two copies.

The manual lists the cases in which a broker cannot distinguish a retry from a resend. `_why_twice` and `_why_once`
accept exactly these. They use the events at the connections (`Observer`), never the deduplication's own state.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, ClassVar
from unittest.mock import patch

import trio

from broker.log.duplicates import Duplicates
from broker.replication.forwarding import Forwarder, ForwardReply
from broker.replication.receipts import Receipts
from tests.sim.features.base import Feature
from tests.sim.features.placements import Placements
from tests.sim.unnumbered import Attempt, ClientConnection
from tests.sim.world import SimNode, World
from trimq import Received
from trimq.remoting.server import Connection
from trimq.sim.deterministic import HOST
from trimq.sim.net import SimNetwork
from trimq.wire.codes import ResponseCode
from trimq.wire.command import decode
from trimq.wire.frame import FrameDecoder

__all__ = ["ACCEPTED", "Resends"]

ACCEPTED = ("retry stored twice: ", "resend dropped: ")
"""Prefixes of the states that count the documented exceptions."""

# The limits documented in docs/internals/protocol.md.
PATIENCE_S = 0.5
LOSS_S = 5.0
QUERY_S = 1.0
WINDOW_S = 30.0
CUT_OFF_S = 0.25
CLOCK_ERROR = 0.12
"""Simulated clocks run up to 10 % fast or slow, and count whole milliseconds."""

CLIENTS = 3
ATTEMPTS_MAX = 40
NEVER = math.inf


@dataclass(slots=True, eq=False)
class Seen:
    """One attempt as the brokers observed it. Times are in simulated seconds."""

    attempt: Attempt
    node: SimNode
    """The replica that the client is connected to."""
    forwarder: Forwarder | None = None
    """The replica's forwarder when it read the request. A restart replaces the forwarder."""
    read_at: float = NEVER
    checked_at: float = NEVER
    """When a leader first compared it with a stored message."""
    checked_term: int = 0
    decided: int = 0
    """The sequence number of its last comparison among all comparisons."""
    decided_at: float = NEVER
    """`NEVER` while it waits for receipts, and if its leader's term ends meanwhile."""
    reachable: Sequence[Forwarder | None] = ()
    """The replicas that the leader could query at its first comparison."""
    links_lost: frozenset[str] = frozenset()
    """The replicas whose links broke while the attempt was waiting for them."""
    forward: ForwardReply | None = None
    link_lost_at: float = NEVER
    leader_responded_at: float = NEVER
    responded_at: float = NEVER
    """When its replica passed the response to the client's connection, even if that was closed."""
    success: bool = False


@dataclass(slots=True)
class Copy:
    """A stored message and the attempt that stored it."""

    seen: Seen
    position: int
    term: int
    stored_at: float


@dataclass(slots=True)
class Observer:
    """Records what happens to this feature's attempts at the brokers' connections and leaders."""

    world: World
    group: str
    by_opaque: dict[tuple[str, int], Seen] = field(default_factory=dict)
    by_origin: dict[tuple[str, int, str], Seen] = field(default_factory=dict)
    closed_at: dict[str, float] = field(default_factory=dict)
    """When the broker saw each connection close, by client address."""
    broken_at: dict[str, float] = field(default_factory=dict)
    """When each connection was reset, or a response was written to it after it closed."""
    boots: list[tuple[float, str]] = field(default_factory=list)
    """The time and IP address of each machine boot."""
    _checks: int = 0
    _checking: Seen | None = None
    _addresses: set[str] = field(default_factory=set)  # membership only

    def add(self, seen: Seen) -> None:
        attempt = seen.attempt
        self._addresses.add(attempt.address)
        self.by_opaque[attempt.address, attempt.opaque] = seen
        self.by_origin.update({(attempt.address, attempt.born_ms, each): seen for each in attempt.ids})

    @contextmanager
    def watching(self) -> Iterator[None]:
        fetch = Receipts.fetch

        def observed_fetch(*given: Any) -> bool:
            if (waits := fetch(*given)) and self._checking is not None:
                self._checking.decided_at = NEVER
            return waits

        with (
            patch.object(Receipts, "fetch", observed_fetch),
            _before(Connection, "_serve", self._read),
            _before(Connection, "send", self._responded),
            _before(Connection, "close", lambda conn, _: self._ended(conn, self.closed_at)),
            _before(Connection, "abort", lambda conn, _: self._ended(conn, self.broken_at)),
            _before(ForwardReply, "send", self._leader_responded),
            _before(Forwarder, "link_changed", self._link_changed),
            _before(SimNetwork, "boot", lambda _, host: self.boots.append((trio.current_time(), host))),
            _before(Duplicates, "find_duplicate", self._checked),
        ):
            yield

    def _requests(self, address: str, frames: Sequence[bytes]) -> Iterator[tuple[Seen, int]]:
        for frame in frames:
            command = decode(frame)
            yield self.by_opaque[address, command.opaque], command.code

    def _alive(self, address: str, *, dying: bool = False) -> bool:
        """Return whether this is one of the feature's connections and the current process is running.

        With `dying`, a process in its last turn counts as running.
        """
        node = next((each for each in self.world.nodes if each.name == HOST.get()), None)
        return (
            address in self._addresses
            and node is not None
            and (node.up or dying)
            and not self.world.net.is_muted(node.ip)
        )

    def _read(self, conn: Connection, _service: object, frames: Sequence[bytes]) -> None:
        if self._alive(conn.peer):
            for seen, _ in self._requests(conn.peer, frames):
                seen.read_at, seen.forwarder = trio.current_time(), self._forwarder_of(seen.node)

    def _forwarder_of(self, node: SimNode) -> Forwarder | None:
        replicas = node.broker.replicas if node.broker is not None else ()
        return next((each.replicator.forwarder for each in replicas if each.config.broker_name == self.group), None)

    def _responded(self, conn: Connection, data: bytes) -> None:
        if self._alive(conn.peer, dying=True):
            if conn.closed:
                self._ended(conn, self.broken_at)
            for seen, code in self._requests(conn.peer, FrameDecoder().feed(data)):
                seen.responded_at, seen.success = trio.current_time(), code == ResponseCode.SUCCESS

    def _ended(self, conn: Connection, times: dict[str, float]) -> None:
        if self._alive(conn.peer):
            times.setdefault(conn.peer, trio.current_time())

    def _leader_responded(self, reply: ForwardReply, data: bytes) -> None:
        if reply.peer in self._addresses:
            for seen, _ in self._requests(reply.peer, FrameDecoder().feed(data)):
                seen.forward, seen.leader_responded_at = reply, trio.current_time()

    def _link_changed(self, forwarder: Forwarder, node_id: str, *, up: bool) -> None:
        for seen in self.by_opaque.values():
            if seen.checked_at != NEVER and min(seen.leader_responded_at, seen.responded_at) == NEVER:
                seen.links_lost |= {node_id}
            if seen.forward is not None and seen.forward._forwarder is forwarder and seen.node.name == node_id:
                seen.link_lost_at = min(seen.link_lost_at, trio.current_time())

    def _checked(
        self, duplicates: Duplicates, term: Any, head: Any, _elements: object, response: Any, *_rest: object
    ) -> None:
        seen = self.by_opaque.get((response.reply.peer, response.opaque)) if response is not None else None
        self._checking = seen
        if seen is not None:
            self._checks += 1
            seen.decided, seen.decided_at = self._checks, trio.current_time()
        if seen is not None and seen.checked_at == NEVER:
            seen.checked_at, seen.checked_term = trio.current_time(), term.term
            receipts: Receipts = duplicates._leader_term.owner.receipts
            forwarder = receipts._links
            assert isinstance(forwarder, Forwarder)
            nodes = [each for each in self.world.nodes if each.name == HOST.get() or forwarder.reachable(each.name)]
            seen.reachable = [self._forwarder_of(each) for each in nodes]


def _before(owner: type, name: str, observe: Any) -> AbstractContextManager[object]:
    """Within the block, call `observe` with the same arguments before each call of the method."""
    original = getattr(owner, name)

    def observed(*given: Any, **named: Any) -> Any:
        observe(*given, **named)
        return original(*given, **named)

    return patch.object(owner, name, observed)


class Resends(Feature):
    name: ClassVar[str] = "resends"
    states: ClassVar[tuple[str, ...]] = (
        "retry stored once",
        "retry of a forwarded send stored once",
        "retry at the next leader stored once",
        "resend stored",
        "killed within a turn",
    )
    pause_s: ClassVar[float] = 0.5

    def __init__(self, world: World, stack: AsyncExitStack) -> None:
        super().__init__(world, stack)
        self.group = world.groups[0]
        self.observer = Observer(world, self.group)
        self.placements = Placements(world)
        self.sends: dict[str, list[list[Seen]]] = defaultdict(list)
        """The sends of each message id, each as a list of attempts."""
        self.stored: list[Received] = []

    async def open(self) -> None:
        self.mq = await self.client()
        await self.create(self.mq)
        self.stack.enter_context(self.observer.watching())
        self.stack.enter_context(self.placements.watching())

    async def run(self, readers: trio.Nursery) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(_Producer(self, number, readers).run)

    async def finish(self) -> None:
        await trio.sleep(QUERY_S + 1)  # wait for attempts that a fault delayed
        self.stored = [each for each in await self.read(self.mq) if each.queue.group == self.group]

    def validate(self) -> list[str]:
        copies: dict[str, list[Copy]] = defaultdict(list)
        for message in self.stored:
            seen = self.observer.by_origin.get((message.born_host, message.born_ms, message.id))
            if seen is not None:
                term = self.placements.term_at(self.group, message.position)
                copies[message.id].append(Copy(seen, message.position, term, self.placements.time_of(message)))
        found: list[str] = []
        for id, sends in self.sends.items():
            stored = sorted(copies[id], key=lambda copy: copy.position)
            for attempts in sends:
                found += self._check_retries(id, attempts, stored)
            found += self._check_resends(id, sends, stored)
        return found[:5]

    def _check_retries(self, id: str, attempts: Sequence[Seen], stored: Sequence[Copy]) -> Iterator[str]:
        own = [copy for copy in stored if copy.seen in attempts]
        for first, second in pairwise(own):
            why = self._why_twice(first, second, attempts)
            if why:
                self.reached(f"retry stored twice: {why}")
            else:
                yield f"retry stored: {id} is at {first.position} and {second.position}: {_describe(attempts)}"
        last = attempts[-1]
        if len(own) == 1 and own[0].seen is not last and last.attempt.positions:
            self.reached("retry stored once")
            self.reached("retry of a forwarded send stored once", own[0].seen.forward is not None)
            self.reached("retry at the next leader stored once", own[0].term < last.checked_term)

    def _check_resends(self, id: str, sends: Sequence[Sequence[Seen]], stored: Sequence[Copy]) -> Iterator[str]:
        by_position = {copy.position: copy for copy in stored}
        acknowledged: dict[int, Sequence[Seen]] = {}
        for number, attempts in enumerate(sends):
            last = attempts[-1].attempt
            if not last.positions:
                continue
            position = last.positions[last.ids.index(id)]
            if position not in by_position:
                yield f"lost: {id} was acknowledged at {position}, where it is not"
            elif position not in acknowledged:
                self.reached("resend stored", number > 0)
            elif why := self._why_once(by_position[position], acknowledged[position], attempts):
                self.reached(f"resend dropped: {why}")
            else:
                both = [*acknowledged[position], *attempts]
                yield f"resend dropped: two sends of {id} were acknowledged at {position}: {_describe(both)}"
            acknowledged[position] = attempts

    def _why_twice(self, first: Copy, second: Copy, attempts: Sequence[Seen]) -> str:
        """Return the documented reason why `second` was not recognised as a retry, or "" if there is none."""
        retry = second.seen
        at = min(retry.checked_at, second.stored_at)
        if at - first.stored_at >= WINDOW_S * (1 - CLOCK_ERROR):
            return "the id had expired"
        if any(first.stored_at <= step <= second.stored_at for step in self.world.clock_steps):
            return "a clock was set"
        # Each recognised retry replaces the original sender, under the leader that recognised it.
        senders = [first.seen] + [
            each
            for each in attempts
            if each.checked_term == second.term
            and first.stored_at <= each.decided_at < NEVER
            and each.decided < retry.decided
        ]
        sender = max(senders, key=lambda each: each.attempt.sent_at)
        since = first.stored_at if sender is first.seen else sender.decided_at
        if retry.attempt.sent_at < sender.attempt.sent_at:
            return self._why_not_overtaken(sender, second, at)
        return self._why_not_retried(sender, since, sender is first.seen and first.term != second.term, second, at)

    def _why_not_overtaken(self, sender: Seen, second: Copy, at: float) -> str:
        late = second.seen
        if sender.attempt.sent_at - late.attempt.sent_at > PATIENCE_S + 0.001:
            return ""
        if self.observer.closed_at.get(late.attempt.address, NEVER) >= at:
            return "within 500 ms, on a connection that looked alive"
        return "its replica could not be queried" if _unqueried(late, second, at) else ""

    def _why_not_retried(self, sender: Seen, since: float, failover: bool, second: Copy, at: float) -> str:
        address, between_s = sender.attempt.address, second.seen.attempt.sent_at - sender.attempt.sent_at
        forwarded = sender.forward is not None
        leader_responded_at = sender.leader_responded_at if forwarded else sender.responded_at
        if failover:
            if leader_responded_at > at:
                return ""
            if not forwarded:
                return "" if self._cut_off_after(sender, second) else "the former leader had responded"
        if forwarded and leader_responded_at <= second.stored_at and _unqueried(sender, second, at):
            recent = at - leader_responded_at < LOSS_S * (1 - CLOCK_ERROR)
            if failover or sender.link_lost_at >= at or not recent:
                return "its replica could not be queried"
        closed_at = self.observer.closed_at.get(address, NEVER)
        if sender.responded_at > second.stored_at:
            early = between_s <= PATIENCE_S + 0.001
            unseen = closed_at >= at or _unqueried(sender, second, at) or address == second.seen.attempt.address
            return "within 500 ms, on a connection that looked alive" if early and unseen else ""
        if not sender.success or (forwarded and closed_at <= min(at, sender.responded_at)):
            return ""
        if self.observer.broken_at.get(address, NEVER) < at:
            age_s = max(at - leader_responded_at, at - since if at - since > LOSS_S else 0, between_s * failover)
            return "more than 5 s after a lost response" if age_s > LOSS_S * (1 - CLOCK_ERROR) else ""
        waited_s = (sender.responded_at - (sender.read_at if forwarded else since)) * (1 - CLOCK_ERROR)
        crossed = PATIENCE_S + 0.001 < between_s < waited_s - 0.003
        return "" if crossed else "the response was written, and the connection looked alive"

    def _cut_off_after(self, sender: Seen, second: Copy) -> bool:
        """Return whether the leader lost power right after responding and its direct successor noticed the silence."""
        world, responded_at = self.world, sender.responded_at
        lineage = world.lineage(self.group)
        leaders = {term: node for (of, term), node in world.oracle.leaders.items() if of == lineage}
        lost_power = any(
            power and node == sender.node.name and 0 <= at - responded_at < CUT_OFF_S / 2
            for at, node, power in world.deaths
        )
        silent_until = responded_at + CUT_OFF_S + 3 * world.plan.beat_ms / 1000
        came_back = any(responded_at <= at <= silent_until and ip == sender.node.ip for at, ip in self.observer.boots)
        successor = next(node for node in world.nodes if node.name == leaders[second.term])
        watched = successor.name != sender.node.name and not any(
            sender.attempt.sent_at <= at <= second.stored_at and ip == successor.ip for at, ip in self.observer.boots
        )
        direct = leaders[max(term for term in leaders if term < second.term)] == sender.node.name
        true_clock = world.plan.rates[successor.number] == 1 and not world.plan.drift[successor.number]
        return lost_power and not came_back and watched and direct and true_clock

    def _why_once(self, copy: Copy, earlier: Sequence[Seen], later: Sequence[Seen]) -> str:
        """Return the documented reason why the later send was treated as a retry, or "" if there is none."""
        acknowledged = earlier[-1]
        dropped = min(later, key=lambda each: each.checked_at)
        at = later[-1].responded_at
        if later[-1].checked_term != (copy.term if acknowledged is copy.seen else acknowledged.checked_term):
            return "" if self._long_known(copy, earlier) else "its leader was gone"
        broken_at = min(self.observer.broken_at.get(acknowledged.attempt.address, NEVER), acknowledged.link_lost_at)
        responded_at = min(acknowledged.leader_responded_at, acknowledged.responded_at)
        if broken_at <= at and dropped.checked_at - responded_at <= LOSS_S / (1 - CLOCK_ERROR):
            return "its connection broke"
        if any(copy.stored_at <= step <= at for step in self.world.clock_steps):
            return "a clock was set"
        waited_s = acknowledged.responded_at - acknowledged.read_at
        between_s = dropped.attempt.sent_at - acknowledged.attempt.sent_at
        fast = max(*self.world.plan.rates, *(1 + drift for drift in self.world.plan.drift))
        return "a clock ran fast" if PATIENCE_S - 0.001 <= between_s < waited_s * fast else ""

    def _long_known(self, copy: Copy, attempts: Sequence[Seen]) -> bool:
        """Return whether, after an uneventful send, the old leader went on committing entries for a while.

        Each of those entries records that the send was committed.
        """
        seen = attempts[0]
        if len(attempts) > 1 or seen is not copy.seen or seen.attempt.address in self.observer.broken_at:
            return False
        later = [
            at
            for (term, position), at in self.placements.times(self.group).items()
            if term == copy.term and at > seen.responded_at + 4 * CUT_OFF_S and self._is_committed(term, position)
        ]
        return len(set(later)) > 2

    def _is_committed(self, term: int, position: int) -> bool:
        committed = self.world.oracle.committed[self.world.lineage(self.group)]
        return position < committed[-1].end and self.placements.term_at(self.group, position) == term


def _unqueried(seen: Seen, second: Copy, at: float) -> bool:
    """Return whether the attempt's replica had restarted, had no link to the leader, or responded too late."""
    unreachable = seen.forwarder not in second.seen.reachable
    timed_out = second.stored_at - at >= QUERY_S * (1 - CLOCK_ERROR)
    return unreachable or timed_out or seen.node.name in second.seen.links_lost


def _describe(attempts: Sequence[Seen]) -> str:
    return "; ".join(
        f"sent {each.attempt.sent_at:.4f} from {each.attempt.address} to {each.node.name}, read {each.read_at:.4f}, "
        f"checked {each.checked_at:.4f} in term {each.checked_term}, relayed {each.leader_responded_at:.4f}, "
        f"responded {each.responded_at:.4f} {'ok' if each.success else 'error'}"
        for each in attempts
    )


class _Producer:
    """One application. Like the Java client, it keeps a connection to each replica and retries the same message."""

    def __init__(self, feature: Resends, number: int, readers: trio.Nursery) -> None:
        self._feature = feature
        self._world = feature.world
        self._number = number
        self._readers = readers
        self._rng = feature.rng(f"producer/{number}")
        self._timeout_s = self._rng.choice((0.7, 3.0))
        self._connections: dict[str, ClientConnection] = {}
        self._count = 0

    async def run(self) -> None:
        rng = self._rng
        async with trio.open_nursery() as messages:
            while await self._feature.pause(rng):
                node = self._choose(rng)
                for _ in range(rng.choice((1, 3, 8))):
                    ids = [self._new_id() for _ in range(rng.choice((1, 1, 1, 3)))]
                    messages.start_soon(self._send_message, ids, node, random.Random(rng.getrandbits(64)))
                    await trio.sleep(rng.random() * 0.002)

    def _new_id(self) -> str:
        self._count += 1
        return f"{self._number:016X}{self._count:016X}"

    def _choose(self, rng: random.Random) -> SimNode:
        leader = self._world.leader(self._feature.group)
        return leader if leader is not None and rng.random() < 0.4 else rng.choice(self._world.nodes)

    async def _send_message(self, ids: Sequence[str], node: SimNode, rng: random.Random) -> None:
        """Retry until the message is acknowledged, then sometimes resend it deliberately."""
        for _ in range(rng.choice((1, 1, 2, 3))):
            attempts: list[Seen] = []
            while not (attempts and attempts[-1].attempt.positions):
                if len(attempts) == ATTEMPTS_MAX:
                    return
                seen = await self._attempt(ids, node, rng)
                if seen is not None:
                    if not attempts:
                        for each in ids:
                            self._feature.sends[each].append(attempts)
                    attempts.append(seen)
                if seen is None or not seen.attempt.positions:
                    await trio.sleep(rng.choice((0.001, 0.02, 0.3)))
                    node = self._choose(rng)
            await trio.sleep(rng.choice((0.001, 0.1, 1.5)))
            node = rng.choice((node, self._choose(rng)))

    async def _attempt(self, ids: Sequence[str], node: SimNode, rng: random.Random) -> Seen | None:
        """Make one attempt. Return None if no connection could be opened."""
        connection = self._connections.get(node.name)
        if connection is None or connection.closed:
            connection = None
            with trio.move_on_after(1.0):
                try:
                    address = f"{node.ip}:{node.config(self._feature.group).listen_port}"
                    connection = await ClientConnection.open(self._world.clients(), address, self._readers)
                except OSError:
                    return None
            if connection is None:
                return None
            self._connections[node.name] = connection
        seen = Seen(connection.prepare(ids), node)
        self._feature.observer.add(seen)
        await connection.write(seen.attempt, self._feature.topic)
        hangs_up = rng.random() < 0.08
        with trio.move_on_after(rng.choice((0.0, 0.002, 0.01)) if hangs_up else self._timeout_s):
            await seen.attempt.done.wait()
        if not seen.attempt.done.is_set():
            seen.attempt.abandon()
            if hangs_up or rng.random() < 0.5:
                await connection.close()
        return seen

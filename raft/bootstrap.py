"""Establishes store identity, membership and vote before consensus starts, and helps empty peers join.

`Bootstrap` keeps a replica without a core until these cases are resolved:

- A fresh store generates its uuid. An existing store must belong to this cluster and group (`WrongStore`).
- *Unformed*: the log is empty. `Formation` decides which replica writes entry 1, and all others adopt it. A store that
  had a core before and now has an empty log has lost the entries that it acknowledged, so it joins as *suspect*.
- *Lost hard state*: there is a log, but the replica's votes are unknown. The hard state is rebuilt once every other
  voter has reported its term since this start. Any candidate is one of these voters, and made its term durable before
  it requested votes, so this replica cannot have voted in a term above the highest one reported. That argument misses a
  candidate whose promotion to voter is not known here yet. Therefore the replica is also *suspect* until it has caught
  up with a leader that was elected without it. Any two majorities intersect, so one of that leader's voters is aware of
  that candidate.

`MembershipSender` is the formed member's side. It sends the first entry and the current membership to peers that lack
them:

    [FORM, 1, membership]         body: entry 1    to an empty store that the membership lists, to start its log
    [FORM, 2, index, membership]                   to a replica whose latest membership entry is older

The second message keeps a replica that was offline from being locked out. It may not recognise the address or store of
any current member, including the leader from which it would learn them. The message determines only which peers to
connect to; the log alone determines the quorum. It also informs a removed replica, which then stops campaigning.

Only committed memberships are sent. The membership in entry 1 counts as committed once it is written.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import trio

from raft.codec import DRIVER_CODES, CodecError, take_int
from raft.core.types import EntryLike, Membership, NodeId
from raft.formation import Formation
from raft.hard_state import SPENT_VOTE, HardStateFile, StateCondition, StoredState
from raft.introduction import Introduction
from raft.peers import PeerDirectory, RaftSettings
from raft.storage import LogStorage, StorageDamaged

__all__ = ["BEGIN", "FORM", "KNOW", "Bootstrap", "MembershipSender", "WrongStore"]


log = logging.getLogger(__name__)

FORMING_TERM: Final = 1
WAITING_FIRST_S: Final = 1.0
WAITING_LOG_S: Final = 10.0

FORM: Final = DRIVER_CODES
BEGIN: Final = 1
KNOW: Final = 2


class WrongStore(Exception):
    """The store at this path belongs to another cluster or group. An operator must intervene."""


class Bootstrap:
    """Establishes store identity, membership and vote before the core starts. Only the group's loop awaits it."""

    def __init__(
        self,
        settings: RaftSettings,
        storage: LogStorage,
        hard: HardStateFile,
        members: PeerDirectory,
        rng: random.Random,
        incarnation: int,
    ) -> None:
        self._settings = settings
        self._storage = storage
        self._hard = hard
        self._members = members
        self._rng = rng
        self._formation: Formation | None = None
        self._offered: deque[tuple[NodeId, Sequence[EntryLike], Membership]] = deque()
        self._refused = ""
        self._next_waiting_log = 0.0
        self._incarnation = incarnation
        self.first_starts = 0
        """The store's start count when this process opened it, including that start."""

    async def identify(self) -> None:
        """Initialise or validate the store's identity. Raises WrongStore or OSError."""
        settings, state = self._settings, self._hard.state
        if self._hard.result is StateCondition.FRESH:
            uuid = f"{self._rng.getrandbits(128):032x}"
            await self._hard.save(StoredState(store_uuid=uuid, cluster=settings.cluster, group=settings.group))
        elif self._hard.result is StateCondition.FOUND:
            for field, local, remote in (
                ("cluster", settings.cluster, state.cluster),
                ("group", settings.group, state.group),
            ):
                if local != remote:
                    raise WrongStore(
                        f"this store belongs to {field} {remote!r}, but the configuration specifies {local!r}"
                    )
            if self._storage.formed:  # persist the start count before any hello reports it
                await self._hard.save(replace(state, starts=state.starts + 1))
        self.first_starts = self._hard.state.starts
        if not self._storage.formed:
            self._formation = Formation(self.introduction(), settings.peers)

    def introduction(self) -> Introduction:
        """Return the identity that this replica sends to its peers."""
        state, settings = self._hard.state, self._settings
        uuid = state.store_uuid
        # recover the uuid from the membership in this replica's own log
        if self._hard.result is StateCondition.DAMAGED:
            own = self._members.own
            uuid = own.uuid if own is not None else ""
        return Introduction(
            settings.node_id,
            uuid,
            settings.client_address,
            self._storage.lineage,
            max(state.term, self._storage.last.term),  # the hard state may be lost
            members=self._members.index,
            starts=state.starts,
            incarnation=self._incarnation,
            recovered=self._members.recovered,
        )

    @property
    def waiting_for(self) -> str:
        """The condition that the core is waiting for, or "" if there is none."""
        if self._formation is not None:
            return "all peers (the group is not formed yet)"
        if self._hard.result is StateCondition.DAMAGED:
            return "all voters (the hard state is lost, and the replica must not vote twice in a term)"
        return ""

    # events from peers

    def hello(self, peer: Introduction) -> None:
        """Record a member's hello."""
        if self._formation is not None:
            self._formation.hello(peer)

    def lost(self, node: NodeId) -> None:
        """Record that the link to a member is down."""
        if self._formation is not None:
            self._formation.lost(node)

    def offered(self, sender: NodeId, fields: Sequence[Any], body: memoryview) -> None:
        """Queue a formed member's offer of entry 1 and the current membership. Raises CodecError."""
        if len(fields) != 3 or take_int(fields[1], 1) != BEGIN or not isinstance(fields[2], bytes):
            raise CodecError("malformed offer of entry 1")
        entries = self._storage.parse(body)
        if len(entries) != 1 or entries[0].index != 1:
            raise CodecError("an offer of entry 1 contains other entries")
        if self._formation is not None:
            self._offered.append((sender, entries, self._storage.unpack_membership(fields[2])))

    # steps

    async def step(self, *, ticked: bool) -> bool:
        """Make as much progress as possible, and return True if the core can start. Raises OSError."""
        if self._formation is not None:
            return await self._form(self._formation, ticked)
        if self._hard.result is StateCondition.DAMAGED:
            return await self._rebuild_hard_state(ticked)
        return True

    async def _form(self, formation: Formation, ticked: bool) -> bool:
        while self._offered:
            sender, entries, newest = self._offered.popleft()
            joins = self._settings.joins
            refusal = None if joins else formation.refusal(newest)
            if refusal is None:
                founder = joins or formation.refusal(self._storage.maker.read_membership(entries[0])) is None
                await self._become_formed(newest, entries, founder=founder)
                return True
            self._log_refusal(f"the group that {sender} belongs to does not list this store: {refusal}")
        own = formation.membership() if self._settings.founds() else None
        if own is not None:
            await self._become_formed(own, None, founder=True)
            return True
        if ticked:
            self._log_waiting(formation.missing)
        return False

    async def _become_formed(self, membership: Membership, first: Sequence[EntryLike] | None, *, founder: bool) -> None:
        # Save the hard state first. A formed log must never be paired with a hard state that could vote in term 1
        # again, or that trusts a log which this store has lost. A replica that joins later is suspect until it has all
        # committed entries, because the start of the log lists it either as a voter or not at all.
        state = self._hard.state
        await self._hard.save(
            replace(
                state,
                term=max(state.term, FORMING_TERM, membership.recovered),
                vote=state.vote or SPENT_VOTE,
                suspect=state.suspect or state.starts > 0 or not founder,
                starts=state.starts + 1,
            )
        )
        self.first_starts = self._hard.state.starts
        lineage = 0 if first is not None else self._rng.getrandbits(63) | 1
        await self._storage.form(lineage, membership, first)
        self._formation = None
        log.info(
            "group formed" if first is None else "joined the group",
            extra={
                "group": self._settings.group,
                "node": self._settings.node_id,
                "lineage": f"{self._storage.lineage:08x}",
                "voters": ",".join(membership.voter_ids),
            },
        )

    async def _rebuild_hard_state(self, ticked: bool) -> bool:
        declared = self._members.introductions
        missing = [node for node in self._members.other_voters if node not in declared]
        if missing:
            if ticked:
                self._log_waiting(missing)
            return False
        own = self._members.own
        term = 1 + max([self._storage.last.term, *(peer.term for peer in declared.values())])
        await self._hard.save(
            StoredState(
                term=term,
                vote=SPENT_VOTE,
                starts=term << 24,  # exceeds all earlier incarnations, because each rebuild raises the term
                suspect=True,
                store_uuid=own.uuid if own is not None else "",
                cluster=self._settings.cluster,
                group=self._settings.group,
            )
        )
        log.warning("hard state rebuilt from the peers' terms", extra={"group": self._settings.group, "term": term})
        return True

    def _log_waiting(self, missing: Sequence[NodeId]) -> None:
        now = trio.current_time()
        if now >= self._next_waiting_log and missing:
            if self._next_waiting_log:
                log.info("waiting for peers", extra={"group": self._settings.group, "missing": ",".join(missing)})
            self._next_waiting_log = now + (WAITING_LOG_S if self._next_waiting_log else WAITING_FIRST_S)

    def _log_refusal(self, what: str) -> None:
        if what == self._refused:
            return
        self._refused = what
        log.error(what, extra={"group": self._settings.group, "node": self._settings.node_id})


class MembershipSender:
    """Sends entry 1 and the membership to peers that lack them. Only the group's loop calls `send_pending`."""

    def __init__(
        self, settings: RaftSettings, storage: LogStorage, members: PeerDirectory, commit: Callable[[], int]
    ) -> None:
        self._group = settings.group
        self._open = settings.joins
        """Whether an admitted peer may start its log before it is listed as a member (master-slave)."""
        self._storage = storage
        self._members = members
        self._commit = commit
        self._newest: tuple[int, Membership] | None = None
        self._pending: deque[NodeId] = deque()
        self._reported: dict[NodeId, int] = {}
        """Index of the last membership sent to each member in its current session."""
        self._named: set[tuple[NodeId, str]] = set()
        self._waiting = False

    def use(self, index: int, membership: Membership) -> None:
        """Record the effective membership."""
        self._newest = (index, membership)
        self._waiting = True

    def hello(self, node: NodeId) -> None:
        """Record that a peer has sent a hello."""
        self._reported.pop(node, None)
        self._pending.append(node)

    def joinable(self) -> list[NodeId]:
        """Return the members with an empty store that need an installation, because entry 1 was deleted here."""
        if self._storage.first_index <= 1:
            return []
        return [node for node in sorted(self._members.introductions) if self._is_empty_member(node)]

    async def send_pending(self) -> None:
        """Send entry 1 or the membership to each peer that lacks it."""
        if self._newest is None or not self._storage.formed:
            return
        index, membership = self._newest
        if index > 1 and index > self._commit() and not self._open:
            return
        if self._waiting:
            self._waiting = False
            self._pending.extend(sorted(self._members.introductions))
        while self._pending:
            await self._send_to(self._pending.popleft(), index, membership)

    async def _send_to(self, node: NodeId, index: int, membership: Membership) -> None:
        peer, link = self._members.introductions.get(node), self._members.link(node)
        if peer is None or link is None or self._reported.get(node) == index:
            return
        payload = self._storage.pack_membership(membership)
        if peer.formed:
            if peer.members < index and link.send_data(self._group, [FORM, KNOW, index, payload], ()):
                self._reported[node] = index
        elif self._open or self._is_empty_member(node):
            if self._storage.first_index > 1:
                return  # the leader will offer it an installation
            try:
                entries = self._storage.cached(1, 1) or await self._storage.read(1, 1)
            except (OSError, StorageDamaged):
                return
            if entries and link.send_data(self._group, [FORM, BEGIN, payload], [entries[0].data]):
                self._reported[node] = index
        elif (node, peer.store_uuid) not in self._named:
            self._named.add((node, peer.store_uuid))
            log.warning(
                "an empty replica is waiting to be added to the group (trimq broker add-replica)",
                extra={"group": self._group, "peer": node, "store": peer.store_uuid[:8]},
            )

    def _is_empty_member(self, node: NodeId) -> bool:
        peer, listed = self._members.introductions.get(node), self._members.member(node)
        return peer is not None and not peer.formed and listed is not None and listed.uuid == peer.store_uuid

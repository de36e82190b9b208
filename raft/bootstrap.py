"""Bootstrap: checks before consensus starts (store identity, membership, persisted vote), and help for empty replicas.

`Birth` keeps a replica without a core until these are settled:

- A fresh store draws its uuid; a known one must be this cluster's and group's (`WrongStore`).
- *Unformed*: the log is empty. `Formation` decides who writes entry 1; all others adopt it. A store that had a core
  before and comes with an empty log has lost what it acknowledged: it joins as *suspect*.
- *Amnesiac*: there is a log, but the hard state is lost, so nobody knows what was voted. It is rebuilt when every other
  voter has told its term since this start: a candidate is one of them, and had made its term durable before it asked
  for a vote. Above the highest of these terms no vote of this replica exists. That misses a candidate whose promotion
  nobody here knows of yet; therefore the replica is *suspect*, too, until a leader that was elected without it has made
  its log good. Of such a leader's voters one knows that candidate, since any two majorities meet.

`Welcome` is a formed member's side: it sends the beginning of the log, and today's membership, to peers that lack them.

    [FORM, 1, membership]         body: entry 1    to an empty store that the membership lists: it may begin its log
    [FORM, 2, index, membership]                   to a replica whose newest membership entry is older

The second one keeps a replica that was away from being shut out: it may know none of today's members by address or
store, and the leader, from which it would learn them, could be one of them. The message only says with whom to talk;
who counts is said by the log alone. It also tells a replica that it was removed, which then does not campaign any more.

Only committed memberships are told, and entry 1's, which is committed by being written.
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

__all__ = ["BEGIN", "FORM", "KNOW", "Birth", "Welcome", "WrongStore"]


log = logging.getLogger(__name__)

FORMING_TERM: Final = 1
WAITING_FIRST_S: Final = 1.0
WAITING_LOG_S: Final = 10.0

FORM: Final = DRIVER_CODES
BEGIN: Final = 1
KNOW: Final = 2


class WrongStore(Exception):
    """The store under this path belongs to another cluster or group: the operator acts."""


class Birth:
    """Settles store identity, membership and vote before the core starts. Only the group's loop awaits its methods."""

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
        """How often the store was started when this process opened it, this time included."""

    async def identify(self) -> None:
        """Whose store is this? Raises WrongStore, OSError."""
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
                    raise WrongStore(f"this store belongs to {field} {remote!r}, the configuration says {local!r}")
            if self._storage.formed:  # counted before anybody hears of it
                await self._hard.save(replace(state, starts=state.starts + 1))
        self.first_starts = self._hard.state.starts
        if not self._storage.formed:
            self._formation = Formation(self.introduction(), settings.peers)

    def introduction(self) -> Introduction:
        """What this replica says of itself."""
        state, settings = self._hard.state, self._settings
        uuid = state.store_uuid
        if self._hard.result is StateCondition.DAMAGED:  # the log is this replica's own, and says which store it was
            own = self._members.own
            uuid = own.uuid if own is not None else ""
        return Introduction(
            settings.node_id,
            uuid,
            settings.client_address,
            self._storage.lineage,
            state.term,
            members=self._members.index,
            starts=state.starts,
            incarnation=self._incarnation,
        )

    @property
    def waiting_for(self) -> str:
        """What keeps this replica from having a core; "" nothing."""
        if self._formation is not None:
            return "all peers (the group is not formed yet)"
        if self._hard.result is StateCondition.DAMAGED:
            return "all voters (the hard state is lost: votes given before must not be repeated)"
        return ""

    # what peers say

    def hello(self, peer: Introduction) -> None:
        """A member introduced itself."""
        if self._formation is not None:
            self._formation.hello(peer)

    def lost(self, node: NodeId) -> None:
        """The link to a member is down."""
        if self._formation is not None:
            self._formation.lost(node)

    def offered(self, sender: NodeId, fields: Sequence[Any], body: memoryview) -> None:
        """A formed member hands over entry 1, and the present membership. Raises CodecError."""
        if len(fields) != 3 or take_int(fields[1], 1) != BEGIN or not isinstance(fields[2], bytes):
            raise CodecError("an offer of entry 1 is malformed")
        entries = self._storage.parse(body)
        if len(entries) != 1 or entries[0].index != 1:
            raise CodecError("an offer of entry 1 holds something else")
        if self._formation is not None:
            self._offered.append((sender, entries, self._storage.unpack_membership(fields[2])))

    # steps

    async def step(self, *, ticked: bool) -> bool:
        """Go on as far as possible. True: nothing keeps this replica from having a core any more. Raises OSError."""
        if self._formation is not None:
            return await self._form(self._formation, ticked)
        if self._hard.result is StateCondition.DAMAGED:
            return await self._remember(ticked)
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
            self._complain(f"the group that {sender} belongs to does not list this store: {refusal}")
        own = formation.membership() if self._settings.founds() else None
        if own is not None:
            await self._become_formed(own, None, founder=True)
            return True
        if ticked:
            self._log_waiting(formation.missing)
        return False

    async def _become_formed(self, membership: Membership, first: Sequence[EntryLike] | None, *, founder: bool) -> None:
        # The hard state first: a formed log must not meet one that could vote in term 1 again, or that trusts a log
        # which this store has lost. Whoever joins later is suspect until it holds what is committed: by the log that it
        # begins with it would be a voter, or nobody.
        state = self._hard.state
        await self._hard.save(
            replace(
                state,
                term=max(state.term, FORMING_TERM),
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

    async def _remember(self, ticked: bool) -> bool:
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
                starts=term << 24,  # above any earlier life's: each such rebuilding raises the term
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

    def _complain(self, what: str) -> None:
        if what == self._refused:
            return
        self._refused = what
        log.error(what, extra={"group": self._settings.group, "node": self._settings.node_id})


class Welcome:
    """One per replica. Only the group's loop calls `hand_out`."""

    def __init__(
        self, settings: RaftSettings, storage: LogStorage, members: PeerDirectory, commit: Callable[[], int]
    ) -> None:
        self._group = settings.group
        self._open = settings.joins
        """Master-slave: whoever was let in may begin its log before it is listed."""
        self._storage = storage
        self._members = members
        self._commit = commit
        self._newest: tuple[int, Membership] | None = None
        self._to_see: deque[NodeId] = deque()
        self._reported: dict[NodeId, int] = {}
        """Index of the membership that a member was told last, in its present session."""
        self._named: set[tuple[NodeId, str]] = set()
        self._waiting = False

    def use(self, index: int, membership: Membership) -> None:
        """This membership is in force."""
        self._newest = (index, membership)
        self._waiting = True

    def hello(self, node: NodeId) -> None:
        """A peer introduced itself."""
        self._reported.pop(node, None)
        self._to_see.append(node)

    def joinable(self) -> list[NodeId]:
        """Members with an empty store that cannot begin with entry 1, because it is gone here: they need files."""
        if self._storage.first_index <= 1:
            return []
        return [node for node in sorted(self._members.introductions) if self._is_empty_member(node)]

    async def hand_out(self) -> None:
        """Send each peer what it lacks."""
        if self._newest is None or not self._storage.formed:
            return
        index, membership = self._newest
        if index > 1 and index > self._commit() and not self._open:
            return
        if self._waiting:
            self._waiting = False
            self._to_see.extend(sorted(self._members.introductions))
        while self._to_see:
            await self._see(self._to_see.popleft(), index, membership)

    async def _see(self, node: NodeId, index: int, membership: Membership) -> None:
        peer, link = self._members.introductions.get(node), self._members.link(node)
        if peer is None or link is None or self._reported.get(node) == index:
            return
        payload = self._storage.pack_membership(membership)
        if peer.formed:
            if peer.members < index and link.send_data(self._group, [FORM, KNOW, index, payload], ()):
                self._reported[node] = index
        elif self._open or self._is_empty_member(node):
            if self._storage.first_index > 1:
                return  # the leader offers it an installation
            try:
                entries = self._storage.cached(1, 1) or await self._storage.read(1, 1)
            except (OSError, StorageDamaged):
                return
            if entries and link.send_data(self._group, [FORM, BEGIN, payload], [entries[0].data]):
                self._reported[node] = index
        elif (node, peer.store_uuid) not in self._named:
            self._named.add((node, peer.store_uuid))
            log.warning(
                "an empty replica waits to be added to the group (trimq broker add-replica)",
                extra={"group": self._group, "peer": node, "store": peer.store_uuid[:8]},
            )

    def _is_empty_member(self, node: NodeId) -> bool:
        peer, listed = self._members.introductions.get(node), self._members.member(node)
        return peer is not None and not peer.formed and listed is not None and listed.uuid == peer.store_uuid

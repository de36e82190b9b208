"""Checks the invariants S1 to S22 (docs/internals/simulation.md) on the real replicas, across all nodes and restarts.

The Raft core is replaced by a subclass that passes every turn's output to the oracle: messages, writes, commits and
role changes. The oracle does not trust a replica's claim that data is durable. It inspects what the simulated disk
would hold after a power loss.

- S1 to S12, S17, S19 and S22 are checked on every turn.
- S14, S15 and S20 are checked twice per simulated second (`look_round`) and on every message read (`served`).
- S4, S7 and S21 are checked again at the end, over whole logs, states and queues (`run.py`).
- S13 belongs to the history checker.
- S16 and S18 have unit tests in tests/store and tests/raft. Here, a wiped or mixed-up store would violate S4.

The oracle also counts the states that a campaign must reach. A count of 0 means that the simulation has lost coverage.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import raft.group
from raft.core import AppendReply, EntryId, Health, RaftCore, Ready, Role, VoteReply, VoteRequest
from raft.core.types import KIND_MEMBERSHIP

if TYPE_CHECKING:
    from broker.replica import Replica
    from trimq.sim.cluster import SimDisk

__all__ = ["Oracle", "SafetyViolation", "observed"]

_VOTING = (Health.OK, Health.FULL)


class SafetyViolation(AssertionError):
    """A safety invariant was violated."""


class _Life:
    """The oracle's state for one Raft core, which is one incarnation of one replica."""

    def __init__(self, core: RaftCore) -> None:
        self.commit = core.commit
        self.term = core.term
        self.led_to = -1
        """For a leader, the last index of its log at its previous turn."""
        self.acked = core.last.index if core.health in _VOTING else 0
        """The index up to which acknowledgements were verified against the disk, or were durable at startup."""
        self.hard_term = -1
        self.match: dict[str, int] = {}
        self.members: list[int] = []
        """Indexes of the membership entries that this incarnation appended."""


class Oracle:
    """Tracks every vote, acknowledgement and commit of each log (lineage)."""

    def __init__(self) -> None:
        self.leaders: dict[tuple[int, int], str] = {}
        self.grants: dict[tuple[int, str, int], str] = {}
        self.entries: dict[tuple[int, int, int], int] = {}
        """The header CRC of each (lineage, index, term). It covers the position, predecessor and body."""
        self.committed: dict[int, list[EntryId]] = {}
        self._committed_in: dict[int, list[int]] = {}
        """The term in which each entry was committed, by lineage. It may be later than the entry's own term."""
        self.reached: Counter[str] = Counter()
        self.violations: list[str] = []
        self.disk_of: Callable[[str, int], SimDisk | None] = lambda node, lineage: None
        """Returns the disk on which a node keeps the log of a lineage."""
        self.lineage_of: Callable[[str], int] = lambda group: 0
        self.stop: Callable[[], object] = lambda: None
        """Ends the run."""
        self._lives: dict[int, tuple[RaftCore, _Life]] = {}
        self._promised: dict[tuple[int, str], int] = {}
        """The newest index that each (lineage, node) acknowledged, or counted towards a quorum as the leader."""
        self._unproved: dict[tuple[int, str], int] = {}
        """The newest index that each (lineage, node) acknowledged with a corrupted disk."""
        self._gone: dict[tuple[int, str], int] = {}
        """The same for a disk that was wiped or rolled back, whose acknowledgement may still be in flight."""
        self.diverged: set[tuple[int, str]] = set()
        """Each (lineage, node) whose log was deliberately made to diverge."""

    # -- one turn of one core -----------------------------------------------------------------------------------------

    def _incarnation(self, core: RaftCore, lineage: int) -> _Life:
        known = self._lives.get(id(core))
        if known is None or known[0] is not core:
            known = self._lives[id(core)] = (core, _Life(core))  # keeps the core alive so its id is unique
            promised = self._promised.get((lineage, core.id), 0)
            self._require(
                core.last.index >= promised or core.health not in _VOTING,
                f"S19: {core.id} comes back healthy with {core.last}, but had promised {promised}",
            )
        return known[1]

    def saw(self, core: RaftCore, lineage: int, ready: Ready) -> None:
        """Check the output of one turn."""
        incarnation = self._incarnation(core, lineage)
        if ready.divergence:
            self._require(
                (lineage, core.id) in self.diverged, f"S4: {core.id} parts from the group: {ready.divergence}"
            )
        commit = incarnation.commit
        self._monotone(core, incarnation)
        if ready.role is not None and core.role is Role.LEADER:
            self._leads(core, lineage)
        for batch in ready.appends:
            if batch.truncate_to is not None:
                self.reached["entry overwritten"] += 1
                incarnation.acked = min(incarnation.acked, batch.truncate_to.index)
                promised = self._promised.get((lineage, core.id), 0)
                self._promised[lineage, core.id] = min(promised, batch.truncate_to.index)
                incarnation.members = [index for index in incarnation.members if index <= batch.truncate_to.index]
                self._require(
                    batch.truncate_to.index >= commit, f"S10: {core.id} cuts to {batch.truncate_to}, commit {commit}"
                )
            for entry in batch.entries:
                self._exists(core, lineage, entry.index, entry.term, entry.crc)
                if entry.kind == KIND_MEMBERSHIP:
                    incarnation.members.append(entry.index)
        for message in ready.send:
            kind = type(message)
            if kind is VoteReply:
                self._vote_reply(core, lineage, message)  # type: ignore[arg-type]
            elif kind is VoteRequest:
                self._vote_request(core, lineage, message)  # type: ignore[arg-type]
            elif kind is AppendReply:
                self._ack(core, incarnation, lineage, message)  # type: ignore[arg-type]
        if ready.committed is not None:
            self._commits(core, incarnation, lineage, *ready.committed, elected=ready.role is not None)
        if core.role is Role.LEADER:
            self._leader_state(core, incarnation)
            self._promised[lineage, core.id] = max(self._promised.get((lineage, core.id), 0), core.durable)
        if ready.transfer is not None:
            self.reached["transfer done" if ready.transfer.done else "transfer aborted"] += 1
        if ready.installs:
            self.reached["install needed"] += 1
        if any(grant.index is None for grant in ready.reads):
            self.reached["barrier lost"] += 1

    def _monotone(self, core: RaftCore, incarnation: _Life) -> None:
        self._require(core.term >= incarnation.term, f"S2: {core.id} goes from term {incarnation.term} to {core.term}")
        self._require(
            core.commit >= incarnation.commit, f"S10: {core.id} commits {core.commit} after {incarnation.commit}"
        )
        self._require(core.commit <= core.last.index, f"S9: {core.id} commits {core.commit} of {core.last}")
        if core.term > incarnation.term:
            incarnation.match, incarnation.led_to, incarnation.hard_term = {}, -1, -1
        incarnation.term = core.term
        incarnation.commit = core.commit

    def _exists(self, core: RaftCore, lineage: int, index: int, term: int, crc: int) -> None:
        known = self.entries.setdefault((lineage, index, term), crc)
        self._require(known == crc, f"S4: {core.id} has another entry {index} of term {term}")

    def _vote_reply(self, core: RaftCore, lineage: int, message: VoteReply) -> None:
        if not message.granted or message.pre:
            return
        known = self.grants.setdefault((lineage, core.id, message.term), message.to)
        self._require(known == message.to, f"S2: {core.id} voted for {known} and {message.to} in term {message.term}")
        self._require(core.health in _VOTING, f"S19: {core.id} votes while {core.health.name}")
        self._voted(core, lineage, message.term, message.to)

    def _vote_request(self, core: RaftCore, lineage: int, message: VoteRequest) -> None:
        if message.pre:
            return
        known = self.grants.setdefault((lineage, core.id, message.term), core.id)
        self._require(known == core.id, f"S2: {core.id} voted for {known} and stands in term {message.term}")
        self._require(core.health in _VOTING, f"S19: {core.id} stands while {core.health.name}")
        self._voted(core, lineage, message.term, core.id)
        disk = self.disk_of(core.id, lineage)
        before = core.entry_id(message.last.index - 1)
        if (
            disk is not None
            and not disk.corrupted
            and before is not None
            and core.entry_id(message.last.index) == message.last
        ):
            held = disk.holds(before.end, message.last.end, message.last.crc)
            self._require(held, f"S3: {core.id} advertises {message.last}, which is not durable")

    def _voted(self, core: RaftCore, lineage: int, term: int, candidate: str) -> None:
        disk = self.disk_of(core.id, lineage)
        if disk is None:
            return
        hard = disk.hard_state()
        durable = hard.term > term or (hard.term == term and hard.vote == candidate)
        self._require(durable, f"S3: vote of {core.id} for {candidate} in term {term} leaves, its disk says {hard}")

    def _ack(self, core: RaftCore, incarnation: _Life, lineage: int, reply: AppendReply) -> None:
        if reply.rejected >= 0 or reply.health not in _VOTING:
            return
        self._same_history(core, lineage, reply)
        disk = self.disk_of(core.id, lineage)
        if disk is None:
            return
        if incarnation.hard_term < reply.term:
            incarnation.hard_term = disk.hard_state().term
            self._require(
                incarnation.hard_term >= reply.term, f"S3: {core.id} acknowledges in {reply.term}, its disk says less"
            )
        if disk.corrupted:  # its contents prove nothing
            self._unproved[lineage, core.id] = max(self._unproved.get((lineage, core.id), 0), reply.match)
            return
        if reply.match <= incarnation.acked:
            return
        before, entry = core.entry_id(incarnation.acked), core.entry_id(reply.match)
        if before is None or entry is None:
            return
        self._require(reply.match <= core.durable, f"S11: {core.id} acknowledges {reply.match}, durable {core.durable}")
        self._require(
            disk.holds_bytes(before.end, entry.end),
            f"S11: {core.id} acknowledges {entry}, which is not all on its disk",
        )
        incarnation.acked = reply.match
        self._promised[lineage, core.id] = max(self._promised.get((lineage, core.id), 0), reply.match)

    def _same_history(self, core: RaftCore, lineage: int, reply: AppendReply) -> None:
        """Check that an acknowledged index holds the committed entry, if it was committed by the reply's term."""
        own = core.entry_id(reply.match)
        committed = self.committed.get(lineage, [])
        if own is None or not 0 < reply.match <= len(committed):
            return
        if self._committed_in[lineage][reply.match - 1] <= reply.term:
            known = committed[reply.match - 1]
            self._require(own == known, f"S7: {core.id} acknowledges {own}, committed was {known}")

    def _leads(self, core: RaftCore, lineage: int) -> None:
        other = self.leaders.setdefault((lineage, core.term), core.id)
        self._require(other == core.id, f"S1: {other} and {core.id} both lead term {core.term}")
        self._require(core.health in _VOTING, f"S19: {core.id} leads while {core.health.name}")
        committed = self.committed.get(lineage, [])
        # A late winner of an old term lacks what a later leader has committed meanwhile, even entries of earlier terms,
        # and cannot commit anything.
        earlier = bisect_left(self._committed_in.get(lineage, []), core.term)
        if earlier:  # equal header CRCs imply equal prefixes, so checking the newest entry is enough
            known = committed[earlier - 1]
            own = core.entry_id(known.index)
            self._require(own == known, f"S6: leader {core.id} of term {core.term} holds {own}, committed was {known}")
        self.reached["elected"] += 1

    def _leader_state(self, core: RaftCore, incarnation: _Life) -> None:
        self._require(core.last.index >= incarnation.led_to, f"S5: leader {core.id} cut its log to {core.last}")
        incarnation.led_to = core.last.index
        for peer in core.peers.values():
            self._require(peer.match < peer.next, f"S22: match {peer.match}, next {peer.next} of {peer.id}")
            before = incarnation.match.get(peer.id, 0)
            if peer.match < before:
                self._require(peer.match == 0, f"S22: match of {peer.id} falls from {before} to {peer.match}")
                self.reached["peer came back with less"] += 1
            incarnation.match[peer.id] = peer.match
        if incarnation.members:
            incarnation.members = [index for index in incarnation.members if index > core.commit]
            self._require(
                len(incarnation.members) <= 1, f"S17: membership entries {incarnation.members} are all uncommitted"
            )

    def _commits(
        self, core: RaftCore, incarnation: _Life, lineage: int, first: int, last: int, *, elected: bool
    ) -> None:
        committed = self.committed.setdefault(lineage, [])
        committed_in = self._committed_in.setdefault(lineage, [])
        if not committed and first > 1:  # entry 1 is committed when the group is formed
            for index in range(1, first):
                known = core.entry_id(index)
                assert known is not None
                committed.append(known)
                committed_in.append(core.term)
        for index in range(first, last + 1):
            own = core.entry_id(index)
            if own is None:
                continue
            if index <= len(committed):
                known = committed[index - 1]
                self._require(own == known, f"S7: {core.id} commits {own}, another replica committed {known}")
            else:
                self._require(index == len(committed) + 1, f"S7: {core.id} commits {index} out of order")
                committed.append(own)
                committed_in.append(max(committed_in[-1] if committed_in else 0, core.term))
                if index == last:
                    self._majority_holds(core, lineage, own)
        if core.role is Role.LEADER and not elected and last == core.commit:
            own = core.entry_id(last)
            self._require(
                own is not None and own.term == core.term, f"S8: leader {core.id} of {core.term} counts onto {own}"
            )

    def _majority_holds(self, core: RaftCore, lineage: int, entry: EntryId) -> None:
        """S11: check that a newly committed entry is durable on a majority."""
        before, members = core.entry_id(entry.index - 1), core.membership
        if before is None or members is None:
            return
        disks = {node: self.disk_of(node, lineage) for node in members.voter_ids}
        holding = sum(
            (d is not None and (d.corrupted or d.holds(before.end, entry.end, entry.crc)))
            or entry.index <= self._gone.get((lineage, node), 0)
            for node, d in disks.items()
        )
        self._require(
            holding * 2 > len(disks), f"S11: {entry} committed by {core.id}, durable on {holding} of {len(disks)}"
        )

    # -- periodic checks ----------------------------------------------------------------------------------------------

    def look_round(self, replica: Replica, core: RaftCore | None) -> None:
        """S14, S20: check one replica's dispatch, commit and snapshot indexes. May be called at any time."""
        store, status = replica.store, replica.replicator.status()
        name = f"{replica.config.self_id}/{replica.config.broker_name}"
        known = len(self.committed.get(store.log.lineage, ()))
        self._require(
            store.dispatched <= max(known, 1), f"S14: {name} dispatched {store.dispatched}, committed is {known}"
        )
        if core is not None:
            self._require(
                store.dispatched <= core.commit, f"S14: {name} dispatched {store.dispatched} of {core.commit}"
            )
        first = store.log.first_index
        if first > 1:
            newest = store.snapshots[0] if store.snapshots else 0
            self._require(first - 1 <= newest, f"S20: {name} begins at {first}, its newest snapshot is at {newest}")
        if status.ready:
            self.reached["ready"] += 1

    def served(self, group: str, position: int, who: str) -> None:
        """S14: check that a record served to a reader is committed."""
        committed = self.committed.get(self.lineage_of(group))
        end = committed[-1].end if committed else 0
        self._require(position < end, f"S14: {who} got position {position} of {group}, committed is up to {end}")

    def acknowledged(self, group: str, position: int, what: str) -> None:
        """S12: check that a record acknowledged to a producer is committed."""
        committed = self.committed.get(self.lineage_of(group))
        end = committed[-1].end if committed else 0
        self._require(position < end, f"S12: {what} acknowledged at position {position}, committed is up to {end}")

    def restored(self, node: str) -> None:
        """Record that the node's disk was rolled back to an earlier copy."""
        for reported in (self._promised, self._unproved):
            for key in [key for key in reported if key[1] == node]:
                self._gone[key] = max(self._gone.get(key, 0), reported.pop(key))

    def wiped(self, node: str) -> None:
        """Record that the node has an empty disk, which makes it a new replica with the old name."""
        self.restored(node)
        self.grants = {key: to for key, to in self.grants.items() if key[1] != node}

    def deposed(self, tail: int) -> None:
        """Record that a leader was killed or stepped down with `tail` entries not known to be committed."""
        if tail:
            self.reached["leader lost with a tail"] += 1

    def note(self, what: str) -> None:
        """Record a violation and end the run."""
        self.violations.append(what)
        self.stop()

    def _require(self, holds: bool, what: str) -> None:
        if not holds:
            self.note(what)
            raise SafetyViolation(what)


@contextmanager
def observed(oracle: Oracle, core_type: type[RaftCore] = RaftCore) -> Iterator[None]:
    """Within the block, make replica groups use cores of `core_type` that report to the oracle."""

    class Observed(core_type):  # type: ignore[valid-type,misc]  # a parameter as a base class
        def ready(self) -> Ready:
            ready: Ready = super().ready()
            if ready:
                oracle.saw(self, getattr(self.log.view, "lineage", 0), ready)
            return ready

        def _stop_leading(self, *, deposed: bool) -> None:
            oracle.deposed(self.log.last.index - self.commit)
            super()._stop_leading(deposed=deposed)

    module = vars(raft.group)
    saved = module["RaftCore"]
    module["RaftCore"] = Observed
    try:
        yield
    finally:
        module["RaftCore"] = saved

"""Checks the safety invariants S1 to S12 and S19 externally, from the replicas' messages and disks.

It does not rely on the core's own assertions. Planted bugs disable those and must be found here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raft.core import (
    AppendReply,
    AppendRequest,
    EntryId,
    EntryLike,
    Health,
    Message,
    RaftCore,
    Role,
    VoteReply,
    VoteRequest,
)
from tests.raft.core.model import Disk

__all__ = ["Checker", "Violation"]


class Violation(AssertionError):
    """A safety invariant was violated. The message starts with its label."""


class Checker:
    """Tracks every vote, acknowledgement and commit in one cluster."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.grants: dict[tuple[str, int], str] = {}
        self.entries: dict[tuple[int, int], int] = {}
        self.committed: list[EntryId] = []
        """The committed entries, at position index - 1, as first reported by any replica."""
        self.declared: dict[tuple[int, int], int] = {}
        """(term of the leader, index) -> CRC in that leader's log."""
        self.commits: dict[str, int] = {}
        """The commit index of each running replica."""
        self.barriers: dict[tuple[str, int], int] = {}
        """For each pending read barrier, the commit index when it was requested."""
        self.diverged: set[str] = set()
        """The replicas that are allowed to find that their log has diverged."""

    def started(self, node: str, core: RaftCore) -> None:
        self.commits[node] = core.commit

    def sent(self, node: str, message: Message, disk: Disk, core: RaftCore) -> None:
        """Check a message that `node` is sending now."""
        if isinstance(message, VoteReply) and message.granted and not message.pre:
            self._vote(node, message.term, message.to, disk)
            self._require(core.health in (Health.OK, Health.FULL), "S19", f"{node} votes while {core.health.name}")
        elif isinstance(message, VoteRequest) and not message.pre:
            self._vote(node, message.term, node, disk)
            last = message.last
            self._require(disk.holds(last.index, last.crc), "S3", f"{node} advertises {last} that is not durable")
        elif isinstance(message, AppendReply) and message.rejected < 0:
            self._ack(node, message, disk)
        elif isinstance(message, AppendRequest):
            self.declared[message.term, message.prev.index] = message.prev.crc
            for entry in message.entries:
                self.declared[message.term, entry.index] = entry.crc
                self.entry(node, entry)

    def _vote(self, node: str, term: int, candidate: str, disk: Disk) -> None:
        known = self.grants.setdefault((node, term), candidate)
        self._require(known == candidate, "S2", f"{node} voted for {known} and {candidate} in term {term}")
        hard = disk.hard
        durable = hard.term > term or (hard.term == term and hard.vote == candidate)
        self._require(durable, "S3", f"{node}: vote for {candidate} in term {term} leaves, the disk says {hard}")

    def _ack(self, node: str, reply: AppendReply, disk: Disk) -> None:
        self._require(disk.hard.term >= reply.term, "S3", f"{node} acknowledges in term {reply.term}: {disk.hard}")
        if reply.health not in (Health.OK, Health.FULL):
            return
        crc = self.declared.get((reply.term, reply.match))
        if crc is None and reply.match <= len(self.committed):
            crc = self.committed[reply.match - 1].crc if reply.match else 0
        self._require(crc is not None, "S11", f"{node} acknowledges {reply.match}, unknown in term {reply.term}")
        assert crc is not None
        self._require(disk.holds(reply.match, crc), "S11", f"{node} acknowledges {reply.match}, which is not durable")

    def entry(self, node: str, entry: EntryLike) -> None:
        """Check an entry against all others with the same index and term."""
        crc = self.entries.setdefault((entry.index, entry.term), entry.crc)
        self._require(crc == entry.crc, "S4", f"{node}: two entries {entry.index} of term {entry.term}")

    def leads(self, node: str, core: RaftCore) -> None:
        """Check a replica that has just become the leader."""
        other = self.leaders.setdefault(core.term, node)
        self._require(other == node, "S1", f"{other} and {node} both lead term {core.term}")
        for known in self.committed[max(0, core.log.first_index - 1) :]:
            own = core.entry_id(known.index)
            self._require(own == known, "S6", f"leader {node} of term {core.term} holds {own}, committed was {known}")

    def commits_to(self, node: str, core: RaftCore, first: int, last: int, disks: Mapping[str, Disk]) -> None:
        """Check the entries `first` to `last`, which a replica reports as committed."""
        before = self.commits[node]
        self._require(first == before + 1, "S10", f"{node}: commit goes from {before} to {first}")
        self.commits[node] = last
        for index in range(first, last + 1):
            own = core.entry_id(index)
            if own is None:
                continue  # below what is still stored
            if index <= len(self.committed):
                known = self.committed[index - 1]
                self._require(own == known, "S7", f"{node} commits {own}, another replica committed {known}")
            else:
                self._require(index == len(self.committed) + 1, "S7", f"{node} commits {index} out of order")
                self.committed.append(own)
        if core.role == Role.LEADER and last == core.commit:
            own = core.entry_id(last)
            self._require(own is not None and own.term == core.term, "S8", f"{node} counted onto {own} in {core.term}")
            assert own is not None
            assert core.membership is not None
            self._durable_majority(own, core.membership.voter_ids, disks)

    def on_divergence(self, node: str, why: str) -> None:
        """Check a replica's report of divergence, which is only valid if committed entries were discarded."""
        self._require(node in self.diverged, "S4", f"{node} parts from the group: {why}")

    def requested(self, node: str, token: int) -> None:
        """Record that a read barrier was requested."""
        self.barriers[node, token] = len(self.committed)

    def granted(self, node: str, token: int, index: int | None) -> None:
        """Check that a completed barrier's `index` covers everything committed before it was requested."""
        least = self.barriers.pop((node, token))
        self._require(index is None or index >= least, "R1", f"{node}: read point {index}, but {least} was committed")

    def _durable_majority(self, entry: EntryId, voters: Iterable[str], disks: Mapping[str, Disk]) -> None:
        voters = tuple(voters)
        # A copy that was corrupted after its acknowledgement still counts. Its replica is suspect until repaired.
        holding = [v for v in voters if disks[v].holds(entry.index, entry.crc) or entry.crc in disks[v].corrupted]
        enough = len(holding) * 2 > len(voters)
        self._require(enough, "S11", f"{entry} committed, but durable only on {holding} of {voters}")

    def same_logs(self, cores: Mapping[str, RaftCore]) -> None:
        """S4 at rest: replicas with an entry of equal (index, term) have equal CRCs there, hence equal prefixes."""
        for node, core in cores.items():
            low = max(1, core.log.first_index)
            for index in range(low, core.last.index + 1):
                own = core.entry_id(index)
                assert own is not None
                self._require(self.entries.get((index, own.term)) == own.crc, "S4", f"{node}: {own} is foreign")

    def _require(self, holds: bool, invariant: str, what: str) -> None:
        if not holds:
            raise Violation(f"{invariant}: {what}")

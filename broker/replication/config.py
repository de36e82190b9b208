"""The configuration of one replica in its group, and the limits that apply under every strategy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from broker.replication.master_slave.rules import RAFT, SYNC, HaConfig
from broker.replication.membership import GroupDetail
from raft.core.types import Member

__all__ = [
    "ACK_DEADLINE_S",
    "BACKLOG_ENTRIES",
    "FLUSH_INTERVAL_S",
    "IMPAIRED_S",
    "SWEEP_S",
    "UNCOMMITTED_MAX_BYTES",
    "UNDISPATCHED_MAX_BYTES",
    "GroupConfig",
    "RaftPeer",
]


@dataclass(frozen=True, slots=True)
class RaftPeer:
    """A configured replica and its peer address."""

    id: str
    host: str = ""
    port: int = 0
    """0 means no peer listener, in a single-replica group."""

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}" if self.port else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupConfig:
    """The replication settings of one replica."""

    cluster: str
    group: str
    node_id: str
    peers: tuple[RaftPeer, ...]
    """All replicas, including this one."""
    client_addr: str = ""
    """The address at which clients reach this replica, `host:port`."""
    segment_bytes: int = 64 << 20
    """The segment size to use if the group is not formed yet."""
    preferred_leader: str = ""
    listen_host: str | None = None
    """The host to which the peer listener binds. Defaults to the host of this replica's peer address."""
    strategy: str = "raft"
    """raft, sync or async. It applies when the group is formed; afterwards, the log determines the strategy."""
    ha: HaConfig = field(default_factory=HaConfig)
    boot_id: str = ""
    """Changes with every boot of the machine. If "" (unknown), unsynced data must be assumed lost."""
    unsafe_async_flush: bool = False
    """raftUnsafeAsyncFlush: acknowledge before the fsync. A power loss on a majority loses acknowledged messages."""
    lone_async_flush: bool = False
    """Like `unsafe_async_flush`, but only while the group has one voter."""

    def overridden(self, detail: GroupDetail, voters: Sequence[Member]) -> Iterator[str]:
        """Describe each setting that has no effect while this replica leads a group with the settings `detail`."""
        command = f"trimq admin group set-strategy -g {self.group} -s"
        is_slave = self.strategy != RAFT and not self.ha.founds  # its file does not choose between sync and async
        is_alone = not self.peers[0].port  # it switches its group to Raft
        if detail.strategy != self.strategy and not is_alone and not (is_slave and detail.strategy != RAFT):
            asked = "master-slave" if is_slave else self.strategy
            yield (
                f"the file asks for {asked} replication, but the replica group uses {detail.strategy}: "
                f"update the file, or run `{command} {SYNC if is_slave else asked}`"
            )
        required = self.ha.applied(detail, self.node_id).required
        if detail.strategy == SYNC and required != self.ha.required:
            yield (
                f"inSyncReplicas is {self.ha.required}, but the replica group requires {required}: "
                f"update the file, or run `{command} sync --required {self.ha.required}`"
            )
        if detail.segment_bytes != self.segment_bytes:
            yield (
                f"mappedFileSizeCommitLog is {self.segment_bytes}, but the replica group was formed with "
                f"{detail.segment_bytes}, which cannot change"
            )
        ranks = {voter.id: voter.rank for voter in voters}
        if detail.strategy == RAFT and (rank := ranks.pop(self.preferred_leader, None)) is not None:
            rivals = [node for node, other in ranks.items() if other <= rank]
            if rivals:
                yield (
                    f"preferredLeaderId is {self.preferred_leader}, but the replica group does not rank it before "
                    f"{', '.join(rivals)}: a replica keeps the rank with which it last joined"
                )

    def members(self) -> tuple[Member, ...]:
        """Return the peers as members. The preferred leader has rank 0, and the others are ranked by id.

        A master-slave replica lists only itself until it learns of others from its log or from the master.
        """
        if self.strategy != "raft":
            return tuple(Member(id=peer.id, rank=self.ha.rank, address=peer.address) for peer in self.peers)
        ids = sorted(peer.id for peer in self.peers)
        if self.preferred_leader in ids:
            ids.remove(self.preferred_leader)
            ids.insert(0, self.preferred_leader)
        return tuple(
            Member(id=peer.id, rank=ids.index(peer.id), address=peer.address)
            for peer in sorted(self.peers, key=lambda peer: peer.id)
        )


UNCOMMITTED_MAX_BYTES = 16 << 20
"""Admission pauses while more than this is proposed but uncommitted, because a new leader must scan it."""
UNDISPATCHED_MAX_BYTES = 8 << 20
"""Admission also pauses while more than this is committed but not dispatched."""
ACK_DEADLINE_S = 3.0
"""Seconds after which an uncommitted entry is reported to its producers as UNKNOWN."""
BACKLOG_ENTRIES = 64
"""A replica with more committed but undispatched entries than this lets others campaign first.

A new leader must scan them before it accepts requests, which takes a second or more per thousand entries.
"""
SWEEP_S = 0.05
"""Seconds between checks of deadlines."""
FLUSH_INTERVAL_S = 0.5
"""Seconds between background fsyncs, if producers do not wait for them."""
IMPAIRED_S = 5.0
"""Seconds for which a replica with a failed disk keeps serving committed data before its store is reopened."""

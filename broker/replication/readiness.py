"""Readiness of a replica, for `/readyz` and the start-up line: its group is formed and it has caught up."""

from __future__ import annotations

from broker.replication.base import ReplicaRole, ReplicatorStatus, StorageHealth

__all__ = ["CAUGHT_UP_BYTES", "why_not_ready"]

CAUGHT_UP_BYTES = 16 << 20
"""Maximum lag of a replica that counts as able to take over."""
CAUGHT_UP_ENTRIES = 1_000


def why_not_ready(status: ReplicatorStatus, log_end: int) -> str:
    """Return the reason why the replica is not ready, or "". `log_end` is the byte position at which its log ends."""
    if status.disk_hangs:
        return status.detail
    if status.ready:
        return ""
    if status.health is not StorageHealth.OK or status.removed:
        return status.detail or f"the replica is {status.health.value}"
    if status.role is ReplicaRole.LEADER:
        return "elected, but still applying its log"
    if not status.leader.addr:
        return status.detail or "no leader is known"
    # A follower learns the leader's commit index but not its byte position, so it estimates from its own entries.
    lag = status.leader_commit - status.dispatched
    if lag > CAUGHT_UP_ENTRIES or lag * (log_end // max(1, status.last)) > CAUGHT_UP_BYTES:
        return f"catching up: {lag} entries behind the leader"
    return ""

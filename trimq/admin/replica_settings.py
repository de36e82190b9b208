"""Compares the settings that must be alike on all replicas of a group, because any of them may lead."""

from __future__ import annotations

from trimq.wire.body.group import ReplicaStatus

__all__ = ["differences", "keeps_less"]


def differences(replica: ReplicaStatus, leader: ReplicaStatus) -> list[str]:
    """Describe each setting that differs. An earlier version reports none."""
    return [
        f"{key} is {value or 'not set'}, and {leader.settings[key] or 'not set'} on the leader"
        for key, value in sorted(_as_member(replica, leader).items())
        if leader.settings.get(key, value) != value
    ]


def keeps_less(replica: ReplicaStatus, leader: ReplicaStatus) -> bool:
    """Return whether a replica would delete messages that the leader keeps, and hide them whenever it leads."""
    own, other = _as_member(replica, leader), leader.settings
    if not (replica.settings and other):
        return False
    return _retention_s(own) < _retention_s(other) or bool(other["tierLocation"] and not own["tierLocation"])


def _as_member(replica: ReplicaStatus, leader: ReplicaStatus) -> dict[str, str]:
    """Return the settings that a replica has once it has copied the log, with its run-time changes."""
    changed = {*leader.overridden, *replica.overridden}
    return replica.settings | {key: value for key, value in leader.settings.items() if key in changed}


def _retention_s(settings: dict[str, str]) -> int:
    return int(settings["fileReservedSeconds"]) or 3600 * int(settings["fileReservedTime"])

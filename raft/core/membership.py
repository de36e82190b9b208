"""The group's membership (Raft's configuration) according to the log, and the conditions for changing it.

On every replica, a membership takes effect when its entry is appended, and is reverted if the entry is truncated. Only
the latest two need to be kept. A leader proposes a change only after the previous one is committed, so a truncation
removes at most one (invariant S17).

Changes are single-server changes, with three conditions: the previous membership entry is committed, the leader has
committed an entry of its own term, and at most one voter differs. Without the second condition, two leaders of
different terms could each have an uncommitted change whose quorums do not intersect (the published bug in single-server
changes).
"""

from __future__ import annotations

from collections.abc import Sequence

from raft.core.types import ChangeRefused, InvariantBroken, Membership

__all__ = ["Memberships", "check_change"]


class Memberships:
    """The latest membership in the log, and the previous one."""

    __slots__ = ("_before_index", "before", "current", "index")

    def __init__(self, entries: Sequence[tuple[int, Membership]]) -> None:
        self.current: Membership | None = None
        """The effective membership."""
        self.index = 0
        """Index of the entry of `current`, or 0 if there is none."""
        self.before: Membership | None = None
        """The membership that `current` replaced, if it is still known."""
        self._before_index = 0
        for index, membership in entries[-2:]:
            self._take(index, membership)

    def _take(self, index: int, membership: Membership) -> None:
        self._before_index, self.before = self.index, self.current
        self.index, self.current = index, membership

    def is_needed(self, node: str, commit: int) -> bool:
        """Return whether the group may need `node` to campaign.

        This is true of a current voter. It is also true of a voter whose removal is not committed yet, because that
        node may have the only copy of the entry that removes it (thesis 4.2.2).
        """
        if self.current is None:
            return False
        if node in self.current.voter_ids:
            return True
        return self.index > commit and self.before is not None and node in self.before.voter_ids

    def appended(self, index: int, membership: Membership) -> None:
        check_shape(membership)
        self._take(index, membership)

    def truncated_after(self, index: int) -> bool:
        """Revert a membership whose entry was truncated, and return whether there was one."""
        if self.index <= index:
            return False
        if self.before is None or self._before_index > index:
            raise InvariantBroken("S17", f"truncating after index {index} would remove two membership entries")
        self.index, self.current = self._before_index, self.before
        self._before_index, self.before = 0, None
        return True


def check_shape(membership: Membership) -> None:
    """Raise ValueError unless the membership has voters, is sorted, and lists no member twice."""
    ids = membership.voter_ids
    if not ids:
        raise ValueError("a membership must have at least one voter")
    if list(ids) != sorted(set(ids)) or list(membership.learner_ids) != sorted(set(membership.learner_ids)):
        raise ValueError(f"members are not sorted or not unique: {ids} {membership.learner_ids}")
    if set(ids) & set(membership.learner_ids):
        raise ValueError("a member cannot be both a voter and a learner")


def check_change(
    old: Membership, old_index: int, new: Membership, *, commit: int, own_term_committed: bool, allow_two: bool
) -> None:
    """Raise ChangeRefused unless the change meets the three conditions in the module docstring.

    Shrinking to two voters also requires `allow_two`, because such a group can neither tolerate a failure nor remove a
    dead member.
    """
    try:
        check_shape(new)
    except ValueError as error:
        raise ChangeRefused(str(error)) from error
    if old_index > commit:
        raise ChangeRefused(
            f"the previous membership entry {old_index} is not committed yet (commit index {commit})", later=True
        )
    if not own_term_committed:
        raise ChangeRefused("the leader has not committed an entry of its own term yet", later=True)
    differing = set(old.voter_ids) ^ set(new.voter_ids)
    if len(differing) > 1:
        raise ChangeRefused(f"only one voter can change at a time, got {', '.join(sorted(differing))}")
    if len(new.voters) == 2 < len(old.voters) and not allow_two:
        raise ChangeRefused(
            "a replica group of two voters cannot tolerate a failure and is allowed only for maintenance"
        )

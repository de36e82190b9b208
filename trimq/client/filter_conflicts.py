"""Detection of consumer group members that subscribe differently, or run different tasks.

Such a group delays or loses messages, because each member filters only its share of them. Brokers report the
conflict in their heartbeat responses. The client logs a warning, or with `strict_filter` does not join.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from trimq.errors import BadRequest
from trimq.logs import library_log

__all__ = ["LOST_MESSAGES", "SHARED_JOBS", "ConflictReport", "Conflicts", "require_no_conflict"]

log = library_log(__name__)

ConflictReport: TypeAlias = "Mapping[str, str] | None"
"""One broker's description of the conflict in each group, or None if the broker does not check."""

_ADVICE = "give all members the same topics and filters, or use separate consumer groups"


LOST_MESSAGES = f"members of this consumer group subscribe differently and lose messages or stop queues: {_ADVICE}"
SHARED_JOBS = (
    "another worker has a different task with this name, and they run each other's jobs:"
    " give each service an App(name=...)"
)


class Conflicts:
    """A logger that warns once about each conflict of one kind. `detail` names the field that describes it."""

    def __init__(self, warning: str, detail: str) -> None:
        self._warning = warning
        self._detail = detail
        self._logged: dict[str, str] = {}

    def note(self, reports: Sequence[ConflictReport], only: str | None = None) -> None:
        """Process the reports from one round of heartbeats, which listed all consumer groups or `only` one."""
        found = {group: text for report in reports for group, text in (report or {}).items()}
        for group, text in found.items():
            if self._logged.get(group) != text:
                log.warning(self._warning, extra={"group": group, self._detail: text})
        unlisted = {group: text for group, text in self._logged.items() if only not in (None, group)}
        self._logged = unlisted | found


def require_no_conflict(group: str, reports: Sequence[ConflictReport]) -> None:
    """Raise `BadRequest` unless a broker has checked the group's members, and none found a difference."""
    checked = [report for report in reports if report is not None]
    if not checked:
        raise BadRequest(
            f"strict_filter: no broker has compared the members of {group}",
            advice="start or upgrade the brokers, or omit the option",
        )
    for report in checked:
        if group in report:
            raise BadRequest(f"the members of {group} would subscribe differently to {report[group]}", advice=_ADVICE)

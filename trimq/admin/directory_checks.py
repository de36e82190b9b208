"""The findings about the directory, from the replica groups' copies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from shlex import quote

import anyio

from trimq.admin.findings import Finding
from trimq.admin.replica_groups import GroupReport
from trimq.admin.session import Session, in_parallel
from trimq.wire.body.group import DirectoryStatus, GroupStatus
from trimq.wire.codes import RequestCode

__all__ = ["of_directory"]

SETTLE_S = 3.0
"""A copy that lags for longer is not just catching up."""


async def of_directory(session: Session, groups: Sequence[GroupReport]) -> list[Finding]:
    """Check the copies of the trimq replica groups of one cluster that have a leader."""
    before = {group.name: group.directory for group in groups}
    if not any(_problems(before, before)):
        return []
    await anyio.sleep(SETTLE_S)

    async def read(group: GroupReport) -> DirectoryStatus | None:
        response = await session.request(group.addresses[0], RequestCode.GROUP_STATUS, {"group": group.name})
        return GroupStatus.from_json(response.body).directory

    return list(_problems(before, dict(zip(before, await in_parallel(groups, read), strict=True))))


def _problems(before: dict[str, DirectoryStatus | None], now: dict[str, DirectoryStatus | None]) -> Iterator[Finding]:
    copies = {name: copy for name, copy in now.items() if copy is not None}
    if not copies:
        return
    homes = sorted({copy.home for copy in copies.values()})
    revisions = ", ".join(f"{name} has revision {copy.revision}" for name, copy in copies.items())
    reach = "check that the brokers can reach each other's addresses, and log in to each other"
    if len(homes) > 1:
        yield Finding(f"the directory has several homes: {', '.join(homes)}", revisions, reach)
    elif (home := homes[0]) not in now:
        newest = max(copies, key=lambda name: copies[name].revision)
        yield Finding(
            f"topics cannot be changed, because the directory's home {home} is unavailable",
            revisions,
            f"start it, or run trimq broker home {quote(newest)}",
        )
    elif behind := [name for name, copy in copies.items() if copy.revision < (before[home] or copy).revision]:
        yield Finding(f"the directory of {', '.join(behind)} is out of date", revisions, reach)
    elif waiting := [name for name, copy in copies.items() if copy.unreported and copy == (before[name] or copy)]:
        yield Finding(
            f"the directory's home {home} does not record the changes of {', '.join(waiting)}",
            revisions,
            f"check that {home} can write and reach the others, or move the home with trimq broker home",
        )

"""Helpers shared by the noun-verb commands: library calls, common options and formatting."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

import click

from trimq.cli.connection import target
from trimq.cli.output import confirm, echo, json_option, namesrv_option, print_json, run_async
from trimq.errors import Denied

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.session import Outcome

__all__ = [
    "ago",
    "body_preview",
    "broker_option",
    "call",
    "common_options",
    "confirm_on_cluster",
    "confirm_plan",
    "dry_run_option",
    "report",
    "restriction",
    "visible",
]

T = TypeVar("T")

PREVIEW_BYTES = 200

broker_option: Callable[[Any], Any] = click.option("-b", "--broker", help="Only in this replica group.")
dry_run_option: Callable[[Any], Any] = click.option("--dry-run", is_flag=True, help="Only show what would change.")


def common_options(command: Callable[..., None]) -> Any:  # Any: as in click's decorators
    """Add `-n`, `--context` and `--json`."""
    return namesrv_option(json_option(command))


def _perform(namesrv: str, work: Callable[[Admin], Awaitable[None]]) -> None:
    from trimq.admin.api import open_admin

    async def run() -> None:
        async with open_admin(namesrv) as admin:
            await work(admin)

    run_async(run)


def call(namesrv: str, request: Callable[[Admin], Awaitable[T]]) -> T:
    """Run `request` with an `Admin` and return its result. An error exits the command."""
    results: list[T] = []

    async def keep(admin: Admin) -> None:
        results.append(await request(admin))

    _perform(namesrv, keep)
    return results[0]


async def restriction(admin: Admin) -> str:
    """Return why this account cannot see the whole cluster, or "" if it can."""
    return await admin.session.inspect_refusal(next(iter((await admin.session.leaders()).values())))


async def visible(admin: Admin, rows: list[T], what: str) -> list[T]:
    """Return `rows`, with a warning if the account's rights limit them. Raises `Denied` if none is visible."""
    if reason := await restriction(admin):
        if not rows:
            raise Denied(f"no {what} are visible: {reason}")
        echo(f"warning: only {what} that this account has rights for are listed", err=True)
    return rows


def confirm_on_cluster(action: str, *consequences: str) -> None:
    """Like `confirm`, but name the cluster, which is not on the command line when a context is used."""
    confirm(f"{action} on {target()}?", *consequences)


def confirm_plan(
    namesrv: str,
    change: Callable[[Admin, bool], Awaitable[None]],
    action: str,
    *consequences: str,
    yes: bool,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Print the plan with `change(admin, False)`, confirm, and apply it with `change(admin, True)`."""
    if dry_run or not (yes or as_json):
        _perform(namesrv, lambda admin: change(admin, False))
    if dry_run:
        return
    if not yes:
        confirm_on_cluster(action, *consequences)
    _perform(namesrv, lambda admin: change(admin, True))


def report(summary: str, outcomes: Sequence[Outcome], as_json: bool) -> None:
    """Print a change that every replica group has applied."""
    if as_json:
        print_json(
            [
                {
                    "broker": each.broker,
                    "changes": {key: {"before": before, "now": now} for key, (before, now) in each.changes.items()},
                    "remark": each.remark,
                }
                for each in outcomes
            ]
        )
        return
    echo(f"{summary} in {', '.join(each.broker for each in outcomes)}")
    changed_in: dict[str, list[str]] = {}
    for each in outcomes:
        if each.remark:
            echo(f"  {each.broker}: {each.remark}")
        for key, (before, now) in each.changes.items():
            if before != now:
                changed_in.setdefault(f"{key}: {before} -> {now}", []).append(each.broker)
    for change, brokers in changed_in.items():
        echo(f"  {change}" + f" (in {', '.join(brokers)})" * (len(brokers) < len(outcomes)))


def ago(millis: int | None) -> str:
    """Format the approximate age of a timestamp, or return "" if it is not set."""
    if not millis or millis < 0:
        return ""
    seconds = max(0, int(datetime.now().timestamp() - millis / 1000))
    size, unit = next((each for each in ((86400, "d"), (3600, "h"), (60, "m")) if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds // size}{unit} ago"


def body_preview(body: bytes) -> str:
    """Return the start of a body, for a table."""
    return body[:PREVIEW_BYTES].decode("utf-8", "backslashreplace") + "..." * (len(body) > PREVIEW_BYTES)

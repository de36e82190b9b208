"""Parts shared by the admin commands: target options, confirmation, and printing the outcome of a change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.output import echo, fail, print_json, run_async
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.session import Outcome

__all__ = ["broker_option", "cluster_option", "confirm_deletion", "report_change", "with_admin", "yes_option"]

cluster_option: Callable[[Any], Any] = click.option(
    "-c", "--cluster", help="Apply to all brokers in this cluster.  [default: the only cluster]"
)
broker_option: Callable[[Any], Any] = click.option(
    "-b", "--broker", help="Apply only to this broker (name or address)."
)
yes_option: Callable[[Any], Any] = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm_deletion(*what: str) -> None:
    """Print what will be deleted and prompt for confirmation. Exit unless the user confirms."""
    echo(*what, err=True)
    try:
        wanted = click.confirm("Delete it?", err=True)
    except click.Abort:  # no input is available
        wanted = False
    if not wanted:
        fail("nothing was deleted: pass --yes to skip confirmation")


def with_admin(command: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn `async def command(admin, ...)` into a click callback that takes `namesrv` in place of `admin`."""

    @wraps(command)
    def callback(namesrv: str, **options: object) -> None:
        from trimq.admin.api import open_admin

        async def run() -> None:
            async with open_admin(namesrv) as admin:
                await command(admin, **options)

        run_async(run)

    return callback


async def report_change(
    subject: str, change: Awaitable[Sequence[Outcome]], as_json: bool, *, done: str = "done"
) -> None:
    """Print the outcome of a change at each server. Exit with status 1 if any failed."""
    from trimq.admin.session import ChangeFailed

    try:
        outcomes = await change
    except ChangeFailed as error:
        outcomes = error.outcomes
    rows: list[dict[str, object]] = []
    for each in outcomes:
        rows.append(row := {"broker": each.broker, "address": each.address, "ok": each.error is None})
        line = "; ".join([done, *(f"{key}: {before} -> {now}" for key, (before, now) in each.changes.items())])
        if each.error is not None:
            row["error"], line = str(each.error), f"failed: {each.error}"
        elif each.remark is not None:
            row["remark"], line = each.remark, each.remark or done
        elif each.changes:
            row["changes"] = {key: {"before": before, "now": now} for key, (before, now) in each.changes.items()}
        if not as_json:
            echo(f"{subject} on {each.broker}{'' if each.broker == each.address else f' ({each.address})'}: {line}")
    if as_json:
        print_json(rows)
    if failed := sum(not row["ok"] for row in rows):
        fail(f"the change failed on {failed} of {plural(len(rows), 'server')}: fix the cause and run the command again")

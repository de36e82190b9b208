"""`trimq account quota`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import click

from trimq.admin.api import Admin
from trimq.cli.admin.common import with_admin
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table
from trimq.typed_values import ConfigError, integer, plain
from trimq.wire.body.quotas import IN_BYTES, LIMIT_MAX, RATES, Quota

__all__ = ["quota"]

_HELP = {
    Quota.TOPICS: "Topics that it may create.",
    Quota.QUEUES: "Queues of those topics together.",
    Quota.GROUPS: "Consumer groups that it may create.",
    Quota.SUBSCRIPTIONS: "Subscriptions of a group to a topic or pattern.",
    Quota.LITE_SUBSCRIPTIONS: "Subscriptions of its clients to lite topics.",
    Quota.SCHEDULES: "Cron schedules.",
    Quota.KEPT_BYTES: "Unfinished messages that its topics keep until done.",
    Quota.IDEMPOTENCY_KEYS: "Idempotency keys that are remembered for it.",
    Quota.CONNECTIONS: "Connections to each broker.",
    Quota.SEND_RATE: "Bytes per second sent to each broker.",
    Quota.READ_RATE: "Bytes per second read from each broker.",
}


def _option(name: str) -> str:
    return "--" + name.replace("_", "-")


def _quota_options(command: Callable[..., Any]) -> Callable[..., Any]:  # Any: a Click callback
    for name, text in reversed(_HELP.items()):
        command = click.option(_option(name), metavar="SIZE" if name in IN_BYTES else "N", help=text)(command)
    return command


def _limit(name: str, text: str) -> int | None:
    if plain(text).lower() == "off":
        return None
    try:
        if name in IN_BYTES:
            size = text.removesuffix("/s") if name in RATES else text
            return int(integer(1, LIMIT_MAX, unit="bytes").parse(_option(name), size))
        return int(integer(0, LIMIT_MAX).parse(_option(name), text))
    except ConfigError:
        expected = "a size such as 5MiB" if name in IN_BYTES else "a whole number"
        fail(f"{_option(name)} must be {expected}, or off, got {text!r}", 2)


@click.command("quota")
@click.argument("name")
@_quota_options
@namesrv_option
@json_option
@with_admin
async def quota(admin: Admin, name: str, as_json: bool, **given: str | None) -> None:
    """Show or change an account's quotas.

    Objects are counted in each replica group. The value `off` removes a quota.

    \b
    Example:
      trimq account quota shop --topics 100 --send-rate 5MiB
    """
    limits = {option: _limit(option, text) for option, text in given.items() if text is not None}
    if limits:
        await admin.set_quotas(name, limits)
    uses = await admin.quotas(name)
    if as_json:
        print_json([asdict(use) for use in uses])
        return
    if limits:
        echo(f"changed the quotas of {name}")
    rows = [[use.broker, use.quota, _cell(use.used), _cell(use.limit), use.refused] for use in uses]
    print_table(["replica group", "quota", "used", "limit", "refused"], rows)


def _cell(value: int | None) -> int | str:
    return "-" if value is None else value

"""The `trimq` command.

`trimq --help` must feel instant, so nothing is imported before it is needed: commands stand in a table by name and
each module loads when its command runs (`LazyGroup`).
"""

from __future__ import annotations

import atexit
import gc
import io
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import click

__all__ = ["CommandEntry", "LazyGroup", "main"]


@dataclass(frozen=True, slots=True)
class CommandEntry:
    """Where a command is, and the line that lists it."""

    target: str
    """`module:attribute`."""
    help: str


class LazyGroup(click.Group):
    """A click group over a table of `CommandEntry`; an entry whose module is not in this build is hidden."""

    def __init__(self, *, entries: Mapping[str, CommandEntry], **options: Any) -> None:  # Any: click's own options
        super().__init__(**options)
        self._entries = entries

    def __call__(self, *args: Any, **kwargs: Any) -> Any:  # Any: click's own
        """Run as the whole process."""
        if sys.argv[1:2] == ["admin"]:  # mostly imports, in which the collector finds nothing, nor at the end
            gc.set_threshold(200_000)
            atexit.register(gc.freeze)
        return super().__call__(*args, **kwargs)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._entries)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = self._entries.get(cmd_name)
        if entry is None:
            return None
        module, _, attribute = entry.target.partition(":")
        command = getattr(import_module(module), attribute)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name not in self._entries and not name.startswith("-"):
            from difflib import get_close_matches

            close = get_close_matches(name, self._entries, n=1, cutoff=0.5)
            ctx.fail(f"No such command {name!r}." + (f" Did you mean {close[0]!r}?" if close else ""))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, entry.help) for name, entry in self._entries.items()])


def _version(context: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from trimq.version import full_version

        click.echo(f"trimq {full_version()}")
        context.exit()


def _write_everything() -> None:
    """Letters that the terminal's encoding does not have are written as escapes: messages may hold any."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


main = LazyGroup(
    name="trimq",
    callback=_write_everything,
    help="trimq: a message broker that speaks RocketMQ's protocol. Try `trimq standalone`, then `trimq send`.",
    entries={
        "standalone": CommandEntry("trimq.cli.standalone:command", "Run name server and broker in one process."),
        "console": CommandEntry("trimq.cli.console:command", "Look at a cluster in a browser, and change it there."),
        "send": CommandEntry("trimq.cli.send:command", "Send messages: arguments, or lines from standard input."),
        "consume": CommandEntry("trimq.cli.consume:command", "Print messages as they come."),
        "bench": CommandEntry("trimq.cli.bench:bench", "Measure throughput and latency."),
        "doctor": CommandEntry("trimq.cli.doctor:doctor", "Look for what is wrong with a cluster, and say what to do."),
        "drill": CommandEntry(
            "trimq.cli.drill:drill", "Break a local cluster under load and check that nothing was lost."
        ),
        "backup": CommandEntry(
            "trimq.cli.backup:backup", "Save messages, topics, groups and offsets of a cluster to files."
        ),
        "restore": CommandEntry("trimq.cli.backup:restore", "Bring a backup into an empty cluster."),
        "mirror": CommandEntry("trimq.cli.backup:mirror", "Copy a running cluster into another one until the switch."),
        "account": CommandEntry("trimq.cli.account:account", "Accounts: who may log in, and do what."),
        "certs": CommandEntry("trimq.cli.certs:certs", "Make certificates for TLS."),
        "admin": CommandEntry("trimq.cli.admin:command", "Look at a cluster and change it."),
    },
    params=[
        click.Option(
            ["--version"], is_flag=True, expose_value=False, is_eager=True, callback=_version, help="Show the version."
        )
    ],
)

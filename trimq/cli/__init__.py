"""The `trimq` command.

To keep `trimq --help` fast, commands are listed in a table, and a module is imported only when its command runs
(`LazyGroup`).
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

__all__ = ["CONTEXT_FLAG", "CommandEntry", "LazyGroup", "OrderedGroup", "main", "remember_context"]

CONTEXT_FLAG = "trimq.context"
"""The key of `--context` in click's `meta`."""
_SHORT_LIVED = ("admin", "job", "topic", "group", "dlq", "message", "schedule", "savepoint", "broker", "account")
"""Commands that spend most of their time in imports, where garbage collection frees nothing."""


@dataclass(frozen=True, slots=True)
class CommandEntry:
    """The location of a command's definition, and its summary in the help."""

    target: str
    """`module:attribute`."""
    help: str = ""
    hidden: bool = False
    """Whether to omit the command from the help, as for an alias."""


class OrderedGroup(click.Group):
    """A click group that lists commands in definition order, and suggests one for a mistyped name."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, names = args[0], self.list_commands(ctx)
        if name not in names and not name.startswith("-") and not ctx.resilient_parsing:
            from difflib import get_close_matches

            close = get_close_matches(name, names, n=1, cutoff=0.5)
            ctx.fail(f"No such command {name!r}." + (f" Did you mean {close[0]!r}?" if close else ""))
        return super().resolve_command(ctx, args)


class LazyGroup(OrderedGroup):
    """A click group that loads commands from a `CommandEntry` table, either flat (`entries`) or titled (`sections`)."""

    def __init__(
        self,
        *,
        entries: Mapping[str, CommandEntry] | None = None,
        sections: Mapping[str, Mapping[str, CommandEntry]] | None = None,
        **options: Any,  # Any: click's own options
    ) -> None:
        super().__init__(context_settings={"help_option_names": ["-h", "--help"]}, **options)
        self._sections = sections or {"Commands": entries or {}}
        self._entries = {name: entry for section in self._sections.values() for name, entry in section.items()}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:  # Any: as in click
        """Run as the process's entry point."""
        if sys.argv[1:2] and sys.argv[1] in _SHORT_LIVED:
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

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        shown = {
            title: {name: entry.help for name, entry in entries.items() if not entry.hidden}
            for title, entries in self._sections.items()
        }
        _write_sections(formatter, shown)


def _write_sections(formatter: click.HelpFormatter, sections: Mapping[str, Mapping[str, str]]) -> None:
    width = max(len(name) for summaries in sections.values() for name in summaries)  # one column for all sections
    for title, summaries in sections.items():
        with formatter.section(title):
            formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])


def _version(context: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from trimq.version import full_version

        click.echo(f"trimq {full_version()}")
        context.exit()


def remember_context(context: click.Context, _: click.Parameter, name: str | None) -> None:
    """Store the value of `--context`, which may come before or after the command name."""
    if name is not None:
        context.meta[CONTEXT_FLAG] = name


def _escape_unencodable() -> None:
    """Make stdout escape characters that its encoding lacks, since messages may contain any character."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


_COMMANDS = {
    "account": "account:account",
    "admin": "admin:command",
    "backup": "backup:backup",
    "bench": "bench:bench",
    "broker": "nouns.broker:command",
    "certs": "certs:certs",
    "cluster": "cluster:command",
    "console": "console:command",
    "consume": "consume:command",
    "context": "context:context",
    "dlq": "nouns.dlq:command",
    "doctor": "doctor:doctor",
    "drill": "drill:drill",
    "group": "nouns.group:command",
    "init": "init:init",
    "job": "nouns.job:command",
    "machine": "nouns.machine:command",
    "message": "nouns.message:command",
    "mirror": "backup:mirror",
    "node": "node:node",
    "relay": "relay:command",
    "restore": "backup:restore",
    "run": "run:command",
    "savepoint": "nouns.savepoint:command",
    "schedule": "nouns.schedule:command",
    "send": "send:command",
    "standalone": "standalone:command",
    "topic": "nouns.topic:command",
}
_COMMON = {
    "Try it": {
        "standalone": "Run a broker and the web console in one process.",
        "cluster up": "Run three replicated nodes on this machine.",
        "send": "Send messages from arguments, files or standard input.",
        "consume": "Print messages as they arrive.",
    },
    "Run and follow jobs": {
        "run": "Run a worker for an application's tasks and handlers.",
        "relay": "Send the jobs and messages in a database's outbox.",
        "job list": "Count each task's jobs, or list those in one state.",
        "job show": "Show a job's state, arguments and traceback.",
        "job retry": "Run failed jobs again.",
        "job cancel": "Cancel jobs that are not running.",
    },
    "Manage messages": {
        "topic list": "List the topics.",
        "group list": "List the consumer groups with their lag.",
        "group reset": "Rewind a consumer group, or skip its backlog.",
        "dlq redrive": "Deliver a consumer group's dead letters again.",
    },
    "Run a cluster": {
        "init": "Write the files for a secure cluster of three machines.",
        "node": "Run one of its machines.",
        "account create": "Create a login for an application.",
        "doctor": "Check for problems, and suggest what to do.",
        "console": "Run the web console.",
        "machine replace": "Replace a dead machine or disk.",
        "backup": "Save messages, topics and offsets to files.",
    },
}
"""The commands that most people need, which the help describes. It only names the others."""


class _MainGroup(LazyGroup):
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _write_sections(formatter, _COMMON)
        with formatter.section("All commands"):
            formatter.write_text(", ".join(_COMMANDS) + ".")


main = _MainGroup(
    name="trimq",
    callback=_escape_unencodable,
    help="A job queue and message broker, which speaks RocketMQ's protocols.",
    epilog="Use -h with a command for its options and subcommands; `admin` has those of RocketMQ's mqadmin. Commands "
    "connect to -n HOST:PORT, NAMESRV_ADDR or the current context, in that order, or else to 127.0.0.1:9876.",
    entries={name: CommandEntry(f"trimq.cli.{target}") for name, target in _COMMANDS.items()},
    params=[
        click.Option(
            ["--context"], metavar="NAME", expose_value=False, callback=remember_context, help="Use a saved context."
        ),
        click.Option(
            ["--version"], is_flag=True, expose_value=False, is_eager=True, callback=_version, help="Show the version."
        ),
    ],
)

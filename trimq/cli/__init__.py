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
    help: str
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
        width = max(map(len, self._entries))  # one column for all sections
        for title, entries in self._sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), it.help) for name, it in entries.items() if not it.hidden])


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


main = LazyGroup(
    name="trimq",
    callback=_escape_unencodable,
    help="A message broker that speaks RocketMQ's protocols. To try it, run `trimq standalone`, then `trimq send`.",
    epilog="Commands use the name server from -n HOST:PORT, NAMESRV_ADDR or the current context, in that order, and "
    "default to 127.0.0.1:9876. Use -h with any command for help.",
    sections={
        "Run": {
            "standalone": CommandEntry(
                "trimq.cli.standalone:command", "Run a name server and a broker in one process."
            ),
            "cluster": CommandEntry("trimq.cli.cluster:command", "Run three replicated nodes on this machine."),
            "init": CommandEntry("trimq.cli.init:init", "Generate the files for a secure three-machine cluster."),
            "node": CommandEntry("trimq.cli.node:node", "Run one node of a cluster generated by init."),
            "console": CommandEntry("trimq.cli.console:command", "Run the web console."),
        },
        "Send and receive": {
            "send": CommandEntry("trimq.cli.send:command", "Send messages from arguments, files or standard input."),
            "consume": CommandEntry("trimq.cli.consume:command", "Print messages as they arrive."),
            "run": CommandEntry("trimq.cli.run:command", "Run a Python application's message handlers."),
            "relay": CommandEntry("trimq.cli.relay:command", "Send the messages in a database's outbox."),
        },
        "Manage": {
            "job": CommandEntry("trimq.cli.nouns.job:command", "Jobs: states, tracebacks, retry, cancel."),
            "topic": CommandEntry("trimq.cli.nouns.topic:command", "Topics: list, create, retention, purge, delete."),
            "group": CommandEntry("trimq.cli.nouns.group:command", "Consumer groups: lag, members, reset, skip."),
            "dlq": CommandEntry("trimq.cli.nouns.dlq:command", "Dead letters: inspect and redrive failed messages."),
            "message": CommandEntry("trimq.cli.nouns.message:command", "Messages: list, search, show, cancel delayed."),
            "schedule": CommandEntry("trimq.cli.nouns.schedule:command", "Cron schedules: list, create, delete."),
            "savepoint": CommandEntry("trimq.cli.nouns.savepoint:command", "Savepoints: create, list, replay, delete."),
            "broker": CommandEntry(
                "trimq.cli.nouns.broker:command", "Replica groups: state, settings, leaders, nodes."
            ),
            "machine": CommandEntry("trimq.cli.nouns.machine:command", "Machines: add, replace, remove, maintenance."),
            "account": CommandEntry("trimq.cli.account:account", "Accounts: logins, rights, secrets."),
            "context": CommandEntry("trimq.cli.context:context", "Saved connections: address, login and CA."),
            "certs": CommandEntry("trimq.cli.certs:certs", "Create TLS certificates."),
        },
        "Diagnose": {
            "doctor": CommandEntry("trimq.cli.doctor:doctor", "Check a cluster for problems and suggest fixes."),
            "bench": CommandEntry("trimq.cli.bench:bench", "Measure throughput and latency."),
            "drill": CommandEntry(
                "trimq.cli.drill:drill", "Inject faults into a local cluster and check for data loss."
            ),
        },
        "Back up and migrate": {
            "backup": CommandEntry("trimq.cli.backup:backup", "Save messages, topics, groups and offsets to files."),
            "restore": CommandEntry("trimq.cli.backup:restore", "Restore a backup into an empty cluster."),
            "mirror": CommandEntry("trimq.cli.backup:mirror", "Continuously copy a running cluster to another."),
        },
        "For users of RocketMQ's mqadmin": {
            "admin": CommandEntry(
                "trimq.cli.admin:command", "mqadmin-compatible commands: topicList, updateTopic, ..."
            ),
        },
    },
    params=[
        click.Option(
            ["--context"], metavar="NAME", expose_value=False, callback=remember_context, help="Use a saved context."
        ),
        click.Option(
            ["--version"], is_flag=True, expose_value=False, is_eager=True, callback=_version, help="Show the version."
        ),
    ],
)

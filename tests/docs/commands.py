"""Generates `docs/reference/commands.md` from the commands: run `python -m tests.docs.commands` after a change."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path

import click

import broker.__main__
import namesrv.__main__
from trimq.cli import main

__all__ = ["DOCUMENT", "document"]

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/reference/commands.md"

HEAD = """\
# Commands

<!-- written by `python -m tests.docs.commands` -->

Arguments in brackets are optional, and those that end in `...` can be repeated. Use `-h` for details.
Commands that connect to a cluster, except `cluster` and `drill`, take `-n HOST:PORT` and
[`--context NAME`](operations.md#contexts), and most take `--json`. The exit status is 0 on success, 1 on failure, 2 for
incorrect usage or an inconclusive `drill`, and 130 after Ctrl-C (0 for brokers, name servers and `run`).

## Servers

Both serve until SIGTERM or Ctrl-C.
"""

LOG_LEVEL = "`DEBUG`, `INFO` (default), `WARNING` or `ERROR`"
BROKER = {
    "--config": "`-c FILE`: the configuration of one replica; repeat it to host several replica groups",
    "--namesrv": "`-n HOST:PORT;...`: name servers, instead of the files' `namesrvAddr`",
    "--log-level": LOG_LEVEL,
}
NAMESRV = {
    "--port": "`-p PORT`: default 9876, or the file's `listenPort`",
    "--config": "`-c FILE`: its [configuration](configuration.md#name-server)",
    "--log-level": LOG_LEVEL,
}
COMMON = {"--namesrv", "--context", "--json", "--help", "--version"}


def _server(name: str, reported: str, options: Mapping[str, str]) -> Iterator[str]:
    there = set(re.findall(r"--[a-z][a-z-]+", reported)) - COMMON | ({"--namesrv"} & set(options))
    if there != set(options):
        raise ValueError(
            f"{name}: {', '.join(sorted(there ^ set(options)))} is described in {__name__} or there, not both"
        )
    yield from (f"| `{name}` | option |", "|---|---|")
    yield from (f"| `{option}` | {effect} |" for option, effect in options.items())
    yield ""


def _help(module: object) -> str:
    reported = StringIO()
    with redirect_stdout(reported), suppress(SystemExit):
        module._arguments(["--help"])  # type: ignore[attr-defined]
    return reported.getvalue()


def _commands(command: click.Command, path: str, context: click.Context) -> Iterator[tuple[str, click.Command]]:
    if command.hidden:
        return
    if not isinstance(command, click.Group):
        yield path, command
        return
    for name in command.list_commands(context):
        found = command.get_command(context, name)
        assert found is not None
        yield from _commands(found, f"{path} {name}", context)


def _usage(path: str, command: click.Command) -> str:
    words = [path]
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            name = (parameter.metavar or str(parameter.name).upper()).strip("[].") + " ..." * (parameter.nargs < 0)
            name = name.replace("|", "\\|")  # or it would end the table cell
            words.append(name if parameter.required else f"[{name}]")
        elif isinstance(parameter, click.Option) and not parameter.hidden:
            if COMMON & set(parameter.opts) and not parameter.required:
                continue
            option = " \\| ".join([parameter.opts[0], *parameter.secondary_opts])
            if isinstance(parameter.type, click.Choice) and list(parameter.type.choices) == ["on", "off"]:
                option += " on\\|off"
            elif not parameter.is_flag:
                option += f" {parameter.opts[-1].rpartition('-')[2].upper()}{' ...' if parameter.multiple else ''}"
            words.append(option if parameter.required else f"[{option}]")
    return " ".join(words)


def document() -> str:
    """Return the page. Raises `ValueError` if the servers' options differ from those described here."""
    lines = [HEAD, *_server("trimq-broker", _help(broker.__main__), BROKER)]
    context = click.Context(main, **main.context_settings)  # a command keeps the help option of its first context
    lines += _server("trimq-namesrv", _help(namesrv.__main__), NAMESRV)
    nouns = [name for name in main.list_commands(context) if isinstance(main.get_command(context, name), click.Group)]
    sections: dict[str, list[str]] = {"trimq": [], **{f"trimq {name}": [] for name in nouns}}
    for path, command in _commands(main, "trimq", context):
        section = " ".join(path.split()[:2])
        row = f"| `{_usage(path, command)}` | {command.get_short_help_str(300).rstrip('.')} |"
        sections[section if section in sections else "trimq"].append(row)
    for title, rows in sections.items():
        lines += [f"## {title}", "", "| command | description |", "|---|---|", *rows, ""]
    return "\n".join(lines)


if __name__ == "__main__":
    DOCUMENT.write_text(document(), encoding="utf-8")

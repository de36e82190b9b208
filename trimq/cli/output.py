"""Helpers shared by all commands: options, table and JSON output, and error handling.

Commands print a table, or one JSON document with `--json`. rich is imported only when a table is drawn on a terminal.
Piped output is plain columns.

`run_async` runs an async command, and prints an error as one line without a traceback. The exit status is 0 for
success, 1 for failure, 2 for a usage error (as in click), and 130 if interrupted.
"""

from __future__ import annotations

import sys
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import click

from trimq.cli.connection import namesrv_option
from trimq.escape import escape, safe_json
from trimq.message.names import LOGICAL_GROUP

if TYPE_CHECKING:
    from trimq.client.client import Client

__all__ = [
    "INTERRUPTED",
    "body_fields",
    "broker_label",
    "cancel_on_signal",
    "confirm",
    "echo",
    "echo_wrapped",
    "fail",
    "is_interactive",
    "json_option",
    "move_keys_option",
    "namesrv_option",
    "print_fields",
    "print_json",
    "print_table",
    "progress",
    "queue_label",
    "read_properties",
    "read_time",
    "run_async",
    "with_client",
    "yes_option",
]


T = TypeVar("T")

json_option: Callable[[Any], Any] = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
yes_option: Callable[[Any], Any] = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
move_keys_option: Callable[[Any], Any] = click.option(
    "--force", is_flag=True, help="Move the keys of a strict topic although messages are unfinished."
)

INTERRUPTED = 130
CLIPPED_MIN = 16
"""The minimum useful width of a clipped column."""


def echo(*lines: str, err: bool = False) -> None:
    """Print each argument as exactly one escaped line. All output goes through this, as text may come from clients."""
    click.echo("\n".join(map(escape, lines)), err=err)


def echo_wrapped(label: str, text: str) -> None:
    """Print `label` and `text` as one line. On a terminal, wrap it to the width and indent it past the label."""
    if not sys.stdout.isatty():
        echo(label + text)
        return
    from shutil import get_terminal_size
    from textwrap import wrap

    lines = wrap(
        escape(text),
        get_terminal_size().columns,
        initial_indent=label,
        subsequent_indent=" " * len(label),
        break_long_words=False,  # keep names, addresses and options whole, for copying
        break_on_hyphens=False,
    )
    echo(*lines or [label])


def broker_label(broker: str) -> str:
    """Return a queue's replica group for display, or "logical" for a logical queue, which has no permanent one."""
    return "logical" if broker == LOGICAL_GROUP else broker


def queue_label(broker: str, number: int) -> str:
    """Return a queue's name for tables and options, such as `broker-a:0` or `logical:3`."""
    return f"{broker_label(broker)}:{number}"


def body_fields(body: bytes) -> dict[str, str]:
    """Return a body's JSON fields: `body` as text, plus `body_base64` if the bytes are not valid UTF-8."""
    try:
        return {"body": body.decode()}
    except UnicodeDecodeError:
        return {"body_base64": b64encode(body).decode(), "body": body.decode("utf-8", "backslashreplace")}


def print_json(value: object) -> None:
    """Print one JSON document to standard output."""
    click.echo(safe_json(value, indent=2 if sys.stdout.isatty() else None))


def print_fields(fields: Mapping[str, object]) -> None:
    """Print an aligned `name: value` line for each field that has a value."""
    shown = {name: value for name, value in fields.items() if value not in (None, "")}
    width = max(map(len, shown), default=0) + 1
    for name, value in shown.items():
        echo(f"{name + ':':<{width}} {('yes' if value else 'no') if isinstance(value, bool) else value}")


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str = "", clip: bool = False
) -> None:
    """Print a table with numbers right-aligned. `clip` shortens the last column to fit the terminal."""
    cells = [["" if cell is None else escape(str(cell)) for cell in row] for row in rows]
    title = escape(title)
    numeric = [bool(cells) and all(_is_number(row[at]) for row in cells) for at in range(len(columns))]
    widths = [max(len(row[at]) for row in [list(columns), *cells]) for at in range(len(columns))]
    if sys.stdout.isatty():
        from shutil import get_terminal_size

        width = get_terminal_size().columns
        if clip and (available := width - sum(widths[:-1]) - 2 * (len(widths) - 1)) >= CLIPPED_MIN:
            cells = [[*row[:-1], _clipped(row[-1], available)] for row in cells]
            widths[-1] = min(widths[-1], available)
        if cells and len(columns) > 3 and sum(widths) + 2 * (len(widths) - 1) > width:
            _list(columns, cells, width, title)
        else:
            _draw(columns, cells, numeric, title)
        return
    for row in [list(columns), *cells]:
        parts = [cell.rjust(w) if right else cell.ljust(w) for cell, w, right in zip(row, widths, numeric, strict=True)]
        click.echo("  ".join(parts).rstrip())


@contextmanager
def progress(what: str, total: int | None = None, *, shown: bool = True) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on standard error, if that is a terminal, while the block runs.

    Yields a function to call with each increment. Without a `total`, the bar shows the count and the elapsed time.
    """
    if not shown or not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(escape(what), total=total)

        def advance(moved: int) -> None:
            bar.advance(task, moved)
            if total is None:
                bar.update(task, description=f"{what}: {bar.tasks[task].completed:,.0f}")

        yield advance


def _list(columns: Sequence[str], cells: list[list[str]], width: int, title: str) -> None:
    """Print rows that are too wide for a table as `name: value` lists, so that ids stay unbroken for copying."""
    if title:
        click.echo(title)
    for row in cells:
        lines = [""]
        for field in (f"{name}: {cell}" for name, cell in zip(columns, row, strict=True) if cell):
            if lines[-1] and len(lines[-1]) + len(field) > width:
                lines.append("    ")
            lines[-1] += f"{field}  "
        click.echo("\n".join(line.rstrip() for line in lines))


def _draw(columns: Sequence[str], cells: list[list[str]], numeric: list[bool], title: str) -> None:
    from rich.box import SIMPLE_HEAD
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    # Use `Text`, because rich parses markup in plain strings and would turn `:id:` in a key into an emoji.
    table = Table(
        title=Text(title) if title else None,
        box=SIMPLE_HEAD,
        title_justify="left",
        pad_edge=False,
        show_edge=False,
        padding=(0, 1, 0, 0),
    )
    for name, right in zip(columns, numeric, strict=True):
        table.add_column(name, justify="right" if right else "left", overflow="fold")
    for row in cells:
        table.add_row(*map(Text, row))
    Console().print(table)


def _clipped(text: str, width: int) -> str:
    from rich.cells import cell_len, set_cell_size

    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 3)}..."


def _is_number(text: str) -> bool:
    return text == "" or text.lstrip("-").replace(".", "", 1).isdigit()


def fail(message: str, status: int = 1) -> NoReturn:
    """Print one line to standard error and exit."""
    echo(f"trimq: {message}", err=True)
    sys.exit(status)


def confirm(question: str, *consequences: str, flag: str = "--yes") -> None:
    """Prompt before a destructive action, and exit unless the user confirms.

    Piped input never counts as confirmation, since it may be meant for another command in a script.
    """
    if consequences:
        echo(*consequences, err=True)
    if not is_interactive():
        fail(f"nothing was changed: cannot prompt for confirmation without a terminal, pass {flag} to apply")
    try:
        confirmed = click.confirm(escape(question), err=True)
    except click.Abort:
        click.echo(err=True)
        fail("nothing was changed", INTERRUPTED)
    if not confirmed:
        fail("nothing was changed")


def is_interactive() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def read_properties(texts: Iterable[str], option: str) -> dict[str, str]:
    """Parse an option's NAME=VALUE arguments, or exit with a usage error."""
    found: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals or not name:
            fail(f"{option} {text}: expected NAME=VALUE", 2)
        found[name] = value
    return found


def read_time(text: str, option: str) -> datetime:
    """Parse an option's time argument, or exit with a usage error."""
    from trimq.typed_values import InvalidValue, moment

    try:
        return moment(text, datetime.now())
    except InvalidValue as error:
        fail(f"{option} {error}", 2)


def run_async(command: Callable[[], Awaitable[None]]) -> None:
    """Run a command under Trio, and turn expected errors into a message and an exit status."""
    import trio

    from trimq.errors import TrimqError

    try:
        trio.run(command)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:  # the reader (`| head`) closed the pipe; click exits quietly
        raise
    except (TrimqError, OSError) as error:
        fail(_line(error))
    except BaseExceptionGroup as group:
        leaves = list(_leaves(group))
        if any(isinstance(leaf, KeyboardInterrupt) for leaf in leaves):
            sys.exit(INTERRUPTED)
        if not all(isinstance(leaf, TrimqError | OSError) for leaf in leaves):
            raise
        if isinstance(leaves[0], BrokenPipeError):
            raise leaves[0] from None
        fail(_line(leaves[0]))


@contextmanager
def cancel_on_signal() -> Iterator[None]:
    """Cancel the block on SIGTERM or SIGINT so that it can clean up, then let the signal take its usual effect.

    A second signal takes effect immediately. Trio's signal receiver cannot do that while a full pipe blocks the event
    loop.
    """
    import signal
    import threading

    import trio

    scope, token = trio.CancelScope(), trio.lowlevel.current_trio_token()
    numbers = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
    previous = {number: handler for number in numbers if (handler := signal.getsignal(number)) != signal.SIG_IGN}
    received: list[int] = []

    def restore() -> None:
        for number, handler in previous.items():
            signal.signal(number, handler)

    def on_signal(number: int, _frame: object) -> None:
        restore()
        received.append(number)
        token.run_sync_soon(scope.cancel)

    for number in previous:
        signal.signal(number, on_signal)
    try:
        with scope:
            yield
    finally:
        restore()
    if received:
        signal.raise_signal(received[0])


def with_client(namesrv: str, call: Callable[[Client], Awaitable[T]]) -> T:
    """Run `call` with a client and return its result. Errors are handled as in `run_async`."""
    from trimq.client.client import connect

    results: list[T] = []

    async def run() -> None:
        async with connect(namesrv) as mq:
            results.append(await call(mq))

    run_async(run)
    return results[0]


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _line(error: BaseException) -> str:
    """Format an error as one line, replacing default advice that is meant for programs."""
    from trimq.errors import Busy, NotStored, SendUnknown

    text = str(error)
    for kind, advice in (
        (SendUnknown, "the message may have been stored: check before resending it"),
        (NotStored, "nothing was stored"),
        (Busy, "try again later"),
    ):
        if isinstance(error, kind) and error.advice == kind.default_advice:
            text = f"{error.message} ({advice})"
    return " ".join((text or type(error).__name__).split())

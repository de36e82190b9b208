"""Common parts of commands: options, output as a table or JSON, and errors as one line with an exit status.

Commands print a table for people, or one JSON document for programs (`--json`). rich is imported only when a table is
drawn, and only decorates on a terminal: piped output is plain columns.

`run_async` runs an async command. Errors print one clear line and no traceback. Exit statuses: 0 done, 1 it failed (the
line says why and what to do), 2 wrong usage (click's), 130 interrupted.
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

if TYPE_CHECKING:
    from trimq.client.client import Client

__all__ = [
    "INTERRUPTED",
    "body_fields",
    "cancel_on_signal",
    "confirm",
    "echo",
    "fail",
    "json_option",
    "namesrv_option",
    "print_fields",
    "print_json",
    "print_table",
    "progress",
    "read_properties",
    "read_time",
    "run_async",
    "with_client",
    "yes_option",
]


T = TypeVar("T")

json_option: Callable[[Any], Any] = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
yes_option: Callable[[Any], Any] = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")

INTERRUPTED = 130
CLIPPED_MIN = 16
"""A narrower column would say nothing."""


def echo(*lines: str, err: bool = False) -> None:
    """Print each argument as exactly one line. Commands print through this, since text may come from any client."""
    click.echo("\n".join(map(escape, lines)), err=err)


def body_fields(body: bytes) -> dict[str, str]:
    """A message body for JSON: `body` as text, and `body_base64` if the bytes are not valid UTF-8."""
    try:
        return {"body": body.decode()}
    except UnicodeDecodeError:
        return {"body_base64": b64encode(body).decode(), "body": body.decode("utf-8", "backslashreplace")}


def print_json(value: object) -> None:
    """One JSON document on standard output."""
    click.echo(safe_json(value, indent=2 if sys.stdout.isatty() else None))


def print_fields(fields: Mapping[str, object]) -> None:
    """One aligned `name: value` line for each field that has a value."""
    shown = {name: value for name, value in fields.items() if value not in (None, "")}
    width = max(map(len, shown), default=0) + 1
    for name, value in shown.items():
        echo(f"{name + ':':<{width}} {('yes' if value else 'no') if isinstance(value, bool) else value}")


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str = "", clip: bool = False
) -> None:
    """Columns on standard output; numbers are right-aligned. `clip` shortens the last one to fit a terminal."""
    cells = [["" if cell is None else escape(str(cell)) for cell in row] for row in rows]
    title = escape(title)
    numeric = [bool(cells) and all(_is_number(row[at]) for row in cells) for at in range(len(columns))]
    widths = [max(len(row[at]) for row in [list(columns), *cells]) for at in range(len(columns))]
    if sys.stdout.isatty():
        from shutil import get_terminal_size

        width = get_terminal_size().columns
        if clip and (room := width - sum(widths[:-1]) - 2 * (len(widths) - 1)) >= CLIPPED_MIN:
            cells = [[*row[:-1], _clipped(row[-1], room)] for row in cells]
            widths[-1] = min(widths[-1], room)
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
    """A bar on standard error while the block runs; nothing where that is no terminal.

    Call what it gives with each advance. Without a `total` it shows how much there was, and since when.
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
    """Rows that are too wide for a table, each over some lines: an id that is folded could not be copied."""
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

    # `Text` stands as it is: in a plain string rich sees markup, and `:id:` in a key becomes a picture.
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
    """Print one line on standard error and end the command."""
    echo(f"trimq: {message}", err=True)
    sys.exit(status)


def confirm(question: str, *consequences: str) -> None:
    """Ask before a destructive action, and end the command unless the answer is yes.

    Piped input is never taken for an answer: it may be meant for another command of a script.
    """
    if consequences:
        echo(*consequences, err=True)
    if not _interactive():
        fail("nothing was changed: there is no terminal to ask for confirmation, so add --yes")
    try:
        confirmed = click.confirm(escape(question), err=True)
    except click.Abort:
        click.echo(err=True)
        fail("nothing was changed", INTERRUPTED)
    if not confirmed:
        fail("nothing was changed")


def _interactive() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def read_properties(texts: Iterable[str], option: str) -> dict[str, str]:
    """The properties that an option gives as NAME=VALUE; anything else ends the command as wrong usage."""
    found: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals or not name:
            fail(f"{option} {text}: NAME=VALUE is needed", 2)
        found[name] = value
    return found


def read_time(text: str, option: str) -> datetime:
    """The time that an option names; what is none ends the command as wrong usage."""
    from trimq.typed_values import Unclear, moment

    try:
        return moment(text, datetime.now())
    except Unclear as error:
        fail(f"{option} {error}", 2)


def run_async(command: Callable[[], Awaitable[None]]) -> None:
    """Run under Trio until it is done."""
    import trio

    from trimq.errors import TrimqError

    try:
        trio.run(command)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:  # our reader (`| head`) has seen enough; click ends the command quietly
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
    """Cancel the block on SIGTERM or SIGINT, so that it can clean up, then let the signal take its usual effect.

    A second signal acts at once. Trio's signal receiver could not do that while a full pipe blocks the event loop.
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
    """The result of one call of the library; an error ends the command as in `run_async`."""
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
    """An error as one line. Default advice is for programs, so some errors get other advice here."""
    from trimq.errors import Busy, NotStored, SendUnknown

    text = str(error)
    for kind, advice in (
        (SendUnknown, "it may have been stored: check before you send it again"),
        (NotStored, "nothing was stored"),
        (Busy, "try again later"),
    ):
        if isinstance(error, kind) and error.advice == kind.default_advice:
            text = f"{error.message} ({advice})"
    return " ".join((text or type(error).__name__).split())

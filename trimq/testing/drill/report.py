"""What a drill prints when it ends."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from rich.table import Table


class Result(Protocol):
    """The part that the results of all drills have in common."""

    invalid: str
    examples: list[str]
    first_errors: list[str]

    @property
    def exit_status(self) -> int: ...


def print_report(table: Table, result: Result, *, passed: str) -> None:
    """Print a table of counts, the first errors and violations, and the verdict."""
    from rich.console import Console

    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(table)
    for error in result.first_errors:
        console.print(error, style="dim", markup=False)
    for example in result.examples:
        console.print(example, style="red", markup=False)
    words = {0: f"[bold green]passed[/]: {passed}", 1: "[bold red]FAILED[/]"}
    console.print(words.get(result.exit_status, f"[yellow]inconclusive[/]: {result.invalid}"))


@contextmanager
def plain_interrupt() -> Iterator[None]:
    """Report Ctrl-C without the nested traceback of an exception group."""
    try:
        yield
    except BaseExceptionGroup as group:
        if group.split(KeyboardInterrupt)[1] is None:
            raise KeyboardInterrupt from None
        raise

"""Every command and option is documented, and every documented command exists."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

from tests.docs.commands import DOCUMENT, document
from trimq.cli import main

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def test_the_page_is_up_to_date() -> None:
    assert DOCUMENT.read_text(encoding="utf-8") == document(), "run: python -m tests.docs.commands"


def problem(line: str) -> str:
    """Return the error in a command line, or "" if it is valid."""
    words = line.split()[1:]
    command: click.Command = main
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(click.Context(command), words[0])
        if found is None and words[0] != "...":
            return f"{line}: no command {words[0]}"
        if found is None:
            return ""
        command = found
        words.pop(0)
    known = {option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)}
    options = [re.sub(r"[^\w-].*", "", word) for word in words if re.match(r"--?[a-z]", word)]
    wrong = [option for option in options if option not in {*known, "-h", "--help"}]
    return f"{line}: no option {', '.join(wrong)}" if wrong else ""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_that_are_shown_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    lines = re.findall(
        r"^(?:.*\| )?(trimq [^#|\n]*)", "\n".join(re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)), re.M
    )
    lines += re.findall(r"`(trimq [^`]*)`", text.replace("\n", " "))
    assert not [found for found in map(problem, lines) if found]


def test_a_nonexistent_command_is_detected() -> None:
    assert problem("trimq admin groups list")
    assert problem("trimq admin group list --everything")
    assert not problem("trimq admin group list -g NAME")

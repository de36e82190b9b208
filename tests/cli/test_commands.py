"""The `trimq` command line in general: startup time, completeness and usage errors."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
import trio
from click.testing import CliRunner

from tests.cli.helpers.commands import commands
from trimq.cli import main
from trimq.cli.admin import command as admin
from trimq.cli.output import print_table, progress, run_async
from trimq.cli.shared.dead_letters import _content
from trimq.errors import NoRoute


def test_every_listed_command_loads_and_explains_itself() -> None:
    paths = [path for path, _ in commands(main)]
    group = {path[2] for path in paths if path[:2] == ("admin", "group") and len(path) == 3}
    assert group == {
        "list", "create", "add-replica", "promote-learner", "remove-replica", "transfer", "set-strategy", "promote",
        "trust-log", "drain", "remove", "sync",
    }  # fmt: skip
    for path in paths:
        result = CliRunner().invoke(main, [*path, "--help"])
        assert result.exit_code == 0, result.output
        assert "Usage:" in result.output
        assert CliRunner().invoke(main, [*path, "-h"]).output == result.output
        assert max(map(len, result.output.splitlines())) <= 80, result.output


def test_every_admin_command_takes_a_name_server_and_prints_json() -> None:
    for path, command in commands(main):
        if path[:1] == ("admin",) and not isinstance(command, click.Group):
            options = {option for parameter in command.params for option in parameter.opts}
            reads_a_file = path == ("admin", "diverged", "list")
            assert ({"--json"} if reads_a_file else {"-n", "--namesrv", "--json"}) <= options, path


def test_help_imports_nothing_heavy() -> None:
    script = (
        "import sys; from trimq.cli import main\n"
        "try: main(['--help'])\n"
        "except SystemExit: pass\n"
        "print([m for m in ('trio', 'anyio', 'rich', 'asyncio', 'msgspec', 'broker', 'raft') if m in sys.modules])"
    )
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    assert "standalone" in output
    assert output.splitlines()[-1] == "[]"


def test_the_help_describes_a_few_commands_that_exist_and_names_all() -> None:
    common, _, named = CliRunner().invoke(main, ["--help"]).output.partition("All commands:")
    described = re.findall(r"(?m)^  (\w+(?: \w+)?)  ", common)
    assert 15 <= len(described) <= 25
    assert not [each for each in described if CliRunner().invoke(main, [*each.split(), "-h"]).exit_code]
    assert re.findall(r"\w+", named.partition(".")[0]) == main.list_commands(click.Context(main))


@pytest.mark.parametrize("wrong", [["sned"], ["admin", "topicLst"]])
def test_a_mistyped_command_gets_a_suggestion(wrong: list[str]) -> None:
    result = CliRunner().invoke(main, wrong)
    assert result.exit_code == 2
    assert "Did you mean" in result.output


def test_a_missing_name_server_gives_a_one_line_error_with_advice() -> None:
    result = CliRunner().invoke(main, ["admin", "clusterList", "-n", "127.0.0.1:1"])
    assert result.exit_code == 1
    lines = result.output.splitlines()
    assert len(lines) == 1
    assert lines[0].startswith("trimq: cannot reach any name server: cannot connect to 127.0.0.1:1: Connection refused")
    assert "-n HOST:PORT" in lines[0]


def test_an_invalid_address_is_named() -> None:
    result = CliRunner().invoke(main, ["admin", "topicList", "-n", "nonsense"])
    assert result.exit_code == 1
    assert "'nonsense' is not a valid address: expected host:port" in result.output
    assert "check its address" not in result.output


def test_errors_inside_nurseries_are_still_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    async def fail() -> None:
        async with trio.open_nursery():
            raise NoRoute("first\nproblem", advice="do this")

    with pytest.raises(SystemExit) as exit_:
        run_async(fail)
    assert exit_.value.code == 1
    assert capsys.readouterr().err == "trimq: first problem (do this)\n"


def test_internal_errors_keep_their_traceback() -> None:
    async def fail() -> None:
        async with trio.open_nursery():
            raise ZeroDivisionError

    with pytest.raises(ExceptionGroup):
        run_async(fail)


def test_piped_tables_are_plain_aligned_columns(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["name", "count"], [["a", 1], ["longer", 100], ["none", None]])
    assert capsys.readouterr().out == "name    count\na           1\nlonger    100\nnone\n"


def test_terminal_tables_show_markup_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdout", terminal)
    print_table(["topic"], [["[bold]x[/bold]"], ["%RETRY%g"]], title="topics")
    print_table(["key"], [["a customer's user:id:5"], ["C:\\"]], title="[fe80::1]:9876")
    assert "[bold]x[/bold]" in terminal.getvalue()
    assert "user:id:5" in terminal.getvalue()
    assert "C:\\ " in terminal.getvalue()
    assert "[fe80::1]:9876" in terminal.getvalue()


def test_unprintable_characters_are_escaped() -> None:
    script = (
        "import click; from trimq.cli import main\n"
        "main.get_command = lambda *_: click.Command('x', callback=lambda: click.echo('\u4f60'))\n"
        "main(['send'])"
    )
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert (done.returncode, done.stdout) == (0, "\\u4f60\n"), done.stderr


def test_the_version_is_the_packages(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["--version"])
    assert result.exit_code == 0
    assert result.output.startswith("trimq ")
    assert json.dumps(result.output)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--from", "12/18/2026"], "trimq: --from 12/18/2026: expected a time like 2031-05-01T12:00"),
        (
            ["--until", "1766016000"],
            "trimq: --until 1766016000: a number must be milliseconds since 1970, with 13 digits",
        ),
        (["--sql", ""], "trimq: --sql must not be empty"),
        (["-t", " "], "trimq: --tag must not be empty"),
        (["-t", "a|b"], "trimq: --tag a|b: separate tags with two bars, such as 'paid || sent'"),
    ],
)
def test_invalid_consume_arguments_are_a_usage_error(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(main, ["consume", "T", "-n", "127.0.0.1:1", *arguments])
    assert result.exit_code == 2
    assert result.output.startswith(message)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--set", "colour"], "trimq: --set colour: expected NAME=VALUE"),
        (["--body", "@missing.txt"], "trimq: --body @missing.txt: No such file or directory"),
    ],
)
def test_an_unparsable_dead_letter_edit_is_a_usage_error(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(main, ["admin", "dlq", "edit", "-g", "g", "-i", "1", "-n", "127.0.0.1:1", *arguments])
    assert (result.exit_code, result.output) == (2, f"{message}\n")


@pytest.mark.parametrize(
    ("saved", "body"),
    [
        ("{…}".encode("utf-8-sig"), "{…}".encode()),
        ("{…}".encode("utf-16"), "{…}".encode()),
        ("配置".encode("gbk"), "配置".encode("gbk")),
        (b"\xff\xfe\0\1\2", b"\xff\xfe\0\1\2"),
        (b"PK\0\1", b"PK\0\1"),
    ],
)
def test_a_new_body_is_read_from_its_file_in_any_encoding(saved: bytes, body: bytes, tmp_path: Path) -> None:
    (tmp_path / "body").write_bytes(saved)
    assert _content(f"@{tmp_path / 'body'}") == body


@pytest.mark.parametrize("arguments", [["--from", "First"], ["--from", "1h"], ["--from", "now"], ["-t", "a｜｜b"]])
def test_valid_consume_arguments_reach_the_name_server(arguments: list[str]) -> None:
    result = CliRunner().invoke(main, ["consume", "T", "-n", "127.0.0.1:1", "--no-follow", *arguments])
    assert result.exit_code == 1
    assert "cannot reach any name server" in result.output


class _Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_long_work_shows_its_progress_on_a_terminal_only(monkeypatch: pytest.MonkeyPatch) -> None:
    for stream, shown in ((_Terminal(), True), (io.StringIO(), False)):
        monkeypatch.setattr(sys, "stderr", stream)
        with progress("sending", 4) as moved:
            moved(3)
        assert ("sending" in stream.getvalue()) is shown


@pytest.mark.parametrize("width", [40, 41, 60])
def test_a_table_fits_the_terminal_and_its_ids_stay_whole(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal, row = _Terminal(), ["7F" * 16, "t" * width, "1", "2"]
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("COLUMNS", "80")
    print_table(["id", "topic", "a", "b"], [row])
    shown = click.unstyle(terminal.getvalue())
    assert max(map(len, shown.splitlines())) <= 80
    assert set(row) <= set(shown.split())


def test_a_shell_completes_commands() -> None:
    requested = {"_TRIMQ_COMPLETE": "bash_complete", "COMP_WORDS": "trimq admin purge", "COMP_CWORD": "2"}
    assert CliRunner().invoke(main, env=requested).stdout == "plain,purgeTopic\n"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("T -o", "-t T -o"), ("-o true -t T", "-o -t T"), ("T -o false", "-t T"), ("-t -o -o false", "-t -o")],
)
def test_flags_may_have_a_value_as_in_mqadmin(typed, meant):
    assert admin.resolve_command(click.Context(admin), ["updateTopic", *typed.split()])[2] == meant.split()

"""Names that operators see: savepoints and dead letters with their aliases, logical queues, and wrapped findings."""

from __future__ import annotations

import json
import sys

import pytest
from click.testing import CliRunner

import trimq.blocking
from trimq.admin.dead_letters import Buried, DeadLetterMessage
from trimq.admin.history import Cut, Savepoint
from trimq.cli import main
from trimq.cli.output import echo_wrapped


def run(*arguments: str) -> str:
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_the_released_class_names_are_aliases() -> None:
    assert Cut is Savepoint
    assert Buried is DeadLetterMessage


def test_both_spellings_of_the_savepoint_methods_work(namesrv: str) -> None:
    with trimq.blocking.connect(namesrv) as mq:
        admin = mq.admin
        admin.create_topic("saved", queues=1)
        queue = mq.send("saved", b"x").queue
        created = [admin.create_savepoint("a"), admin.create_cut("b")]
        assert admin.savepoints() == admin.cuts() == created
        assert admin.savepoint_offsets("b", "saved") == admin.cut_offsets("a", "saved") == {queue: 1}
        assert admin.delete_savepoint("b")
        assert admin.delete_cut("a")
        assert admin.savepoints() == []


def test_the_old_savepoint_command_name_is_a_hidden_alias(namesrv: str) -> None:
    run("admin", "cut", "create", "noon", "-n", namesrv)
    listed = json.loads(run("admin", "savepoint", "list", "-n", namesrv, "--json"))
    assert [each["name"] for each in listed] == ["noon"]
    assert run("admin", "savepoint", "delete", "noon", "-n", namesrv) == "deleted savepoint noon\n"
    words = run("admin", "--help").split()
    assert "savepoint" in words
    assert "cut" not in words


def test_send_and_consume_call_a_logical_queue_logical(namesrv: str) -> None:
    run("topic", "spread", "movable", "--queues", "1", "--yes", "-n", namesrv)
    assert run("send", "movable", "hi", "-n", namesrv).endswith(" in movable, logical queue 0, offset 0\n")
    assert run("consume", "movable", "--no-follow", "-n", namesrv) == "logical:0@0 hi\n"


@pytest.mark.parametrize(
    ("terminal", "lines"),
    [
        (False, ["  next: start it, or run trimq broker remove-replica"]),
        (True, ["  next: start it, or run trimq", "        broker remove-replica"]),
    ],
)
def test_findings_wrap_only_on_a_terminal(
    terminal: bool, lines: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    echo_wrapped("  next: ", "start it, or run trimq broker remove-replica")
    assert capsys.readouterr().out.splitlines() == lines

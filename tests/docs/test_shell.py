"""The manual's shell blocks: all commands parse, and some run here.

Blocks that need a package registry, other languages or the usual ports run in `tests/interop/test_manual.py`.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import click
import pytest

import namesrv.config
from broker.config import load_config
from tests.docs.blocks import PAGES, ROOT, Block, blocks, declared_blocks, lines_of
from tests.docs.helpers import examples
from trimq.cli import main
from trimq.standalone import BrokerThread

OF_THE_SYSTEM = {"export", "kill", "printf", "seq", "pip", "python3", ".", "kubectl", "docker", "prometheus"}
OF_THE_SYSTEM |= {"gunicorn", "uvicorn"}

ONE_COMMAND = Block("../README", "deploy/run3.sh")
EXAMPLES = Block("reference/install", "python examples/")
BACKUP = Block("reference/backup", "trimq backup")
THIS_SUITE = Block("internals/contributing", "tests/run.sh")
"""The command that runs these tests."""


def commands(block: str) -> list[list[str]]:
    """Split a block into commands, and each command into words."""
    found: list[list[str]] = []
    for line in block.splitlines():
        words = list(shlex.shlex(line, posix=True, punctuation_chars="|&;"))
        part: list[str] = []
        for word in [*shlex.split(line, comments=True), "|"] if not set("|&;") & set("".join(words)) else [*words, "|"]:
            if set(word) <= set("|&;"):
                found += [part] if part else []
                part = []
            else:
                part.append(word)
    return found


def check_trimq(arguments: list[str]) -> None:
    """Raises `click.UsageError` if the command would reject its arguments."""
    command: click.Command | None = main
    name: str | None = "trimq"
    context: click.Context | None = None
    while command is not None:
        context = command.make_context(name, arguments, parent=context)
        if not isinstance(command, click.Group):
            return
        name, command, arguments = command.resolve_command(context, [*context._protected_args, *context.args])


@pytest.mark.parametrize("page", PAGES)
def test_every_command_exists(page: str) -> None:
    for block in blocks(page, "sh", "bash"):
        for words in commands(block):
            program = words[0]
            if program == "trimq":
                check_trimq(words[1:])
            elif program == "python" and words[1] == "-m":
                assert words[2] in ("pip", "grpc_tools.protoc") or find_spec(words[2]), words
            elif program == "python":
                assert any((folder / words[1]).is_file() for folder in (ROOT, *ROOT.glob("examples/*_shop"))), words
            elif "/" in program and not program.startswith("/"):
                assert os.access(ROOT / program, os.X_OK), words
            else:
                assert program.startswith(("/opt/", "trimq-")) or program in OF_THE_SYSTEM, words


@pytest.mark.parametrize("page", ["README.md", "docs/guide/getting-started.md"])
def test_the_chinese_page_has_the_same_commands(page: str) -> None:
    chinese = page.replace(".md", ".zh.md")
    for language in ("sh", "python", "console", "pycon"):
        there, here = (blocks(each, language) for each in (chinese, page))
        assert [re.sub(" *#.*", "", each) for each in there] == [re.sub(" *#.*", "", each) for each in here]


@pytest.mark.parametrize("page", PAGES)
def test_every_setting_is_known(page: str, tmp_path: Path) -> None:
    for number, block in enumerate(blocks(page, "properties")):
        path = tmp_path / f"{number}.conf"
        path.write_text(block.replace('"..."', '"a secret"'))
        of_a_broker = load_config(path, defaults={"brokerName": "b"}, environment={}).notices
        assert not of_a_broker or not namesrv.config.read(path)[1], of_a_broker


def shell(script: str, **environment: str) -> str:
    """Run a block as a user does, with this environment's commands."""
    there = Path(sys.executable).parent
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", script],
        cwd=ROOT,
        env={**os.environ, "PATH": f"{there}:{os.environ['PATH']}", **environment},
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    assert done.returncode == 0, script + done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_the_first_examples(mq: BrokerThread) -> None:
    assert "billing order 42" in shell(EXAMPLES.text, NAMESRV_ADDR=mq.namesrv)


@pytest.mark.slow
def test_a_backup_is_restored_into_another_cluster(mq: BrokerThread, tmp_path: Path) -> None:
    backup, restore = BACKUP.lines
    shell(f"cd {tmp_path}\ntrimq send orders lamp\n{backup}", NAMESRV_ADDR=mq.namesrv)
    with BrokerThread() as other:
        shell(f"cd {tmp_path}\n{restore}", NAMESRV_ADDR=other.namesrv)
        assert "lamp" in shell("trimq consume orders --no-follow", NAMESRV_ADDR=other.namesrv)


@pytest.mark.slow
def test_one_command_starts_three_nodes_and_sends_through_them(tmp_path: Path) -> None:
    up, down = (f"{ONE_COMMAND.lines[0]}{verb} --dir {tmp_path / 'run3'}" for verb in ("", " down"))
    try:
        assert "1000 messages sent" in shell(f"{up} --base-port 0")
    finally:
        shell(down)


@pytest.mark.parametrize("page", [page for page in PAGES if ".zh." not in page and "/api/" not in page])
def test_every_block_is_run_by_a_test(page: str) -> None:
    run = [block.text for block in declared_blocks()] + blocks(page, "properties")
    if page in (*examples.PAGES, "docs/internals/simulation.md", "docs/reference/testing.md"):
        run += blocks(page, "python")
    if page.startswith("docs/guide/"):
        run += blocks(page, "python", "diff", "console", "pycon")
    known = {line for block in run for line in lines_of(block)}
    others = [line for block in blocks(page, r"(?!text)\w+") for line in lines_of(block) if line not in known]
    assert not others, "name its `Block` in tests/interop/test_manual.py and run it there; output is marked ```text"

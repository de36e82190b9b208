"""Runs the manual's Python blocks, page by page, against one `trimq standalone`.

A block that calls `trio.run` is a complete program. Any other runs inside `async with trimq.connect() as mq`, with
`trio` and `trimq` imported, and shares variables with the blocks before it. An endless block is cancelled once each of
its `print` calls has run.
"""

from __future__ import annotations

import ast
import inspect
import os
import re
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

import trimq
from tests.docs.helpers.examples import PAGES

ROOT = Path(__file__).resolve().parents[2]
DEFAULT_ADDRESS = "127.0.0.1:9876"
WITHIN_S = 15


@pytest.fixture(scope="module")
def namesrv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The name server's address of a running `trimq standalone`."""
    command = [sys.executable, "-m", "trimq.cli", "standalone", "--port", "0", "--dir"]
    with subprocess.Popen(
        [*command, str(tmp_path_factory.mktemp("standalone"))],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as process:
        try:
            assert process.stdout is not None
            assert select.select([process.stdout], [], [], 30)[0], "not ready"
            found = re.match(r"ready: name server ([\d.]+:\d+)", process.stdout.readline())
            assert found is not None
            yield found[1]
        finally:
            process.send_signal(signal.SIGINT)


def blocks(page: str) -> list[str]:
    """The Python blocks of a page, each with its line numbers in the page."""
    text = (ROOT / page).read_text(encoding="utf-8")
    found = re.finditer(r"^```python\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    return ["\n" * text.count("\n", 0, block.start(1)) + block[1] for block in found]


class Printed:
    """Replaces `print` in a block. `done` is set once every call has been reached."""

    def __init__(self, tree: ast.Module) -> None:
        calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
        self.missing = {call.lineno for call in calls if isinstance(call.func, ast.Name) and call.func.id == "print"}
        self.done = trio.Event()

    def __call__(self, *words: object) -> None:
        frame = inspect.currentframe()
        assert frame is not None
        assert frame.f_back is not None
        print(f"{frame.f_back.f_lineno}:", *words)
        self.missing.discard(frame.f_back.f_lineno)
        if not self.missing:
            self.done.set()


async def run_block(source: str, page: str, names: dict[str, Any]) -> None:
    tree = ast.parse(source)
    names["print"] = printed = Printed(tree)
    code = compile(tree, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if not code.co_flags & inspect.CO_COROUTINE:
        await trio.to_thread.run_sync(exec, code, names)
        assert not printed.missing, f"{page}: never printed in lines {sorted(printed.missing)}"
        return
    async with trio.open_nursery() as nursery:

        async def until_printed() -> None:
            await printed.done.wait()
            await trio.sleep(0.05)
            nursery.cancel_scope.cancel()

        nursery.start_soon(until_printed)
        await eval(code, names)
        nursery.cancel_scope.cancel()
    assert not printed.missing, f"{page}: never printed in lines {sorted(printed.missing)}"


@pytest.mark.parametrize("page", PAGES)
def test_the_examples_of_a_page_run(page: str, namesrv: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NAMESRV_ADDR", namesrv)

    async def run_all() -> None:
        async with trimq.connect() as mq:
            names: dict[str, Any] = {"__name__": "__main__", "trio": trio, "trimq": trimq}
            for source in blocks(page):
                names["mq"] = mq  # blocks that connect for themselves leave another one there
                line = len(source) - len(source.lstrip("\n")) + 1
                with trio.move_on_after(WITHIN_S) as scope:
                    await run_block(source.replace(DEFAULT_ADDRESS, namesrv), page, names)
                assert not scope.cancelled_caught, f"{page}:{line} takes longer than {WITHIN_S} s"

    trio.run(run_all)


@pytest.mark.slow
def test_the_simulated_example_runs() -> None:
    """Runs in a separate process, because a simulation takes over Trio's scheduler."""
    (source,) = blocks("docs/internals/simulation.md")
    done = subprocess.run([sys.executable, "-c", source], env={**os.environ, "PYTHONPATH": str(ROOT)}, check=False)
    assert done.returncode == 0


@pytest.mark.long
def test_the_tests_of_the_page_about_testing_pass(tmp_path: Path) -> None:
    found = blocks("docs/reference/testing.md")
    for number, source in enumerate(found):
        (tmp_path / f"test_{number}.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-p", "no:cacheprovider", str(tmp_path)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert f"{len(found)} passed" in done.stdout

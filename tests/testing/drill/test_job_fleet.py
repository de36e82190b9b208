"""The job drill reads its workers' journals while they grow, and notices a worker that exits."""

from __future__ import annotations

import shutil
from pathlib import Path

import trio

from trimq.testing.drill.jobs.fleet import Journal, open_fleet
from trimq.testing.drill.jobs.history import Ending, JobHistory


def test_a_line_is_read_once_it_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, "w0")
    text = '{"event": "started", "at": 1, "run": 0, "job": 7, "number": 2}\n{"event": "failed", "at": 3, "run": 0}\n'
    path.write_text(text[:-5])
    [attempt] = journal.read()
    assert (attempt.job, attempt.number, attempt.started_at, attempt.ending) == (7, 2, 1, None)
    path.write_text(text)
    assert journal.read() == []
    assert (attempt.ending, attempt.ended_at) == (Ending.FAILED, 3)


def test_a_worker_that_exits_by_itself_is_recorded(tmp_path: Path) -> None:
    history = JobHistory()

    async def main() -> None:
        async with open_fleet(tmp_path, "unused", history) as fleet:
            await fleet.start(python=shutil.which("true") or "true")
            with trio.fail_after(30):
                while fleet.running:  # noqa: ASYNC110
                    await trio.sleep(0.01)

    trio.run(main)
    assert history.bad_exits == [f"worker w0 exited by itself with status 0: see {tmp_path / 'w0' / 'log'}"]

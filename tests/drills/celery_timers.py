"""Celery's scheduled tasks across worker restarts and a failover: `python -m tests.drills.celery_timers`.

Stores many tasks that are due tomorrow, and some that come due during the drill, of which a tenth are revoked. It then
restarts the worker repeatedly, times an immediate task after each start, and kills the leader halfway through. At the
end, each of tomorrow's tasks must be pending exactly once. The others must have run, except the revoked ones, and none
early.
"""

from __future__ import annotations

import argparse
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from time import monotonic  # noqa: TID251

from celery import Celery

from tests.celery_transport.support import make_app, notes, running_worker, until
from tests.support.processes import local_cluster
from trimq import blocking
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster

SENDERS = 64
DUE = 1_000
"""Tasks that come due during the drill."""
SECONDS_PER_RESTART = 4
OPTIONS = ("-c", "1", "--without-mingle")


def schedule(app: Celery, etas: dict[str, datetime]) -> None:
    def send(id: str) -> None:
        app.send_task("punctual", [id, etas[id].timestamp()], eta=etas[id], task_id=id)

    with ThreadPoolExecutor(SENDERS) as threads:
        list(threads.map(send, etas))


def time_task(app: Celery, folder: Path, word: str) -> float:
    """Return the milliseconds from sending a task until it has run, polled every 50 ms."""
    began = monotonic()
    app.send_task("note", [word])
    until(lambda: word in notes(folder), 600)
    return (monotonic() - began) * 1e3


def drill(cluster: LocalCluster, folder: Path, *, tasks: int, restarts: int) -> str:
    url = f"trimq://{cluster.namesrv_address}"
    with make_app(url, broker_pool_limit=SENDERS) as app, blocking.connect(cluster.namesrv_address) as mq:
        with running_worker(url, folder, *OPTIONS):
            before = [time_task(app, folder, f"before{number}") for number in range(5)]

        tomorrow = datetime.now(UTC) + timedelta(days=1)
        waiting = {f"w{number}": tomorrow + timedelta(milliseconds=100 * number) for number in range(tasks)}
        schedule(app, waiting)
        print(f"{tasks:,} tasks are stored", flush=True)
        first, step = datetime.now(UTC) + timedelta(seconds=30), timedelta(seconds=restarts * SECONDS_PER_RESTART / DUE)
        due = {f"d{number}": first + number * step for number in range(DUE)}
        revoked = list(due)[DUE // 2 :: 5]
        schedule(app, due)
        app.control.revoke(revoked)

        during = []
        for restart in range(restarts):
            with running_worker(url, folder, *OPTIONS):
                if restart == restarts // 2:
                    leader = status.query(cluster)[cluster.groups[0]].leader
                    cluster.kill(leader)
                    cluster.start(leader)
                time_task(app, folder, f"behind{restart}")  # clears the backlog from while no worker ran
                during.append(time_task(app, folder, f"during{restart}"))

        with running_worker(url, folder, *OPTIONS):
            expected = {f"revoked:{id}" if id in revoked else id for id in due}
            until(lambda: expected <= set(notes(folder)), 600)
        timers = mq.admin.timers("celery", limit=2 * tasks)
        assert sorted(each.keys[0] for each in timers) == sorted(waiting)
        with mq.admin.dead_letters("celery") as letters:
            assert not list(letters.read())

    ran = Counter(notes(folder))
    assert ran.keys().isdisjoint(["early", *revoked, *waiting])
    return (
        f"After {restarts} restarts and a leader kill, {len(timers):,} tasks wait. Of {DUE:,} that came due, "
        f"{len(revoked)} were revoked and did not run; the others ran, {sum(ran[id] > 1 for id in due)} of them twice. "
        f"An immediate task took {median(before):.0f} ms before, and {median(during):.0f} ms with the timers "
        f"(medians; at most {max(during):.0f} ms)."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--restarts", type=int, default=20)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, local_cluster(Path(name) / "cluster", groups=1) as cluster:
        print(drill(cluster, Path(name), tasks=given.tasks, restarts=given.restarts))


if __name__ == "__main__":
    main()

"""Tasks in programs without an event loop, through the outbox, and in users' tests. These use a real broker."""

import sqlite3
from contextlib import closing

import anyio
import pytest

from trimq import outbox
from trimq.app import App
from trimq.testing.service import open_service


def calculator(namesrv):
    app = App(namesrv)

    @app.task
    def add(a: int, b: int) -> int:
        return a + b

    @app.task
    def add_twice(a: int) -> int:
        return add.blocking.send(a, a).result(timeout=30)

    return app, add, add_twice


def test_a_process_that_only_sends_needs_no_setup(mq):
    (_, add, add_twice), (worker, _, _) = calculator(mq.namesrv), calculator(None)
    job = add.blocking.send(1, 2)
    with pytest.raises(TimeoutError):
        job.result(timeout=0.2)
    with open_service(worker, mq.namesrv) as service:
        assert job.result(timeout=30) == add.blocking.job(job.id).result(timeout=30) == 3
        assert add_twice.blocking.send(4).result(timeout=30) == 8
        service.drain()
        assert service.dead_letters("add") == []
    assert add(2, 2) == 4


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_job_goes_through_the_outbox(mq, tmp_path, backend):
    app, add, _ = calculator(mq.namesrv)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        outbox.create(db)
        with db:
            outbox.put(db, message := add.message(20, 22))

    async def main():
        async with app.open(), app.relay(tmp_path / "shop.db"):
            with anyio.fail_after(30):
                return await add.job(message.id).result()

    assert anyio.run(main, backend=backend) == 42


def test_a_repeated_job_in_the_outbox_has_the_result_of_the_first(mq, tmp_path):
    app, add, _ = calculator(mq.namesrv)
    messages = [add.options(idempotency_key="sum").message(20, other) for other in (22, 0, 1)]

    async def main():
        async with app.relay(tmp_path / "shop.db") as relay:
            for message in messages:
                with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
                    outbox.put(db, message)
                await relay.drain()
        async with app.open():
            with anyio.fail_after(30):
                return [await add.job(message.id).result() for message in messages]

    assert anyio.run(main) == [42, 42, 42]


def test_the_spellings_of_other_task_queues_name_the_remedy():
    _, add, _ = calculator(None)
    with pytest.raises(AttributeError, match=r"task\.blocking\.send"):
        add.delay(1, 2)
    assert not hasattr(add, "other")


def test_sending_without_a_running_application_names_the_remedy():
    _, add, _ = calculator(None)
    with pytest.raises(RuntimeError, match=r"app\.sending"):
        anyio.run(add.send, 1, 2)

"""Mirroring around the switchover: accounts, and retries that the source delivers late."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import trio

import trimq
from tests.backup.conftest import CONFIG
from tests.backup.support import run
from tests.support.ports import free_port
from trimq.admin.accounts import Rule, rights_of
from trimq.standalone import BrokerThread


@pytest.fixture
def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A cluster with accounts. Commands log in as its admin, whose name sorts last."""

    async def prepare(namesrv: str) -> None:
        async with trimq.connect(namesrv) as mq:
            await mq.admin.create_account("root", admin=True, secret="root-secret")
            await mq.admin.create_account("app", secret="app-secret", rights=rights_of(send=["t"]))
            await mq.admin.create_account("former", secret="former-secret")
            await mq.admin.enable_account("former", False)
            await mq.admin.create_topic("t", queues=1)

    with BrokerThread(tmp_path / "secured", CONFIG, port=free_port(), broker_port=free_port()) as broker:
        trio.run(prepare, broker.namesrv)
        monkeypatch.setenv("TRIMQ_USER", "root")
        monkeypatch.setenv("TRIMQ_SECRET", "root-secret")
        yield broker.namesrv


def test_accounts_are_copied_once(secured: str, new: str, tmp_path: Path) -> None:
    async def accounts(namesrv: str) -> list[tuple[str, bool, bool, list[Rule]]]:
        async with trimq.connect(namesrv, user="app", secret="app-secret") as mq:
            await mq.send("t", b"with the same secret")
        async with trimq.connect(namesrv) as mq:
            return [(it.name, it.admin, it.enabled, list(it.rules)) for it in await mq.admin.accounts()]

    command = ("mirror", tmp_path / "m", "--from", secured, "-n", new, "--until-quiet", "1", "--accounts")
    first = run(*command)
    assert "3 accounts copied" in first.stderr
    assert "not copied" not in first.stderr
    assert "0 accounts copied; left unchanged at the destination: app, former, root" in run(*command).stderr
    assert trio.run(accounts, new) == trio.run(accounts, secured)
    run("account", "delete", "former", "-n", new, "--yes")
    assert "accounts that the destination has deleted (former)" in run(*command).stderr
    assert [name for name, *_ in trio.run(accounts, new)] == ["app", "root"]


def test_a_rebuilt_destination_gets_the_accounts_again(secured: str, tmp_path: Path) -> None:
    for _ in range(2):
        with BrokerThread(None, CONFIG, port=free_port(), broker_port=free_port()) as new:
            done = run(
                "mirror", tmp_path / "m", "--from", secured, "-n", new.namesrv, "--until-quiet", "1", "--accounts"
            )
            assert "3 accounts copied" in done.stderr


def test_a_retry_topic_that_appears_after_the_switch_is_appended(
    old: str, new: str, fresh: Callable[[str], str], tmp_path: Path
) -> None:
    topic, group = fresh("t"), fresh("g")

    async def fail_once(namesrv: str, body: bytes) -> None:
        async with trimq.connect(namesrv) as mq:
            await mq.send(topic, body)
            async with mq.pop(topic, group=group, start=trimq.Start.FIRST) as jobs:
                async for job in jobs:
                    if job.body != body or job.attempt > 1:
                        await job.ack()
                        if job.body == body:
                            return
                    else:
                        await job.retry(timedelta(0))

    async def retries(namesrv: str) -> list[bytes]:
        async with trimq.connect(namesrv) as mq, mq.pull() as reader:
            (queue,) = await reader.queues(f"%RETRY%{group}+{topic}")
            return [message.body for message in (await reader.read(queue, 0, wait=0)).messages]

    command = ("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", topic, "--until-quiet", "1")
    run("admin", "updateTopic", "-t", topic, "-r", "1", "-w", "1", "-n", old)
    run(*command)
    trio.run(fail_once, new, b"here")
    trio.run(fail_once, old, b"there")
    run(*command)
    assert trio.run(retries, new) == [b"here", b"there"]

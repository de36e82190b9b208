"""Retry policies and dead letters at the command line."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
import trio

import trimq
from tests.cli.site import open_site
from trimq import Exponential, RetryPolicy

pytestmark = pytest.mark.trio


async def test_retry_delays_are_set_in_every_replica_group(monkeypatch, autojump_clock):
    mqadmin = json.dumps({"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [250]}})
    async with open_site(monkeypatch, autojump_clock) as site:
        for option, delays in (
            ("-r 2 -p 1,10.5", [1, 10.5]),
            ("-p exponential:1,600,3", Exponential(1, 600, 3)),
            (f"-p '{mqadmin}'", [0.25]),
            ("-s true", [0.25]),
            ("-p default", None),
        ):
            await site.succeed(f"admin updateSubGroup -g new {option}")
            async with site.connect() as mq:
                assert await mq.admin.retry_policy("new") == RetryPolicy(max_attempts=3, delays=delays)
        for wrong in ("soon", "-1", "nan", "exponential:1,2", "{"):
            assert (await site.run(f"admin updateSubGroup -g new -p '{wrong}'")).exit_code == 2
        for unlimited in (-5, -1):  # release 0.2 took any negative number
            await site.succeed(f"admin updateSubGroup -g new{unlimited} -r {unlimited}")
            async with site.connect() as mq:
                assert (await mq.admin.retry_policy(f"new{unlimited}")).max_attempts is None


async def test_dead_letters_show_their_cause_and_an_unknown_group_is_an_error(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        async with site.connect() as mq:
            sent = await mq.send("jobs", b"x")
            async with mq.pop("jobs", group="workers", start=trimq.Start.FIRST, max_attempts=1) as jobs:
                await site.succeed("admin dlq list -g workers")
                async with await anext(jobs):
                    raise ValueError("no amount")
        await trio.sleep(1)
        assert "ValueError: no amount" in await site.succeed("admin dlq list -g workers")
        shown = json.loads(await site.succeed(f"admin dlq show -g workers -i {sent.id} --json"))
        assert (shown["reason"], shown["error_type"], shown["attempts"]) == ("no amount", "ValueError", 1)
        assert shown["first_failed"] is not None
        for line in ("admin dlq list -g wrokers", "admin dlq redrive -g wrokers --all"):
            result = await site.run(line)
            assert (result.exit_code, "consumer group wrokers does not exist" in result.output) == (1, True)


async def test_dead_letters_are_redriven_by_reason(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        for text in ("no amount in order 1", "no card", "no amount in order 22"):
            await mq.send("jobs", text)
        async with mq.pop("jobs", group="workers", start=trimq.Start.FIRST) as jobs:
            for _ in range(3):
                async with await anext(jobs) as job:
                    raise trimq.DeadLetter(job.text)
        await trio.sleep(1)
        for _ in range(2):
            await site.succeed("dlq redrive workers --reason 'amount in order #'")
        assert (await mq.admin.lag("workers")).messages == 2
        assert (await site.run("dlq redrive workers --reason amount --all")).exit_code == 2


async def test_a_drain_waits_only_for_dead_letters_that_were_not_redriven(monkeypatch, autojump_clock):
    async def left() -> list[str]:
        drain = json.loads(await site.succeed("admin group drain -g broker-a --json"))
        return [each for each in drain["left"] if each.startswith("%DLQ%w")]

    async def bury(count: int) -> list[str]:
        async with site.connect() as mq, mq.producer() as producer:
            messages = [trimq.Message(topic="T", body=b"x", tag="bad") for _ in range(count)]
            for message in messages:
                await producer.send(message, queue=trimq.Queue("T", "broker-a", 0))
            async with mq.pop("T", group="w", filter=trimq.Tag("bad"), start=trimq.Start.FIRST) as jobs:
                buried = 0
                while buried < count:
                    async with await anext(jobs) as job:
                        if job.id in [each.id for each in messages]:
                            buried += 1
                            raise trimq.DeadLetter
        await trio.sleep(1)
        return [each.id for each in messages]

    async with open_site(monkeypatch, autojump_clock) as site:
        _, second = await bury(2)
        await site.succeed(f"admin dlq redrive -g w -i {second}")
        [line] = await left()
        assert line.startswith("%DLQ%w: 1 dead letter not redriven (`trimq dlq redrive w --all`")
        await site.succeed("admin dlq redrive -g w --all")
        assert await left() == []
        async with site.connect() as mq:
            assert (await mq.admin.lag("TRIMQ_REDRIVE_w")).messages == 0
        await bury(1)
        assert len(await left()) == 1
        await site.succeed("admin deleteTopic -t %DLQ%w --yes")
        assert await left() == []


@pytest.mark.parametrize("way", ["pop", "subscribe"])
async def test_the_lag_in_one_topic_includes_its_retries(monkeypatch, autojump_clock, way):
    async with open_site(monkeypatch, autojump_clock) as site:
        async with site.connect() as mq:
            for topic, delay_s in (("a", 5), ("a", 600), ("b", 5), ("b", 600), ("b", 600)):
                await mq.send(topic, str(delay_s))
            await trio.sleep(1)
            async with getattr(mq, way)(["a", "b"], group="w", start=trimq.Start.FIRST) as jobs:
                for _ in range(5):
                    async with await anext(jobs) as job:
                        raise trimq.Retry(after=timedelta(seconds=int(job.body)))
        await trio.sleep(10)
        for topic, waiting in (("a", 2), ("b", 3)):
            one = json.loads(await site.succeed(f"admin consumerProgress -g w -t {topic} --json"))
            [summary] = json.loads(await site.succeed(f"admin consumerProgress -t {topic} --json"))
            [traffic] = json.loads(await site.succeed(f"admin statsAll -t {topic} --json"))
            assert [each["behind"] for each in (one, summary, traffic)] == [waiting] * 3

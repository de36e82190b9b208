"""A copy of a position, and a change of mode, repeat no finished message and keep the attempts of the others."""

from datetime import timedelta

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.position.consumers import drain, running
from trimq import Message, Retry, Start, Suspend

COUNT = 30


async def by_restore(cluster, mq, folder):
    assert (await cluster.command("backup", folder / "backup")).ok
    copy = await cluster.start_another(1)
    assert (await copy.command("restore", folder / "backup")).ok
    return copy, "g"


async def by_mirror(cluster, mq, folder):
    copy = await cluster.start_another(1)
    assert (await copy.command("mirror", folder / "state", "--from", "source:1", "--until-quiet", 2, source=cluster)).ok
    return copy, "g"


async def by_clone(cluster, mq, folder):
    await mq.admin.clone("g", "copy", "t")
    return cluster, "copy"


async def send(mq, keys):
    async with mq.producer() as producer, producer.stream() as stream:
        queue = (await producer.queues("t"))[0]
        for number, key in enumerate(keys):
            await stream.send(Message.of("t", str(number), order_key=key), queue=queue)


@pytest.mark.parametrize("then", ["push", "pop", "pop by key"])
@pytest.mark.parametrize("mode", ["push", "pop", "pop by key"])
@pytest.mark.parametrize("copier", [by_restore, by_mirror, by_clone])
def test_a_copy_has_only_the_unfinished_messages(copier, mode, then, tmp_path):
    """The topic's first messages are gone, so the offsets of another cluster differ."""
    stuck = {"0": 1, "7": 1, "8": 1} | ({} if mode == "push" else {"20": 2})

    async def handle(message):
        if stuck.get(message.text) == 2:
            raise Retry(after=timedelta(hours=1))
        if message.text in stuck:
            raise Suspend(after=timedelta(hours=1))

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await send(mq, "abc")
        await mq.admin.purge_topic("t")
        await send(mq, map(str, range(COUNT)))
        async with running(mq, mode, handle, start=Start.FIRST):
            await trio.sleep(3)
        copy, group = await copier(cluster, mq, tmp_path)
        async with copy.connect() as there:
            assert (await there.admin.lag(group)).messages == len(stuck)
            assert sorted((each.text, each.attempt) for each in await drain(there, then, group=group)) == sorted(
                stuck.items()
            )
            await there.admin.reset(group, "t", to=Start.FIRST)
            assert len(await drain(there, then, group=group)) == COUNT

    scenario()


@pytest.mark.parametrize(("copier", "mode"), [(by_restore, "push"), (by_restore, "pop"), (by_mirror, "pop")])
def test_a_copied_retry_keeps_its_attempts(copier, mode, tmp_path):
    """A mirror copies the retry of a push consumer only when it is due."""

    async def fail(message):
        raise Retry(after=timedelta(seconds=1 if message.attempt < 3 else 60))

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await send(mq, "a")
        async with running(mq, mode, fail, start=Start.FIRST):
            await trio.sleep(15)
        copy, _ = await copier(cluster, mq, tmp_path)
        async with copy.connect() as there:
            assert [each.attempt for each in await drain(there, mode, 70)] == [4]

    scenario()


@pytest.mark.slow
@in_cluster(groups=1)
async def test_a_change_to_push_skips_more_ranges_than_a_request_holds(cluster, mq):
    async def handle(message):
        if message.order_key == "stuck":
            raise Retry(after=timedelta(seconds=20))

    await send(mq, (str(number) if number % 2 else "stuck" for number in range(2200)))
    async with running(mq, "pop by key", handle, start=Start.FIRST):
        await trio.sleep(5)
    assert [each.order_key for each in await drain(mq, "push", 30)] == ["stuck"] * 1100

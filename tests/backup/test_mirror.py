"""Mirroring a live cluster: the switchover loses nothing, and consumer groups resume at their offsets."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

import trimq
from tests.backup.helpers.backup import fill
from tests.backup.support import run
from trimq.admin.placement import Placement
from trimq.backup import restore
from trimq.backup.mirror import Mirror, MirroredQueue
from trimq.message.record import unpack_records

Names = Callable[[str], str]
HANG_S = 120


def test_a_cluster_is_followed_while_producers_and_consumers_run(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic, group, late = fresh("t"), fresh("g"), fresh("late")
    trio.run(fill, old, topic, group)
    sent: list[str] = []
    done: set[str] = set()

    async def produce(stop: trio.Event) -> None:
        async with trimq.connect(old) as mq, mq.producer() as producer:
            while not stop.is_set():
                sent.append((await producer.send(trimq.Message(topic=topic, body=b"%d" % len(sent)))).id)

    async def consume(namesrv: str, enough: Callable[[], bool]) -> None:
        with trio.fail_after(HANG_S):
            async with (
                trimq.connect(namesrv) as mq,
                mq.subscribe(topic, group=late, start=trimq.Start.FIRST) as consumer,
            ):
                async for message in consumer:
                    async with message:
                        done.add(message.id)
                    if enough():
                        return

    async def once(copied: int) -> None:
        """Run the mirror and cancel it, as Ctrl-C would. A deadline would instead make its calls fail."""
        async with trimq.connect(old) as source, trimq.connect(new) as target, trio.open_nursery() as nursery:
            mirror = Mirror(source, target, tmp_path / "m", [topic], {})
            nursery.start_soon(mirror.run, lambda _: None)
            with trio.fail_after(HANG_S):
                while mirror.status.copied < copied:  # noqa: ASYNC110  (a counter, without an event)
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    async def main() -> None:
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(produce, stop)
            nursery.start_soon(consume, old, lambda: len(done) == 200)
            for copied in (500, 1, 200):
                await once(copied)
            stop.set()

    trio.run(main)
    result = run("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", topic, "--until-quiet", "2")
    assert "ready to cut over" in result.stdout
    assert " 0 remaining" in result.stderr
    before = trio.run(everything_up_to, old, topic, [group, late])
    assert before == trio.run(everything_up_to, new, topic, [group, late])
    assert sum(len(queue) for key, queue in before.items() if isinstance(key, int)) == 300 + len(sent)
    assert len(done) == 200
    trio.run(consume, new, lambda: len(done) == 300 + len(sent))
    assert done >= set(sent)


def test_a_mirror_reports_messages_deleted_at_the_source_before_the_copy(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic = fresh("t")
    command = ("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", topic, "--until-quiet", "1", "--json")
    trio.run(fill, old, topic, fresh("g"), 60)
    run(*command)
    run("admin", "sendMessage", "-t", topic, "-p", "x", "-n", old)
    run("admin", "purgeTopic", "-t", topic, "--yes", "-n", old)
    result = run(*command, status=1)
    assert "1 message expired at the source" in result.stderr
    assert '"behind": 0' in result.stdout, "also in queues that had nothing new"


def test_a_copy_with_an_unknown_outcome_reports_that_it_can_be_resumed(old: str, fresh: Names) -> None:
    topic = fresh("t")

    async def main() -> None:
        async with trimq.connect(old) as mq, mq.pull() as reader, mq.producer() as producer:
            queue = (await mq.send(topic, b"x")).queue
            records = unpack_records((await reader.read_stored(queue, 0, max=1, wait=10)).body)
            with pytest.raises(trimq.errors.SendUnknown, match="run the command again to resume"):
                await restore.QueueCopier(producer, trimq.Queue(topic, "gone", 0)).put(records)

    with patch.object(restore, "PATIENCE_S", 0.2):
        trio.run(main)


async def everything_up_to(namesrv: str, topic: str, groups: list[str]) -> dict[object, object]:
    """Like `everything`, for a topic with more messages than one read returns."""
    found: dict[object, object] = {}
    async with trimq.connect(namesrv) as mq, mq.pull() as reader:
        for queue in await reader.queues(topic):
            _, end = await reader.bounds(queue)
            ids: list[tuple[str, bytes]] = []
            while len(ids) < end:
                ids += [(m.id, m.body) for m in (await reader.read(queue, len(ids), max=1000, wait=0)).messages]
            found[queue.id] = ids
        for group in groups:
            async with mq.pull(group) as own:
                for queue in await reader.queues(topic):
                    found[group, queue.id] = await own.committed(queue)
    return found


def test_a_mirrored_consumer_group_offset_skips_no_messages() -> None:
    track = MirroredQueue(source=100, target=0)
    track.note([(offset, offset - 100) for offset in range(100, 110)], 110)
    assert [track.place(offset) for offset in (90, 100, 105, 110, 500)] == [0, 0, 5, 10, 10]
    track.note([(120, 10), (121, 11)], 122)  # retention took ten messages at the source
    assert [track.place(offset) for offset in (109, 110, 119, 120, 121, 122)] == [9, 10, 10, 10, 11, 12]
    track.note([(122, 14), (123, 15)], 124)  # another producer's two messages came in between
    assert track.foreign == 12
    assert [track.place(offset) for offset in (105, 121, 122, 123, 124)] == [5, 11, 12, 12, 12]


@pytest.mark.parametrize("logical", [False, True])
def test_a_topic_that_has_messages_at_the_destination_is_left_alone(
    old: str, new: str, fresh: Names, tmp_path: Path, logical: bool
) -> None:
    topic = fresh("t")

    async def both() -> None:
        for namesrv, queues in (old, 4), (new, 1):
            async with trimq.connect(namesrv) as mq:
                if logical:
                    placement = await Placement.of(mq.admin.session, topic)
                    await placement.change(await placement.spread(queues))
                else:
                    await mq.admin.create_topic(topic, queues=queues)
                await mq.send(topic, b"x")

    async def queues_there():
        async with trimq.connect(new) as mq, mq.pull() as reader:
            return await reader.queues(topic)

    trio.run(both)
    before = trio.run(queues_there)
    result = run("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", topic, "--until-quiet", "2", status=1)
    assert "is not empty" in result.stderr
    assert trio.run(queues_there) == before

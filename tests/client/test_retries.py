"""Attempts, releases, retry policies and dead letters, for every kind of consumer, in a simulated cluster."""

from __future__ import annotations

from datetime import timedelta
from itertools import pairwise
from unittest.mock import patch

import pytest
import trio

import trimq
from tests.client.helpers.retries import CONSUMERS, QUIET, consume, one_node
from trimq import Exponential, RetryPolicy, Start
from trimq.client.admin import TrackKind
from trimq.errors import BadRequest, BrokerError
from trimq.message.retry import REASON_MAX
from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import CLIENT_IP
from trimq.wire.codes import RequestCode

every_consumer = pytest.mark.parametrize("kind", CONSUMERS)


async def take(consumer, count, error=None, within=8.0):
    """Return (body, attempt, time) for up to `count` messages, raising `error` in each message's block."""
    found = []
    while len(found) < count:
        message = None
        with trio.move_on_after(within):
            message = await anext(consumer)
        if message is None:
            break
        found.append((message.body, message.attempt, trio.current_time()))
        async with message:
            if error is not None:
                raise error
    return found


def attempts(found):
    return [(body, attempt) for body, attempt, _ in found]


async def letters_of(mq, again=True):
    async with mq.admin.dead_letters("g") as letters:
        return [letter async for letter in letters.read(again=again)]


async def one_queue(mq, *bodies, topic="t"):
    await mq.admin.create_topic(topic, queues=1)
    return [await mq.send(topic, body) for body in bodies]


@every_consumer
@pytest.mark.parametrize("delays", [[0.3, 0.6, 1.2], Exponential(initial=0.3, max=1.2)], ids=["list", "exponential"])
@one_node
async def test_the_policy_sets_the_delays_and_the_limit(sim, kind, delays):
    async with sim.client() as mq:
        await one_queue(mq, b"x")
        policy = RetryPolicy(max_attempts=5, delays=delays)
        await mq.admin.set_retry_policy("g", policy)
        assert await mq.admin.retry_policy("g") == policy
        async with consume(mq, kind) as consumer:
            found = await take(consumer, 6, KeyError("price"), within=5)
        assert attempts(found) == [(b"x", attempt) for attempt in range(1, 6)]
        waits = [later[2] - earlier[2] for earlier, later in pairwise(found)]
        assert waits == pytest.approx([0.3, 0.6, 1.2, 1.2], abs=0.1)
        (letter,) = await letters_of(mq)
        assert (letter.topic, letter.attempts, letter.reason, letter.error_type) == ("t", 5, "'price'", "KeyError")
        if kind in ("push", "pop"):
            assert (letter.dead_lettered_at - letter.first_failed_at).total_seconds() == pytest.approx(3.3, abs=0.4)


@pytest.mark.parametrize("kind", ["push", "pop"])
@pytest.mark.parametrize(
    ("of_group", "own", "expected"),
    [(20, {}, 20), (17, {}, 17), (4, {"max_attempts": 2}, 2), (2, {"max_attempts": 16}, 2)],
)
@one_node
async def test_the_lower_of_two_chosen_limits_applies(sim, kind, of_group, own, expected):
    async with sim.client() as mq:
        await one_queue(mq, b"x")
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=of_group, delays=[0]))
        async with consume(mq, kind, **own) as consumer:
            assert len(await take(consumer, 30, trimq.Retry(), within=3)) == expected
        assert [each.reason for each in await letters_of(mq)] == [f"{expected} attempts failed"]


@pytest.mark.parametrize(
    "wrong", [{"max_attempts": 0}, {"delays": []}, {"delays": [-1]}, {"delays": [1e9]}, {"delays": "12"}, {"delays": 3}]
)
def test_a_policy_that_cannot_be_honoured_is_refused(wrong):
    with pytest.raises(BadRequest, match="retry policy"):
        RetryPolicy(**wrong)


@every_consumer
@one_node
async def test_a_dead_letter_keeps_its_reason_and_a_redrive_reaches_the_group(sim, kind):
    async with sim.client() as mq:
        (sent,) = await one_queue(mq, b"x")
        async with consume(mq, kind) as consumer:
            await take(consumer, 1, trimq.DeadLetter("no\x02amount \ud800" + "é" * 5_000))
            (letter,) = await letters_of(mq)
            assert letter.reason.startswith("no amount \\ud800é")
            assert len(letter.reason.encode()) <= REASON_MAX
            assert (letter.attempts, letter.error_type) == (1, "DeadLetter")
            assert abs(letter.first_failed_at - letter.dead_lettered_at) < timedelta(seconds=0.1)
            async with mq.admin.dead_letters("g") as letters:
                assert [done.ok async for done in letters.redrive()] == [True]
            again = await anext(consumer)
            assert (again.topic, again.id, again.attempt) == ("t", sent.id, 1)
            assert not any(name.startswith("__DLQ") for name in again.all_properties)
            assert await again.ack()
            assert await take(consumer, 1, within=3) == []


@one_node
async def test_a_redriven_letter_reaches_only_the_consumer_of_its_topic(sim):
    async with sim.client() as mq:
        await one_queue(mq, b"for a", topic="a")
        await one_queue(mq, topic="b")
        async with consume(mq, "pop", "a") as consumer:
            await take(consumer, 1, trimq.DeadLetter())
        async with mq.admin.dead_letters("g") as letters:
            assert [done.ok async for done in letters.redrive()] == [True]
        async with consume(mq, "pop", "b") as consumer:
            assert await take(consumer, 1, within=2) == []
        async with consume(mq, "pop", "a") as consumer:
            assert attempts(await take(consumer, 2, within=2)) == [(b"for a", 1)]


@one_node
async def test_a_letter_that_is_redriven_alone_is_marked(sim):
    async with sim.client() as mq:
        await one_queue(mq, b"0", b"1", b"2")
        async with consume(mq, "ordered pop") as consumer:
            await take(consumer, 3, trimq.DeadLetter())
        async with mq.admin.dead_letters("g") as letters:
            chosen = [letter async for letter in letters.read() if letter.body == b"1"]
            assert [done.ok async for done in letters.redrive(chosen)] == [True]
            assert not any([letter.redriven async for letter in letters.read(again=True)])
            assert [done.ok async for done in letters.redrive(chosen, mark=True)] == [True]
        assert [each.redriven for each in await letters_of(mq)] == [False, True, False]
        async with mq.admin.dead_letters("g") as letters:
            assert [done.letter.body async for done in letters.redrive()] == [b"0", b"2"]
        assert await letters_of(mq, again=False) == []


@pytest.mark.parametrize("first_fails", [False, True])
@one_node
async def test_a_redrive_sends_no_letter_that_it_cannot_mark(sim, first_fails):
    def edit(letter):
        return letter.edited(tag="x" * 40_000) if first_fails and letter.body == b"0" else letter

    bodies = [b"%d" % number for number in range(10)]
    async with sim.client() as mq:
        await one_queue(mq, *bodies)
        async with consume(mq, "ordered pop") as consumer:
            await take(consumer, 10, trimq.DeadLetter())
        first, *others = await letters_of(mq)
        with (
            patch("broker.consuming.position.redrive.MARKS_MAX", 8),
            patch("trimq.admin.dead_letters.REDRIVE_MARKS_MAX", 7),
        ):
            async with mq.admin.dead_letters("g") as letters:
                with pytest.raises(BrokerError, match="can be redriven individually"):
                    [done async for done in letters.redrive(None if first_fails else others, edit=edit, mark=True)]
                assert [done.ok async for done in letters.redrive([first], mark=True)] == [True]
                assert all([done.ok async for done in letters.redrive()])
        async with consume(mq, "pop") as consumer:
            assert sorted(body for body, _, _ in await take(consumer, 20)) == bodies


@one_node
async def test_a_message_that_waits_for_a_retry_is_not_tracked_as_consumed(sim):
    async def kind():
        [track] = await mq.admin.track(await mq.admin.message(sent.id, "t"))
        return track.kind

    async with sim.client() as mq:
        [sent] = await one_queue(mq, b"bad")
        async with consume(mq, "push") as consumer:
            await take(consumer, 1, trimq.Retry(after=timedelta(seconds=5)))
        assert await kind() is TrackKind.RETRYING
        async with consume(mq, "push") as consumer:
            assert attempts(await take(consumer, 1)) == [(b"bad", 2)]
        assert await kind() is TrackKind.CONSUMED


@one_node
async def test_a_dead_letter_is_not_tracked_as_consumed(sim):
    async with sim.client() as mq:
        sent = await one_queue(mq, b"bad", b"good")
        async with consume(mq, "ordered pop") as consumer:
            await take(consumer, 1, trimq.DeadLetter("no amount"))
            await take(consumer, 1)
        tracks = [(await mq.admin.track(await mq.admin.message(each.id, "t")))[0] for each in sent]
        assert [(each.kind, each.detail) for each in tracks] == [
            (TrackKind.DEAD_LETTER, "no amount"),
            (TrackKind.CONSUMED, ""),
        ]
        async with mq.admin.dead_letters("g") as letters:
            assert [done.ok async for done in letters.redrive()] == [True]
        [track] = await mq.admin.track(await mq.admin.message(sent[0].id, "t"))
        assert track.kind is TrackKind.NOT_CONSUME_YET


@one_node
async def test_a_finished_message_behind_an_unfinished_one_is_tracked_as_consumed(sim):
    async with sim.client() as mq:
        sent = await one_queue(mq, b"slow", b"quick")
        async with consume(mq, "pop") as consumer:
            await anext(consumer)
            await take(consumer, 1)
            slow, quick = [(await mq.admin.track(await mq.admin.message(each.id, "t")))[0] for each in sent]
        assert (slow.kind, slow.detail) == (TrackKind.NOT_CONSUME_YET, "attempt 1 is running")
        assert quick.kind is TrackKind.CONSUMED


@every_consumer
@one_node
async def test_a_release_uses_no_attempt(sim, kind):
    async with sim.client() as mq:
        await one_queue(mq, b"x")
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        async with consume(mq, kind) as consumer:
            for _ in range(3):
                async with await anext(consumer) as message:
                    assert message.attempt == 1
                    await message.release()
            found = await take(consumer, 2, trimq.Suspend(after=timedelta(seconds=2)))
            assert found[1][2] - found[0][2] == pytest.approx(2, abs=0.1)
            assert attempts(found + await take(consumer, 2, within=3)) == [(b"x", 1)] * 3
        assert await letters_of(mq) == []


@simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker={"admin_allow": (CLIENT_IP,)}))
async def test_a_deleted_topic_that_was_passed_over_holds_up_no_other(sim):
    async with sim.client() as mq:
        for topic in ("a-x", "a-y"):
            await one_queue(mq, topic=topic)
        async with mq.pop("a-*", group="g", start=Start.FIRST, invisible=120) as consumer:
            assert await consumer.receive(wait=1) == []
            await mq.send("a-x", "nobody takes this")
            await trio.sleep(2)
            await mq.admin.delete_topic("a-x")
            await trio.sleep(90)
            consumer._leases.passed_over["a-x", "broker-a"] = None  # as after a release that ends this late
            await mq.send("a-y", "wanted")
            found = []
            for _ in range(5):
                found += [message.text for message in await consumer.receive(wait=0.03)]
                await trio.sleep(0.5)
            assert found == ["wanted"]


@pytest.mark.parametrize("kind", ["pop", "ordered pop"])
@simulate(seeds=4, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
async def test_messages_that_wait_for_a_slow_handler_use_no_attempts(sim, kind):
    handled = []

    async def slowly(message):
        handled.append((message.body, message.attempt))
        await trio.sleep(3.5)

    async with sim.client() as mq:
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=2))
        for topic in "abc":
            await one_queue(mq, *[f"{topic}{number}" for number in range(3)], topic=topic)
        async with consume(mq, kind, list("abc"), invisible=3) as consumer:
            with trio.move_on_after(35):
                await consumer.run(slowly, concurrency=1)
        assert sorted(handled) == [(f"{topic}{number}".encode(), 1) for topic in "abc" for number in range(3)]
        assert {body[:1] for body, _ in handled[:4]} == {b"a", b"b", b"c"}, "no topic starves"
        assert await letters_of(mq) == []


@pytest.mark.parametrize("kind", ["pop", "ordered pop"])
@one_node
async def test_a_consumers_own_limit_counts_attempts_that_time_out(sim, kind):
    async with sim.client() as mq:
        await one_queue(mq, b"hangs")
        async with consume(mq, kind, invisible=1, max_attempts=2) as consumer:
            assert [(await anext(consumer)).attempt for _ in range(2)] == [1, 2]
            assert await consumer.receive(wait=3) == []
            await mq.send("t", b"next")
            assert attempts(await take(consumer, 1)) == [(b"next", 1)]
        (letter,) = await letters_of(mq)
        assert letter.reason == "the last attempt was not acknowledged"


@simulate(seeds=1, settings=SimSettings(nodes=3))
async def test_a_release_survives_a_failover(sim):
    async with sim.client() as mq:
        await one_queue(mq, b"x")
        async with consume(mq, "pop") as consumer:
            message = await anext(consumer)
            await message.release(timedelta(seconds=2))
            await sim.leader(message.queue.group).kill()
            assert attempts(await take(consumer, 1, within=20)) == [(b"x", 1)]


@pytest.mark.parametrize("confirms", [True, False], ids=["current", "earlier broker"])
@one_node
async def test_concurrent_acknowledgements_share_requests_and_keep_their_results(sim, confirms, monkeypatch):
    results, codes = {}, []
    async with sim.client() as mq:
        call = mq.instance.call

        async def counted(group, command, **rest):
            codes.append(command.code)
            response = await call(group, command, **rest)
            if not confirms:
                response.ext.pop("rejected", None)
            return response

        async def ack(message):
            results[message.body] = await message.ack()

        await one_queue(mq, *[b"%d" % number for number in range(20)])
        async with consume(mq, "pop", invisible=5) as consumer:
            late = await anext(consumer)
            await trio.sleep(3)
            rest = [await anext(consumer) for _ in range(19)]
            await trio.sleep(3)
            monkeypatch.setattr(mq.instance, "call", counted)
            async with trio.open_nursery() as tasks:
                for message in (late, *rest):
                    tasks.start_soon(ack, message)
            assert results == {late.body: False} | {each.body: True for each in rest}
            assert 1 <= codes.count(RequestCode.BATCH_ACK_MESSAGE) <= 2
            assert codes.count(RequestCode.ACK_MESSAGE) <= (2 if confirms else 20)
            assert attempts(await take(consumer, 2, within=7)) == [(late.body, 2)]


@simulate(seeds=1, settings=SimSettings(groups=1, nodes=1, **QUIET))
async def test_receive_fetches_up_to_max_and_releases_what_is_not_taken(sim):
    async with sim.client() as mq:
        for topic in ("a", "b"):
            await mq.admin.create_topic(topic, queues=1)
            for number in range(10):
                await mq.send(topic, f"{topic}{number}")
        async with mq.pop(["a", "b"], group="g", start=Start.FIRST, invisible=6) as idle:
            taken = await idle.receive(max=8)
            assert len(taken) == 8
            for message in taken:
                await message.ack()
            await trio.sleep(7)
            async with sim.client() as other, other.pop(["a", "b"], group="g") as consumer:
                rest = await take(consumer, 13, within=2)
        assert [attempt for _, attempt, _ in rest] == [1] * 12
        assert len({message.body for message in taken} | {body for body, _, _ in rest}) == 20


@pytest.mark.parametrize(
    ("kind", "pause_s", "retries"), [("push", 0, "%RETRY%g"), ("pop", 0, None), ("pop", 7, "%RETRY%g+t")]
)
@one_node
async def test_a_skip_leaves_retry_topics_alone(sim, kind, pause_s, retries):
    async with sim.client() as mq:
        await one_queue(mq, b"bad")
        async with consume(mq, kind) as consumer:
            await take(consumer, 1, trimq.Retry(after=timedelta(seconds=5)))
        await trio.sleep(pause_s)
        await mq.admin.skip("g", "t")
        await trio.sleep(7)
        assert (await mq.admin.lag("g")).messages == (1 if retries else 0)
        if retries:
            await mq.admin.skip("g", retries)
            assert (await mq.admin.lag("g")).messages == 0


@simulate(seeds=1, settings=SimSettings(nodes=1, groups=2, broker={"admin_allow": (CLIENT_IP,)}))
async def test_a_pushed_letter_is_redriven_to_where_its_topic_can_be_popped(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1, groups=["broker-a"])
        await mq.send("t", "x")
        async with mq.subscribe("t", group="g", start=Start.FIRST) as consumer:
            await take(consumer, 1, trimq.DeadLetter())
        await mq.admin.delete_topic("t")
        await mq.admin.create_topic("t", queues=1, groups=["broker-b"])
        await trio.sleep(1)
    async with sim.client() as mq:
        async with mq.admin.dead_letters("g") as letters:
            assert [done.ok async for done in letters.redrive()] == [True]
        async with mq.pop("t", group="g") as consumer:
            assert attempts(await take(consumer, 1)) == [(b"x", 1)]


@one_node
async def test_a_redriven_lite_message_without_room_for_a_handle_can_be_acknowledged(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1, lite=True)
        await mq.send("t", "x", lite_topic="a", properties={"p": "v" * 32_680})
        async with mq.lite("t", group="g", lite_topics="a") as consumer:
            await take(consumer, 1, trimq.DeadLetter())
            async with mq.admin.dead_letters("g") as letters:
                assert [done.ok async for done in letters.redrive()] == [True]
            assert attempts(await take(consumer, 2, within=70)) == [(b"x", 1)]

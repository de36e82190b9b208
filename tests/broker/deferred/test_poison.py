"""A message that a background task cannot process becomes a dead letter, and the task continues."""

from __future__ import annotations

import pytest
import trio

from broker.consuming.retries.expiry import LeaseExpiry
from broker.deferred import delay, delay_routing, timer
from broker.deferred.transactions import GIVEN_UP_TOPIC, TransactionChecks
from broker.log.requests import illegal
from broker.logical.transit import TransitForwarder
from broker.producing.send import SendProcessor
from broker.store.message_store import MessageStore
from broker.topics.compaction import Compaction
from broker.topics.queue import LocalQueue
from tests.broker.helpers.logical_queues import B, Site, run
from tests.broker.machines import open_cluster
from tests.broker.pop_user import PopUser
from tests.broker.support import drained, messages, open_local, open_user
from trimq import Message, Retry, Start
from trimq.message.names import QUARANTINE_GROUP, dlq_topic
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.send import SendBackHeader

QUARANTINE = dlq_topic(QUARANTINE_GROUP)
FIX = "35=D\x0149=X"


def failing_for(original, body):
    """Wrap `original` so that it fails only for the record with this body."""

    def patched(*arguments, **keywords):
        if any(getattr(each, "body", None) == body for each in arguments):
            raise ValueError("planted")
        return original(*arguments, **keywords)

    return patched


async def bodies(user, topic):
    return [bytes(each.body) for each in messages(await user.pull(topic, 0, 0))]


@pytest.mark.trio
async def test_a_separator_in_a_value_survives_a_failover_and_every_retry(autojump_clock):
    async with open_cluster(delay_levels_ms=(1000,) * 18) as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, cluster.followers()[0].replica().address) as user:
            assert (await user.send("T", b"x", properties=f"note\x01{FIX}\x02")).code == 0
            popper = PopUser(user, "g", "T")
            await popper.pop(invisible_ms=3000)
            await leader.kill()
            await trio.sleep(5)
            (again,) = await popper.pop()
            assert again.message.properties["note"] == FIX
            back = SendBackHeader(offset=again.message.position, group="g", delay_level=1)
            assert (await user.request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())).code == 0
            (retried,) = await drained(user, "%RETRY%g", 0, 1)
            assert (retried.properties["note"], retried.properties["RETRY_TOPIC"]) == (FIX, "T")


@pytest.mark.trio
@pytest.mark.parametrize(
    ("module", "function", "props", "task"),
    [
        (delay, "real_message", {"DELAY": "1"}, "delayed delivery"),
        (timer, "real_timed", {"TIMER_DELAY_SEC": "2"}, "timer delivery"),
        (timer, "rolled", {"TIMER_DELAY_SEC": "1500"}, "timer delivery"),
    ],
)
async def test_a_waiting_message_that_fails_is_quarantined_once(
    module, function, props, task, monkeypatch, autojump_clock
):
    monkeypatch.setattr(module, function, failing_for(getattr(module, function), b"poison"))
    async with open_local(timer_roll_s=600) as (replica, user, world):
        for body in (b"before", b"poison", b"after"):
            await user.send("T", body, props=props)
        await trio.sleep(int(props.get("TIMER_DELAY_SEC", 0)) + 2)
        assert (replica.parts.counters.quarantined_messages, replica.parts.counters.task_failures) == (1, 0)
    async with open_local(world, timer_roll_s=600) as (_, user, _):
        await trio.sleep(2)
        assert await bodies(user, "T") == [b"before", b"after"]
        (letter,) = messages(await user.pull(QUARANTINE, 0, 0))
        assert (letter.body, letter.properties["RETRY_TOPIC"]) == (b"poison", "T")
        assert letter.properties["__DLQ_REASON"] == f"{task}: ValueError: planted"


@pytest.mark.trio
async def test_a_batch_that_the_log_refuses_is_quarantined_and_later_ones_are_delivered(monkeypatch, autojump_clock):
    def unstorable(record):
        message = delay_routing.real_message(record)
        if record.body == b"poison":
            message.flag = 1 << 40
        return message

    monkeypatch.setattr(delay, "real_message", unstorable)
    async with open_local() as (_, user, _):
        for body in (b"poison", b"later"):
            await user.send("T", body, props={"DELAY": "1"})
            await trio.sleep(2)
        assert (await bodies(user, QUARANTINE), await bodies(user, "T")) == ([b"poison"], [b"later"])


@pytest.mark.trio
async def test_a_popped_message_that_fails_goes_to_the_dead_letters_of_its_group(monkeypatch, autojump_clock):
    monkeypatch.setattr(LeaseExpiry, "_copy", failing_for(LeaseExpiry._copy, b"poison"))
    async with open_local() as (_, user, _):
        for body in (b"before", b"poison", b"after"):
            await user.send("T", body)
        popper = PopUser(user, "g", "T")
        await popper.pop(invisible_ms=1000)
        await trio.sleep(2)
        assert [each.body for each in await popper.pop()] == [b"before", b"after"]
        assert await bodies(user, "%DLQ%g") == [b"poison"]


@pytest.mark.trio
async def test_a_message_too_large_for_a_retry_becomes_a_dead_letter(autojump_clock):
    async with open_local() as (_, user, _):
        await user.heartbeat("c", "g", {"T": "*"})
        assert (await user.send("T", b"x", props={"UNIQ_KEY": "1", "big": "v" * 32_690})).code == 0
        (stored,) = messages(await user.pull("T", 0, 0))
        back = SendBackHeader(offset=stored.position, group="g", delay_level=0)
        assert (await user.request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())).code == 0
        (letter,) = await drained(user, "%DLQ%g", 0, 1)
        assert (len(letter.properties["big"]), letter.properties["RETRY_TOPIC"]) == (32_690, "T")


@pytest.mark.trio
async def test_a_transaction_whose_id_fits_no_check_request_is_given_up(autojump_clock):
    async with open_local(transaction_timeout_ms=1000) as (_, user, _):
        props = {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": "\x07" * 6000}
        assert (await user.send("T", b"half", props=props)).code == 0
        await trio.sleep(3)
        assert await bodies(user, GIVEN_UP_TOPIC) == [b"half"]


@pytest.mark.parametrize("error", [ValueError("planted"), illegal("planted")], ids=["bug", "refused"])
def test_a_message_in_transit_that_fails_is_quarantined_and_can_be_redriven(error, monkeypatch):
    bring = TransitForwarder._forward

    async def fails(self, record, pieces, *, again):
        if record.body == b"1":
            raise error
        await bring(self, record, pieces, again=again)

    async def test(site: Site):
        async with site.mq.producer() as producer:
            for number in range(3):
                await producer.send(Message(topic="T", body=b"%d" % number, delay_level=1))
        await site.place(B)
        await trio.sleep(2)
        assert [number for _, number in await site.read()] == [0, 2]
        async with site.mq.admin.dead_letters(QUARANTINE_GROUP) as letters:
            assert [(done.letter.topic, done.error) async for done in letters.redrive()] == [("T", None)]
        assert [number for _, number in await site.read()] == [0, 2, 1]

    monkeypatch.setattr(TransitForwarder, "_forward", fails)
    run(test)


@pytest.mark.trio
@pytest.mark.parametrize("service", [TransactionChecks, Compaction, LeaseExpiry])
async def test_a_background_task_that_fails_is_restarted_and_the_replica_serves(service, monkeypatch, autojump_clock):
    original, failures = service.run_term, iter([KeyError("planted")] * 3)

    async def run_term(self):
        for failure in failures:
            raise failure
        await original(self)

    monkeypatch.setattr(service, "run_term", run_term)
    async with open_local() as (replica, user, _):
        await user.send("T", b"x")
        popper = PopUser(user, "g", "T")
        await popper.pop(invisible_ms=1000)
        await trio.sleep(5)
        assert [each.body for each in await popper.pop()] == [b"x"]
        assert replica.parts.counters.task_failures == 3


@pytest.mark.trio
@pytest.mark.parametrize("kind", ["pull", "pop"])
async def test_a_held_request_that_fails_gets_an_error_and_the_replica_serves(kind, monkeypatch, autojump_clock):
    def fails(*_):
        raise KeyError("planted")

    async def held():
        request = user.pull("T", 0, 1, hold_ms=5000) if kind == "pull" else popper.request(hold_ms=5000)
        assert (await request).code == ResponseCode.SYSTEM_ERROR

    async with open_local() as (_, user, _):
        popper = PopUser(user, "g", "T")
        await user.send("T", b"first")
        await popper.pop()
        with monkeypatch.context() as patch:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(held)
                await trio.sleep(1)
                patch.setattr(MessageStore, "get", fails)
                patch.setattr(LocalQueue, "read_unwritten", fails)
                await user.send("T", b"second")
        assert await bodies(user, "T") == [b"first", b"second"]


@pytest.mark.trio
async def test_a_forwarded_request_that_fails_leaves_the_leader_running(monkeypatch, autojump_clock):
    monkeypatch.setattr(SendProcessor, "_admit", failing_for(SendProcessor._admit, b"poison"))
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        replica = leader.replica()
        async with open_user(cluster.world, cluster.followers()[0].replica().address) as user:
            assert (await user.send("T", b"poison")).remark == "ValueError: planted"
            assert (await user.send("T", b"x")).code == 0
        assert replica.ready


@pytest.mark.parametrize("size", [32_600, 32_690, 32_711])
def test_a_dead_letter_with_full_properties_is_logged_and_can_be_redriven(size, caplog):
    async def test(site: Site):
        await site.mq.admin.create_topic("plain", queues=1)
        await site.mq.send("plain", "x", properties={"p": "v" * size})
        async with site.mq.subscribe("plain", group="g", start=Start.FIRST) as consumer:
            async with await anext(consumer):
                raise Retry
            await trio.sleep(1)
            async with site.mq.admin.dead_letters("g") as letters:
                (letter,) = [each async for each in letters.read()]
                if letter.topic != "plain":
                    assert [done.ok async for done in letters.redrive(to="topic")] == [False]
                assert [done.error async for done in letters.redrive()] == [None]
            async with await anext(consumer) as again:
                assert len(again.properties["p"]) == size

    run(test)
    assert "dead-lettered a message" in caplog.text

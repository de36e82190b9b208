"""The producer through failovers, refusals and deadlines, against a scripted cluster."""

from __future__ import annotations

from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from tests.client.scripted import NAMESRV, Cluster, Group, client_of, reply, run
from trimq.client.model import Message, Queue, Receipt, SendStatus
from trimq.client.sender import Sender, State
from trimq.errors import BadRequest, Busy, Denied, NoRoute, NotStored, SendUnknown
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.send import SendHeader

BACKENDS = pytest.mark.parametrize("backend", ["trio", "asyncio"])


def message(number: int, *, tag: str | None = None, order_key: str | None = None) -> Message:
    return Message(topic="t", body=b"%d" % number, tag=tag, order_key=order_key)


@BACKENDS
def test_a_message_is_stored_and_the_receipt_has_its_position(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        async with client_of(cluster) as mq:
            sent = message(1, tag="paid")
            async with mq.producer() as producer:
                receipt = await producer.send(sent)
            assert receipt.id == sent.id
            assert receipt.queue.group == "a"
            assert (receipt.offset, receipt.status, receipt.duplicate) == (0, SendStatus.OK, False)
            assert receipt.leader == "a0:1"
            assert cluster.groups["a"].bodies == [b"1"]

    run(backend, body)


@BACKENDS
def test_concurrent_sends_share_requests(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 4})
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with anyio.create_task_group() as tasks:
                for number in range(256):
                    tasks.start_soon(producer.send, message(number))
            assert sorted(cluster.groups["a"].bodies) == sorted(b"%d" % n for n in range(256))
            assert len(cluster.sends) < 20

    run(backend, body)


@BACKENDS
@pytest.mark.parametrize(("count", "queues", "requests"), [(100, 3, 3), (1000, 10, 12)])
def test_concurrent_sends_are_spread_over_queues_and_replica_groups(
    backend: str, count: int, queues: int, requests: int
) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={"t": 4})
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with anyio.create_task_group() as tasks:
                for number in range(count):
                    tasks.start_soon(producer.send, message(number))
            lengths = [len(group.log) for group in cluster.groups.values()]
            assert sum(lengths) == count
            assert max(lengths) <= 0.4 * count
            assert len({(s.queue, name) for name, group in cluster.groups.items() for s in group.log}) >= queues
            assert len(cluster.sends) <= requests

    run(backend, body)


@BACKENDS
def test_sequential_sends_rotate_through_queues_and_replica_groups(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1}, topics={"t": 2})
        async with client_of(cluster) as mq, mq.producer() as producer:
            queues = [(await producer.send(message(n))).queue for n in range(8)]
        assert set(queues[:4]) == set(queues[4:]) == {Queue("t", g, q) for g in "ab" for q in range(2)}
        assert [queue.group for queue in queues[:4]] in (["a", "b", "a", "b"], ["b", "a", "b", "a"])

    run(backend, body)


@BACKENDS
def test_a_new_topic_is_sent_to_all_groups(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={})
        async with client_of(cluster) as mq, mq.producer() as producer:
            groups = {(await producer.send(message(n))).queue.group for n in range(3)}
        assert groups == {"a", "b", "c"}

    run(backend, body)


@BACKENDS
def test_messages_of_one_order_key_stay_in_order_through_a_kill(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with producer.stream() as stream:
                for number in range(300):
                    await stream.send(message(number, order_key="k"))
                    if number == 100:
                        await anyio.sleep(0.01)
                        cluster.validate = lose_responses
                    if number == 200:
                        await anyio.sleep(0.01)
                        cluster.validate = lambda group, command, header: None
                        cluster.kill("a0:1")
                        group.elect("a1:1")
            assert group.bodies == [b"%d" % n for n in range(300)]
            assert producer.statistics().stored == 300

    run(backend, body)


def lose_responses(group: Group, command: Command, header: SendHeader) -> str:
    return "lose"


def test_nothing_is_lost_or_duplicated_when_leaders_die_under_load() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]

        async def worker(first: int) -> None:
            for number in range(first, first + 20):
                await producer.send(message(number))
                await anyio.sleep(0.001)

        async with client_of(cluster) as mq, mq.producer() as producer:
            async with anyio.create_task_group() as tasks:
                for worker_number in range(16):
                    tasks.start_soon(worker, 100 * worker_number)
                for old, new in (("a0:1", "a1:1"), ("a1:1", "a2:1"), ("a2:1", "a0:1")):
                    await anyio.sleep(0.005)
                    cluster.validate = lose_responses
                    await anyio.sleep(0.001)
                    cluster.kill(old)
                    group.elect(None)
                    cluster.validate = lambda group, command, header: None
                    await anyio.sleep(0.3)
                    cluster.servers[new].alive = True
                    group.elect(new)
            expected = sorted(b"%d" % n for w in range(16) for n in range(100 * w, 100 * w + 20))
            assert sorted(group.bodies) == expected

    run("trio", body)


def test_a_frozen_leader_is_left_once_another_one_leads() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        responded: list[float] = []

        async def send(number: int) -> None:
            await producer.send(message(number))
            responded.append(anyio.current_time())

        async with client_of(cluster) as mq, mq.producer() as producer, mq.producer() as other:
            await producer.send(message(0))
            await other.send(message(-1))
            cluster.servers["a0:1"].frozen = True
            began = anyio.current_time()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(other.send, message(-2))
                for number in range(1, 200):  # the timeout must fire even though new messages keep coming
                    tasks.start_soon(send, number)
                    await anyio.sleep(0.01)
                    if number == 50:
                        group.elect("a1:1")
            assert min(responded) - began < 0.9
            assert anyio.current_time() - began < 2.5, "all lanes leave it, whichever of them heard of the new leader"
            assert sorted(group.bodies) == sorted(b"%d" % n for n in range(-2, 200))

    run("trio", body)


def test_a_leader_hint_is_followed_without_a_name_server_query() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        async with client_of(cluster) as mq, mq.producer() as producer:
            await producer.send(message(0))
            requested = cluster.servers[NAMESRV].frames
            group.leader, group.term = "a2:1", 5
            cluster.validate = refuse_at_followers(cluster)
            receipt = await producer.send(message(1))
            assert receipt.leader == "a2:1"
            assert cluster.servers[NAMESRV].frames == requested

    run("trio", body)


def refuse_at_followers(cluster: Cluster):  # type: ignore[no-untyped-def]  # returns a `Validate`
    def validate(group: Group, command: Command, header: SendHeader) -> Command | None:
        if cluster.sends[-1][0] == group.leader:
            return None
        hint = {"leaderAddr": str(group.leader), "leaderTerm": str(group.term)}
        return reply(command, ResponseCode.NOT_STORED, ext=hint)

    return validate


def test_a_hint_of_an_old_term_is_not_followed() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        group.term = 9
        async with client_of(cluster) as mq, mq.producer() as producer:
            await producer.send(message(0))

            def stale_once(group: Group, command: Command, header: SendHeader) -> Command | None:
                cluster.validate = lambda group, command, header: None
                return reply(command, ResponseCode.NOT_STORED, ext={"leaderAddr": "a2:1", "leaderTerm": "3"})

            cluster.validate = stale_once
            group.hints = False
            await producer.send(message(1))
            assert "a2:1" not in [addr for addr, _, _ in cluster.sends]

    run("trio", body)


def test_a_forwarded_success_redirects_the_sender_to_the_leader() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        async with client_of(cluster) as mq, mq.producer() as producer:
            await producer.send(message(0))
            group.elect("a2:1")  # a0 stays up and forwards the requests
            receipts = [await producer.send(message(n)) for n in range(1, 4)]
            assert [receipt.leader for receipt in receipts] == ["a0:1", "a2:1", "a2:1"]

    run("trio", body)


def test_the_sender_stays_with_a_replica_that_forwarded_to_a_dead_leader() -> None:
    """That replica learns of the next leader first, while the dead leader's address only refuses connections."""

    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        async with client_of(cluster) as mq, mq.producer() as producer:
            await producer.send(message(0))

            def unknown_once(group: Group, command: Command, header: SendHeader) -> Command | None:
                cluster.validate = lambda group, command, header: None
                group.elect("a2:1")
                hint = {"leaderAddr": "a0:1", "leaderTerm": str(group.term - 1)}
                return reply(command, ResponseCode.OUTCOME_UNKNOWN, ext=hint)

            cluster.validate = unknown_once
            cluster.kill("a0:1")
            receipt = await producer.send(message(1))
            assert [addr for addr, _, _ in cluster.sends[1:]] == ["a1:1", "a1:1"]
            assert not receipt.duplicate

    run("trio", body)


def test_without_a_leader_a_send_ends_not_stored_at_the_callers_deadline() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        async with client_of(cluster) as mq, mq.producer() as producer:
            await producer.send(message(0))
            group.elect(None)
            sent = message(1)
            with pytest.raises(NotStored, match="no leader"), anyio.fail_after(2):
                await producer.send(sent)
            group.elect("a1:1")
            receipt = await producer.send(sent)
            assert not receipt.duplicate
            assert group.bodies == [b"0", b"1"]

    run("trio", body)


def test_without_a_response_a_send_is_unknown_and_a_resend_is_stored_once() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 4})
        group = cluster.groups["a"]
        async with client_of(cluster, default_timeout=2.0) as mq, mq.producer() as producer:
            cluster.validate = lose_responses
            sent = message(1)
            with pytest.raises(SendUnknown) as caught:
                await producer.send(sent)
            assert caught.value.id == sent.id
            cluster.validate = lambda group, command, header: None
            receipt = await producer.send(sent)
            assert receipt.duplicate
            assert cluster.sends[-1][2].again
            assert group.bodies == [b"1"]
            other = await producer.send(message(2))
            assert not other.duplicate

    run("trio", body)


@BACKENDS
def test_a_cancelled_send_leaves_nothing_behind(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.validate = lambda group, command, header: "drop"
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(producer.send, message(0))
                tasks.start_soon(producer.send, message(1))
                await anyio.sleep(0.05)
                tasks.cancel_scope.cancel()
            assert producer.statistics().in_flight == 0
            cluster.validate = lambda group, command, header: None
            assert isinstance(await producer.send(message(2)), Receipt)
            assert cluster.groups["a"].bodies == [b"2"]

    run(backend, body)


def test_only_the_message_at_fault_is_refused() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        outcomes: dict[int, object] = {}

        def dislike_seven(group: Group, command: Command, header: SendHeader) -> Command | None:
            return reply(command, ResponseCode.MESSAGE_ILLEGAL, remark="seven") if b"BAD" in command.body else None

        async def send(number: int) -> None:
            body = b"BAD" if number == 7 else b"%d" % number
            try:
                outcomes[number] = await producer.send(Message(topic="t", body=body))
            except BadRequest as error:
                outcomes[number] = error

        cluster.validate = dislike_seven
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with anyio.create_task_group() as tasks:
                for number in range(20):
                    tasks.start_soon(send, number)
            assert [n for n, outcome in outcomes.items() if isinstance(outcome, BadRequest)] == [7]
            assert len(cluster.groups["a"].log) == 19

    run("trio", body)


@pytest.mark.parametrize("code", [ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST])
def test_a_message_refused_by_one_replica_group_goes_to_another(code: ResponseCode) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1}, topics={"t": 2})
        cluster.validate = lambda group, command, header: reply(command, code) if group.name == "a" else None
        async with client_of(cluster) as mq, mq.producer() as producer:
            for number in range(8):
                assert (await producer.send(message(number))).queue.group == "b"
            async with anyio.create_task_group() as tasks:
                for number in range(200):
                    tasks.start_soon(producer.send, message(number))
            together = await producer.send_batch([message(n) for n in range(3)])
            assert [receipt.offset - together[0].offset for receipt in together] == [0, 1, 2]
            assert len(cluster.groups["b"].log) == 211

    run("trio", body)


def test_a_send_fails_if_all_replica_groups_refuse_it_or_its_queue_is_fixed() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1}, topics={"t": 2})
        refusing = {"a", "b"}
        cluster.validate = lambda group, command, header: (
            reply(command, ResponseCode.NO_PERMISSION, remark="read only") if group.name in refusing else None
        )
        async with client_of(cluster) as mq, mq.producer() as producer:
            with pytest.raises(Denied, match="read only"):
                await producer.send(message(1))
            assert sorted(addr for addr, _, _ in cluster.sends) == ["a0:1", "b0:1"]
            refusing.remove("b")
            with pytest.raises(Denied, match="read only"):
                await producer.send(message(2), queue=Queue("t", "a", 0))

    run("trio", body)


def test_messages_bound_to_no_queue_go_elsewhere_while_a_group_is_down() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1}, topics={"t": 2})
        async with client_of(cluster) as mq, mq.producer() as producer:
            for number in range(4):
                await producer.send(message(number))
            cluster.kill("a0:1")
            began = anyio.current_time()
            for number in range(4, 24):
                await producer.send(message(number))
            assert anyio.current_time() - began < 1
            assert len(cluster.groups["a"].log) + len(cluster.groups["b"].log) == 24
            at_a = len(cluster.groups["a"].log)
            cluster.servers["a0:1"].alive = True
            await anyio.sleep(3)
            for number in range(24, 28):
                await producer.send(message(number))
            assert len(cluster.groups["a"].log) == at_a + 2, "it gets its share again once it is back"

    run("trio", body)


def test_a_sender_goes_through_the_states_of_its_table(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[State] = []
    state = Sender.state.fget

    def noted(driver: Sender) -> State:
        seen.append(state(driver))
        return seen[-1]

    monkeypatch.setattr(Sender, "state", property(noted))

    async def body() -> None:
        cluster = Cluster({"a": 2}, topics={"t": 1})

        def busy_once(group: Group, command: Command, header: SendHeader) -> Command | None:
            cluster.validate = lambda group, command, header: None
            return reply(command, ResponseCode.SYSTEM_BUSY)

        async with client_of(cluster) as mq, mq.producer() as producer:

            async def states_of_a_send() -> list[State]:
                seen.clear()
                await producer.send(message(0))
                return list(dict.fromkeys(seen))

            assert await states_of_a_send() == [State.CONNECTING, State.READY]
            assert producer._in_flight._drivers["a"].state is State.IDLE
            cluster.validate = busy_once
            assert await states_of_a_send() == [State.PAUSED, State.CONNECTING, State.READY]
            cluster.servers["a0:1"].frozen = True
            cluster.groups["a"].elect("a1:1")
            assert await states_of_a_send() == [State.SILENT, State.CONNECTING, State.READY]

    run("trio", body)


def test_a_send_to_an_overloaded_broker_is_retried_later() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        refusals = iter(range(5))

        def busy(group: Group, command: Command, header: SendHeader) -> Command | None:
            return reply(command, ResponseCode.SYSTEM_BUSY) if next(refusals, None) is not None else None

        cluster.validate = busy
        async with client_of(cluster) as mq, mq.producer() as producer:
            assert (await producer.send(message(0))).offset == 0
            assert len(cluster.sends) == 6

    run("trio", body)


@pytest.mark.parametrize(("version", "taken"), [(409, False), (413, True)])
def test_a_timed_send_to_a_broker_without_timers_is_refused(version: int, taken: bool) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.groups["a"].is_trimq = False
        cluster.groups["a"].version = version
        async with client_of(cluster) as mq:
            await mq.send("t", b"first")
            if taken:
                await mq.send("t", b"later", delay=timedelta(seconds=5))
            else:
                for timing in ({"delay": timedelta(seconds=5)}, {"at": datetime.now(UTC) + timedelta(seconds=5)}):
                    with pytest.raises(BadRequest, match=r"older than RocketMQ 5.*use delay_level"):
                        await mq.send("t", b"later", **timing)
            await mq.send("t", b"level", delay_level=2)
        assert cluster.groups["a"].bodies == [b"first", *([b"later"] if taken else []), b"level"]

    run("trio", body)


def test_a_rocketmq_broker_gets_no_sequences_and_one_request_per_queue() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 2})
        cluster.groups["a"].is_trimq = False
        cluster.groups["a"].hints = False
        async with client_of(cluster) as mq, mq.producer() as producer:
            async with producer.stream() as stream:
                for number in range(100):
                    await stream.send(message(number, order_key="k"))
            assert cluster.groups["a"].bodies == [b"%d" % n for n in range(100)]
            assert all(not header.pid for _, _, header in cluster.sends)

    run("trio", body)


@BACKENDS
def test_a_batch_is_one_request_with_consecutive_offsets(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 4})
        async with client_of(cluster) as mq, mq.producer() as producer:
            receipts = await producer.send_batch([message(n) for n in range(5)])
            assert [receipt.offset for receipt in receipts] == list(range(5))
            assert len(cluster.sends) == 1
            with pytest.raises(BadRequest, match="the same topic"):
                await producer.send_batch([message(0), Message(topic="u", body=b"")])

    run(backend, body)


def test_a_batch_over_the_limit_of_a_frame_is_refused_and_the_others_go_on() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 4})
        large = [Message(topic="t", body=bytes(4 << 20)) for _ in range(4)]
        async with client_of(cluster) as mq, mq.producer() as producer, producer.stream() as stream:
            await stream.send(message(1))
            with pytest.raises(BadRequest, match="over the limit of 16777216"):
                await producer.send_batch(large)
            await stream.send(message(2))
            assert isinstance(await producer.send(message(3)), Receipt)
        assert cluster.groups["a"].bodies == [b"1", b"2", b"3"]

    run("trio", body)


def test_a_thousand_producers_may_be_open_in_one_task() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 4})
        async with client_of(cluster) as mq, AsyncExitStack() as opened:
            producers = [await opened.enter_async_context(mq.producer()) for _ in range(1000)]
            for producer in (producers[0], producers[-1]):
                assert isinstance(await producer.send(message(1)), Receipt)

    run("trio", body)


@BACKENDS
def test_a_stream_reports_its_failures_together(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})

        def refuse(group: Group, command: Command, header: SendHeader) -> Command:
            return reply(command, ResponseCode.NO_PERMISSION, remark="no")

        cluster.validate = refuse
        async with client_of(cluster) as mq, mq.producer() as producer:

            async def send_three() -> None:
                async with producer.stream() as stream:
                    for number in range(3):
                        await stream.send(message(number))

            with pytest.raises(ExceptionGroup, match="3 of the stream's messages") as caught:
                await send_three()
            assert len(caught.value.exceptions) == 3

    run(backend, body)


def test_an_unreachable_name_server_is_named_in_the_error() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.kill(NAMESRV)
        async with client_of(cluster) as mq:
            with pytest.raises(NoRoute, match=r"cannot reach any name server: .*refused"):
                await mq.send("t", b"x")

    run("trio", body)


def test_backpressure_waits_instead_of_queueing_without_end() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.validate = lambda group, command, header: "drop"
        async with client_of(cluster) as mq, mq.producer(max_in_flight=10) as producer:
            with anyio.move_on_after(0.1):
                async with producer.stream() as stream:
                    for number in range(100):
                        await stream.send(message(number))
            assert producer.statistics().in_flight == 0
            assert producer.statistics().unknown == 10

    run("trio", body)


def test_closing_notifies_pending_sends() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.validate = lambda group, command, header: "drop"
        caught: list[Exception] = []

        async def send() -> None:
            try:
                await producer.send(message(0))
            except SendUnknown as error:
                caught.append(error)

        async with client_of(cluster) as mq, anyio.create_task_group() as tasks:
            async with mq.producer() as producer:
                tasks.start_soon(send)
                await anyio.sleep(0.01)
            await anyio.sleep(0.01)
            assert "closed" in str(caught[0])
            with pytest.raises(NotStored, match="closed"):
                await producer.send(message(1))

    run("trio", body)


def test_an_error_in_the_block_propagates_unwrapped() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        with pytest.raises(Busy, match="mine"):
            async with client_of(cluster) as mq, mq.producer():
                raise Busy("mine")

    run("trio", body)


@BACKENDS
def test_sends_blocked_by_backpressure_keep_their_order(backend: str) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 2})
        begun = iter(range(500))

        async def send() -> None:
            number = next(begun)  # tasks start in any order; what counts is the order of the calls
            await producer.send(message(number, order_key="k"))

        async with client_of(cluster) as mq, mq.producer(max_in_flight=7) as producer:
            await producer.send(message(-1, order_key="k"))
            async with anyio.create_task_group() as tasks:
                for _ in range(500):
                    tasks.start_soon(send)
        assert cluster.groups["a"].bodies == [b"%d" % n for n in range(-1, 500)]

    run(backend, body)

"""Performance regression tests that count the function calls, system calls and memory per message.

On a shared machine, timings vary fivefold but counts hardly vary. Each bound is a measured count plus 10%. Raise one
only for a change that is worth the cost.
"""

from __future__ import annotations

import asyncio  # noqa: TID251  (the cost under asyncio is what is counted)
import gc
import sys
from collections import Counter
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from bench import quiet
from broker.accounts import Account, Policy, Secret
from broker.auth.rights import SEND
from broker.log.requests import Response
from broker.server.access import Access
from broker.store.fs_memory import _MemoryFile
from tests.broker.helpers.pop import create
from tests.broker.machines import open_cluster
from tests.broker.pop_user import PopUser
from tests.broker.support import open_local, open_user
from tests.client.helpers.cost import EACH, TASKS, quick_cluster, send_all
from tests.client.scripted import client_of, run
from tests.log.helpers.plain_runs import Server, frame
from tests.support.admission_bench import Client, Replica, message
from tests.support.calls import calls, counted_calls
from tests.support.network import MemoryStream, PromptStream
from trimq.client.attempt import Attempt
from trimq.client.encoding import decode_record
from trimq.client.engine import Engine
from trimq.client.model import Message, Queue
from trimq.client.options import PopOptions
from trimq.client.read_only import ReadOnly
from trimq.client.timing import open_background
from trimq.message.batch import BatchElement
from trimq.message.properties import get
from trimq.message.record import iter_records, pack_record, unpack_record
from trimq.sim import run_simulation
from trimq.tasks.apart import Cleanup, run_apart
from trimq.tasks.arguments import Arguments
from trimq.tasks.resources import Resources
from trimq.wire.command import Command, encode
from trimq.wire.signature import Credentials

COUNT = 256
ALONE = 128
IDENTIFIED = b"UNIQ_KEY\x01C0A80101000000000000%012d\x02WAIT\x01true\x02TAGS\x01a\x02"


def packed() -> bytes:
    names = "queue_id queue_offset position flag sys_flag born_ms store_ms reconsume_times prepared_offset"
    fields = dict.fromkeys(names.split(), 0)
    return pack_record(topic=b"T", body=bytes(100), properties=b"", born_host=bytes(8), store_host=bytes(8), **fields)


class Deaf(Client):
    def send(self, frame: bytes) -> None:
        self.sends += 1


@pytest.fixture
def replica() -> Replica:
    made = Replica(segment_bytes=1 << 26)
    made.lead()
    made.put()
    made.flush()
    return made


def test_unrelated_garbage_collection_is_not_counted() -> None:
    class Garbage:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            pass

    def work() -> object:
        return [[] for _ in range(2 * gc.get_threshold()[0])]

    gc.collect()
    alone = calls(work)
    gc.collect()
    Garbage()
    assert calls(work) == alone


@pytest.mark.parametrize(("numbered", "bound"), [(True, 80), (False, 80)])
def test_a_message(replica: Replica, numbered: bool, bound: float) -> None:
    client = Deaf()
    requests = [
        (
            message(
                body=bytes(100),
                properties=IDENTIFIED % n,
                sequence=(7, 0, n, max(0, n - 32)) if numbered else None,
            ),
            Response(client, n, 0),
        )
        for n in range(COUNT)
    ]
    put = replica.admission.sends.put

    def work() -> None:
        for request, response in requests:
            put(request, response)

    assert calls(work) / COUNT < bound


@pytest.mark.parametrize(("ext", "bound"), [({}, 0.37), ({"i": "UNIQ_KEY\x01%012d\x02"}, 12.5)], ids=["bare", "id"])
def test_a_send_of_a_run(ext: dict[str, str], bound: float) -> None:
    """Counts from decoding the frame to writing the response."""
    pytest.importorskip("broker.log.fast_path", reason="no C compiler where trimq was installed")
    server = Server(runs=True)
    frames = [frame({key: value % n for key, value in ext.items()}, body=bytes(100)) for n in range(COUNT)]
    Server(runs=True).serve(frames)  # warm the process's caches, regardless of test order
    assert calls(lambda: server.serve(frames)) / COUNT < bound
    assert server.taken == COUNT


@pytest.mark.parametrize(
    ("special", "bound"),
    [("TIMER_DELAY_SEC\x0160\x02", 57), ("TRAN_MSG\x01true\x02PGROUP\x01p\x02", 57)],
    ids=["timer", "half"],
)
def test_a_deferred_send_of_a_run(special: str, bound: float) -> None:
    pytest.importorskip("broker.log.fast_path", reason="no C compiler where trimq was installed")
    server = Server(runs=True)
    frames = [frame(i=f"UNIQ_KEY\x01{n:012}\x02{special}", body=bytes(100)) for n in range(COUNT)]
    Server(runs=True).serve(frames)
    assert calls(lambda: server.serve(frames)) / COUNT < bound
    assert server.taken == COUNT


def test_the_signature_of_a_send() -> None:
    """The cost of authentication once a similar send has been authorized."""
    pytest.importorskip("broker.auth.fast_login", reason="no C compiler where trimq was installed")
    policies = (Policy("Topic:T", ("Pub",)),)
    access = Access({"orders": Account("orders", (Secret("s3cret-orders"),), policies=policies)})
    frames = []
    for n in range(COUNT):
        ext = {"b": "T", "i": f"UNIQ_KEY\x01{n:012}\x02"}
        Credentials("orders", "s3cret-orders").sign(ext, bytes(100))
        frames.append(encode(Command(code=310, ext=ext, body=bytes(100)))[4:])
    client = Deaf()
    assert len(access.admitted(client, frames[:1], {310: SEND})) == 1
    admitted = []
    assert calls(lambda: admitted.extend(access.admitted(client, frames, {310: SEND}))) / COUNT < 0.1
    assert admitted == frames


@pytest.mark.parametrize(("properties", "bound"), [(IDENTIFIED, 43), (b"WAIT\x01true\x02%.0d", 30)], ids=["id", "bare"])
def test_an_element_of_a_batch(replica: Replica, properties: bytes, bound: float) -> None:
    elements = [BatchElement(bytes(100), properties % n) for n in range(COUNT)]
    head = message(body=b"")
    response = Response(Deaf(), 1, 0)
    assert get(elements[0].properties, b"WAIT") == b"true"
    assert calls(lambda: replica.admission.sends.put_elements(head, elements, response)) / COUNT < bound


def test_a_message_of_the_library_among_many(monkeypatch: pytest.MonkeyPatch) -> None:
    """256 tasks each send one message at a time. The count includes Trio and the scripted broker."""
    # If OpenTelemetry is in use, for example by another test, messages carry its context.
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)

    async def body() -> None:
        async with client_of(quick_cluster()) as mq, mq.producer() as producer:
            await send_all(producer)
            with counted_calls() as found:
                await send_all(producer)
            assert found["calls"] / (TASKS * EACH) < 243

    run("trio", body)


def test_the_heads_of_stored_records() -> None:
    pytest.importorskip("trimq.message._fast", reason="no C compiler where trimq was installed")
    records = packed() * COUNT
    assert calls(lambda: list(iter_records(records))) / COUNT < 0.1


def test_a_wait_for_a_message_under_asyncio() -> None:
    async def body() -> None:
        async with client_of(quick_cluster()) as mq, open_background() as tasks:
            engine = Engine(mq.instance, PopOptions("T", group="g"), tasks.start_soon)
            received = decode_record(unpack_record(packed()), Queue("T", "a", 0), frozenset(), ReadOnly())
            deliveries = [Attempt(engine, None, is_suspect=False) for _ in range(COUNT)]
            loop = asyncio.get_running_loop()
            with counted_calls() as found:
                for delivery in deliveries:
                    loop.call_soon(engine.runner.add, {delivery: received})
                    await engine.take()
            assert found["calls"] / COUNT < 89

    asyncio.run(body())


def test_the_call_of_a_job_under_asyncio() -> None:
    """Counts decoding its arguments, and its own task."""

    async def charge(order: int, *, again: bool = False) -> None:
        assert order == 7

    async def body() -> None:
        arguments, job = Arguments("charge", charge, Resources()), Message.of("charge", {"order": 7})
        arguments.decode(job, str)
        cleanup = Cleanup(1, pytest.fail)
        await run_apart(partial(charge, 7), cleanup)  # imports AnyIO's backend
        with counted_calls() as found:
            for _ in range(COUNT):
                positional, named = arguments.decode(job, str)
                await run_apart(partial(charge, *positional, **named), cleanup)
        assert found["calls"] / COUNT < 177

    asyncio.run(body())


def test_memory_of_a_message_in_flight(replica: Replica) -> None:
    """Counts the blocks that stay allocated until the acknowledgement, which garbage collection must traverse."""
    client = Deaf()
    requests = [(message(body=bytes(100), properties=IDENTIFIED % n), Response(client, n, 0)) for n in range(COUNT)]
    gc.collect()
    before = sys.getallocatedblocks()
    while requests:
        replica.admission.sends.put(*requests.pop())
    gc.collect()
    assert (sys.getallocatedblocks() - before) / COUNT < 4.6


@pytest.mark.trio
async def test_a_message_alone_on_all_three_nodes(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Counts function and system calls in the client and all nodes, from request to response."""
    requested: Counter[str] = Counter()

    def count(owner: type, name: str) -> None:
        real = getattr(owner, name)

        def call(*args: object, **more: object) -> object:
            requested[name] += 1
            return real(*args, **more)

        monkeypatch.setattr(owner, name, call)

    for name in ("send_all", "receive_some"):
        count(MemoryStream, name)
    count(PromptStream, "send_now")
    for name in ("write", "sync", "pread"):
        count(_MemoryFile, name)
    async with open_cluster() as cluster:
        leader = (await cluster.ready()).replica()
        async with open_user(cluster.world, leader.address) as user:
            for _ in range(20):
                await user.send("T", bytes(100))
            requested.clear()
            with counted_calls() as found:
                for _ in range(ALONE):
                    await user.send("T", bytes(100))
    assert found["calls"] / ALONE < 3_850
    # One round trip each for the client and two followers. Each node writes and syncs once, and occasionally writes its
    # marks.
    for name, bound in {"send_all": 6.6, "receive_some": 6.6, "write": 3.5}.items():
        assert 0 < requested.pop(name) / ALONE < bound, name
    assert sum(requested.values()) / ALONE < 0.5, requested


def test_a_failover() -> None:
    """Counts the calls in the client and both survivors, from the leader's death until a send is acknowledged.

    The timing of the election changes the count by a tenth, so the cheapest of several counts.
    """
    counts = []

    async def scenario(sim) -> None:
        async with sim.client() as mq:
            await mq.send("t", b"before")
            await trio.sleep(5)
            await sim.leader("broker-a").kill()
            with counted_calls() as found:
                await mq.send("t", b"after")
        counts.append(found["calls"])

    for seed in range(5):
        run_simulation(scenario, seed=seed)
    assert min(counts) < 29_000


@pytest.mark.trio
@pytest.mark.parametrize(("running", "bound"), [(0, 5_350), (8, 5_050)])
async def test_a_job_of_a_waiting_pop(autojump_clock: MockClock, running: int, bound: int) -> None:
    """Counts a pop of 8 queues, a send and an acknowledgement, in the client and a broker without replicas."""
    async with open_local() as (_, user, _world):
        await create(user, "T", 8)
        consumer = PopUser(user, "g", "T")
        for queue in range(running):
            await user.send("T", bytes(100), queue=queue)
            assert await consumer.pop()

        async def work() -> None:
            (popped,) = await consumer.pop(hold_ms=10_000)
            assert await consumer.ack(popped) == 0

        with counted_calls() as found:
            for number in range(ALONE):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(work)
                    await trio.sleep(0.001)
                    await user.send("T", bytes(100), queue=number % 8)
    assert found["calls"] / ALONE < bound


@pytest.mark.parametrize(("rate", "bound"), [(30, 2.05), (200, 1.2)])
def test_the_entries_of_a_job(rate: int, bound: float) -> None:
    found = quiet.count(rate, is_steady=True, jobs=100)
    assert found.entries <= bound
    assert found.start_ms < found.send_ms + 1, "it starts with the commit of its send"

"""Extensions are discovered by entry point and called on every send and delivery path."""

from __future__ import annotations

import pytest
import trio

from broker.config import BrokerConfig
from broker.process import StartError
from tests.broker.helpers import atomic
from tests.broker.helpers.extensions import NO, RULES, installed  # noqa: F401  (a fixture)
from tests.broker.helpers.logical_queues import A, B, Site
from tests.broker.pop_user import PopUser
from tests.broker.support import World, drained, messages, open_local, open_user
from tests.grpc.clients import Client, address_of
from trimq.errors import BadRequest, BrokerError
from trimq.grpc.status import Code as GrpcCode
from trimq.message.batch import BatchElement, encode_batch
from trimq.message.compression import compress
from trimq.sim import SimSettings, Simulation, run_simulation
from trimq.sim.cluster import CLIENT_IP
from trimq.standalone import BrokerThread
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.send import SendHeader
from trimq.wire.signature import Credentials


@pytest.mark.trio
@pytest.mark.parametrize("outcome", [NO, KeyError("private"), SystemExit(), BaseException("panic"), False], ids=repr)
async def test_an_extension_rejects_on_every_send_path_and_other_sends_continue(
    outcome: object, autojump_clock: object
) -> None:
    RULES["store", b"1"] = outcome
    ext = SendHeader(producer_group="p", topic="T", queue_id=0, sys_flag=0, born_timestamp=1).to_ext()
    packed, flag = compress(b"1")
    async with open_local(extensions=("picky",)) as (replica, user, _):
        await user.send("T", b"before")
        for response in (
            await user.send("T", b"1"),
            await user.send("T", packed, sys_flag=flag),
            await user.send("T", b"1", props={"DELAY": "1"}),
            await user.send("T", b"1", props={"TRAN_MSG": "true", "PGROUP": "p"}),
            await user.send("T", encode_batch([BatchElement(body, b"", 0) for body in (b"0", b"1")]), batch=True),
            await user.request(Code.SEND_MESSAGE, ext, b"1"),
            await user.request(Code.SEND_REPLY_MESSAGE, ext, b"1"),
            await user.request(Code.PUT_SCHEDULE, {"topic": "T", "name": "tick", "cron": "* * * * * *"}, b"1"),
            await atomic.send(user, atomic.messages(("T", 0), ("U", 0)), 0),
        ):
            assert response.code == ResponseCode.MESSAGE_ILLEGAL
            assert response.remark.startswith(f"extension picky {'rejected' if outcome is NO else 'failed'}")
            assert "private" not in response.remark
        await trio.sleep(2)
        assert (await user.send("T", b"after")).ext["queueOffset"] == "1"
        counters = replica.parts.counters
        assert (counters.extension_refusals, counters.extension_failures) == ((9, 0) if outcome is NO else (0, 9))


@pytest.mark.trio
async def test_a_message_for_a_retry_topic_is_checked_as_one_of_its_real_topic(autojump_clock: object) -> None:
    RULES["store", b"edited"] = NO
    async with open_local(extensions=("picky",)) as (_, user, _):
        await user.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=b'{"groupName":"g"}')
        assert (await user.send("%RETRY%g", b"edited")).code == ResponseCode.SUCCESS
        response = await user.send("%RETRY%g", b"edited", props={"RETRY_TOPIC": "T"})
        assert response.remark.startswith("extension picky rejected")


@pytest.mark.trio
async def test_a_duplicate_of_a_stored_message_is_not_rejected(autojump_clock: object) -> None:
    async with open_local(extensions=("picky",)) as (_, user, _):
        given = atomic.messages(("T", 0))
        await atomic.send(user, given, 0)
        RULES["store", b"0"] = NO
        assert (await atomic.send(user, given, 0)).ext["dup"] == "1"
        assert (await atomic.send(user, given, 1)).code == ResponseCode.MESSAGE_ILLEGAL
        again = await user.send("T", b"0", pid=atomic.PID, pe=1, ps=0, pf=0)
        assert again.code == ResponseCode.MESSAGE_ILLEGAL


@pytest.mark.trio
@pytest.mark.parametrize("cold", [False, True], ids=["memory", "disk"])
async def test_a_rejected_delivery_blocks_only_its_queue_and_is_delivered_later(
    cold: bool, autojump_clock: object
) -> None:
    world, RULES["deliver", b"b"] = World(), ZeroDivisionError()
    sent = ((0, b"a"), (0, b"b"), (0, b"c"), (1, b"other"))
    async with open_local(world) as (_, user, _):
        for queue, body in sent if cold else ():
            await user.send("T", body, queue=queue, props={"KEYS": "k"})
    async with open_local(world, extensions=("picky",)) as (_, user, _):
        for queue, body in () if cold else sent:
            await user.send("T", body, queue=queue, props={"KEYS": "k"})
        first, free = await user.pull("T", 0, 0), messages(await user.pull("T", 0, 0, group="free"))
        assert (len(messages(first)), first.ext["nextBeginOffset"], len(free)) == (1, "1", 3)
        popper = PopUser(user, "poppers", "T")
        pops = [await popper.request(hold_ms=1000) for _ in range(6)]
        assert sorted(each.body for response in pops for each in messages(response)) == [b"a", b"other"]
        ext = {"topic": "T", "consumerGroup": "poppers", "queueId": "0", "maxMsgNums": "9", "key": "k", "maxNum": "9"}
        for response in (
            pops[-1],
            await user.pull("T", 0, 1),
            await user.request(Code.PEEK_MESSAGE, ext),
            await user.request(Code.QUERY_MESSAGE, {**ext, "beginTimestamp": "0", "endTimestamp": str(1 << 60)}),
            await user.request(Code.VIEW_MESSAGE_BY_ID, {"offset": str(free[1].position)}),
            await user.request(Code.CONSUME_MESSAGE_DIRECTLY, {**ext, "msgId": free[1].offset_message_id}),
        ):
            assert (response.code, response.body) == (ResponseCode.SYSTEM_ERROR, b"")
            assert "message 1 in queue 0 of T was rejected" in response.remark
        RULES.clear()
        assert [each.body for each in await popper.pop()] == [b"b", b"c"]
        assert [each.body for each in await drained(user, "T", 0, 3, start=1)] == [b"b", b"c"]


def test_extensions_apply_to_logical_queues_after_a_move() -> None:
    async def scenario(sim: Simulation) -> None:
        async with sim.client() as mq:
            site = Site(sim, mq, None)
            await trio.sleep(1)
            await site.place(A)
            await site.send([0, 1])
            await site.place(B)
            RULES["store", b"2"] = RULES["deliver", b"1"] = NO
            with pytest.RaisesGroup(BadRequest, allow_unwrapped=True, flatten_subgroups=True):
                await site.send([2])
            await site.send([3])
            with pytest.RaisesGroup(BrokerError, allow_unwrapped=True, flatten_subgroups=True):
                await site.read()
            RULES.clear()
            assert [number for _, number in await site.read()] == [0, 1, 3]

    keys = {"admin_allow": (CLIENT_IP,), "extensions": ("picky",)}
    run_simulation(
        scenario,
        seed=1,
        settings=SimSettings(groups=2, nodes=1, beat_ms=500, election_ms=2_000, broker=keys),
        limit_s=200,
    )


def test_grpc_clients_get_the_rejection_reason() -> None:
    RULES["deliver", b"{}"] = NO
    with (
        BrokerThread(configure=BrokerConfig(extensions=("orders", "picky"))) as server,
        Client(server.namesrv) as asks,
        Client(address_of(asks.route("orders").message_queues[0])) as client,
    ):
        status = client.send("orders", b"text", "1" * 34).status
        assert (status.code, "an order must be JSON" in status.message) == (GrpcCode.BAD_REQUEST, True)
        assert client.send("orders", b"{}", "2" * 34).status.code == GrpcCode.OK
        assert client.receive("orders", "g", invisible_duration={"seconds": 10}) == (GrpcCode.INTERNAL_SERVER_ERROR, [])
        RULES.clear()
        assert [each.body for each in client.receive("orders", "g", invisible_duration={"seconds": 10})[1]] == [b"{}"]


@pytest.mark.trio
async def test_an_extension_can_reject_a_login_except_the_brokers_own(autojump_clock: object) -> None:
    shop, inner = Credentials("shop", "s3cret-1"), Credentials("root", "s3cret-2")
    keys = {"acl": True, "first_account": shop, "inner_account": inner, "extensions": ("door", "local-root")}
    async with (
        open_local(**keys) as (replica, _, world),
        open_user(world, replica.address, account=shop) as user,
        open_user(world, replica.address, account=inner) as broker,
    ):
        await trio.sleep(1)
        for outcome, code in ((None, 0), (NO, 16), (OSError(), 16), (None, 0)):
            RULES["login", "shop"] = outcome
            assert (await user.send("T", b"x")).code == code
            assert replica.parts.access.may_inspect("shop", shop.secret, "10.0.9.1:1") == (code == 0)
            assert (await broker.send("T", b"x")).code == 0


@pytest.mark.trio
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("absent", "no installed package provides 'absent'"),
        ("broken", "cannot start broken: AttributeError"),
        ("misspelt", "before_delivery"),
        ("waiting", "none of them async"),
        ("door", "requires aclEnable=true"),
    ],
)
async def test_an_extension_that_cannot_work_stops_the_start(name: str, words: str, autojump_clock: object) -> None:
    with pytest.RaisesGroup(pytest.RaisesExc(StartError, match=words), allow_unwrapped=True, flatten_subgroups=True):
        async with open_local(extensions=(name,)):
            pass

"""No byte of a forbidden topic's messages reaches a restricted account, through any request or gRPC call.

A marker is planted in the body, keys and properties of messages in every state. The restricted account then tries every
route of the broker with every combination of topic, group and log position, and all responses are searched for the
marker.
"""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from broker.logical.transit import TransitForwarder
from broker.replica import Replica
from tests.auth.helpers.access import make, policy, with_accounts
from tests.auth.helpers.client_requests import HALF, join_producers, reply
from tests.auth.helpers.rights import RIGHTS
from tests.broker.helpers.logical_queues import A, B, Site, run
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_user
from tests.grpc.clients import consumer_of
from tests.support.seeds import further
from trimq import Message
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import GrpcClients
from trimq.message.ids import parse_offset_message_id
from trimq.message.names import TRANSIT_TOPIC
from trimq.remoting.client import open_remoting_client
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

MARKER = "m4rk3r"
LOOKUP = "known-key"
"""A key and unique id that the restricted account knows."""
MARKED = {"KEYS": f"{LOOKUP} {MARKER}", "TAGS": MARKER, "note": MARKER}
SPY = Credentials("shop", "s3cret-of-shop")
OWN = [policy("Group:shop", "Sub"), policy("Topic:sales", "Pub", "Sub")]
GROUPS = ("shop", "shop_sales", "payroll", "TRIMQ_PULL")


async def plant(admin: User) -> None:
    """Store marked messages in every state."""

    async def send(topic: str = "pay", **props: str) -> int:
        sent = await admin.send(topic, MARKER.encode(), props=MARKED | props)
        assert sent.code == 0, sent.remark
        return parse_offset_message_id(sent.ext["msgId"])[1]

    await admin.send("sales", b"harmless")
    position = await send(UNIQ_KEY=LOOKUP)
    await send(DELAY="18")
    await send(TIMER_DELAY_SEC="3600", UNIQ_KEY=f"{LOOKUP}-timer")
    await send(**HALF)
    await send(**HALF | {"PGROUP": "sales"})  # the group of gRPC producers of that topic
    await send("RMQ_SYS_TRACE_TOPIC")
    await reply(admin, "gone", MARKER.encode())
    schedule = {"topic": "pay", "name": "daily", "cron": "0 0 * * *", "properties": f"note\x01{MARKER}\x02"}
    assert (await admin.request(Code.PUT_SCHEDULE, schedule, MARKER.encode())).code == 0
    for group in ("payroll", "shop_sales"):
        assert (await admin.heartbeat("requester", group, {"pay": "*"})).code == 0
        for level in ("1", "-1"):  # retried, and dead-lettered
            back = {"offset": str(position), "group": group, "delayLevel": level}
            assert (await admin.request(Code.CONSUMER_SEND_MSG_BACK, back)).code == 0
    assert await PopUser(admin, "payroll", "pay").pop(invisible_ms=500)
    await trio.sleep(2)


async def positions_of(replica: Replica) -> list[int]:
    """Return the log positions of the marked records."""
    found = []
    for topic in list(replica.state.topics.all()):
        for queue in range(topic.read_queues):
            key = topic.tid << 16 | queue
            for offset in range(replica.store.queues.next_offset(key)):
                position = (await replica.store.queues.units(key, offset, 1))[0]
                if MARKER.encode() in bytes(await replica.store.read_record(position)):
                    found.append(position)
    return found


def request(topic: str, group: str, position: int) -> tuple[dict[str, str], bytes]:
    """Return header fields and a body that satisfy every route."""
    fields = dict.fromkeys(("topic", "originTopic"), topic)
    fields |= dict.fromkeys(("consumerGroup", "group", "compareGroup", "groupName"), group)
    fields |= dict.fromkeys(("offset", "commitLogOffset"), str(position))
    fields |= dict.fromkeys(("maxMsgNums", "maxNum", "count"), "32")
    zero = "queueId queueOffset commitOffset suspendTimeoutMillis subVersion beginTimestamp index pollTime bornTime"
    fields |= dict.fromkeys(
        [*zero.split(), "initMode", "timestamp", "tranStateTableOffset", "bornTimestamp", "flag"], "0"
    )
    fields |= {"sysFlag": "4", "subscription": "*", "key": LOOKUP, "endTimestamp": str(1 << 62), "delayLevel": "-1"}
    fields |= {"invisibleTime": "1000", "producerGroup": "payments", "commitOrRollback": "8", "clientId": "requester"}
    fields |= {"name": "daily"}
    fields |= {"msgId": f"0A00000100002A9F{position:016X}", "extraInfo": "0 0 1000 0 0 broker-a 0 0"}
    queue = {"topic": topic, "brokerName": "broker-a", "queueId": 0}
    body = {"topic": topic, "consumerGroup": group, "group": group, "clientId": "c", "clientID": "c", "mqSet": [queue]}
    return fields, json.dumps(body).encode()


async def leaking(user: User, codes: Any, topics: list[str], positions: list[int]) -> set[int]:
    """Return the request codes whose responses contain the marker."""
    tries = [(topic, group, positions[0]) for topic, group in itertools.product(topics, GROUPS)]
    tries += [("sales", "shop", position) for position in positions]
    found = set()
    for code in codes:
        for each in tries:
            response = await user.request(code, *request(*each))
            if MARKER in f"{response.ext} {response.remark} {bytes(response.body)!r}":
                found.add(code)
            if response.code == ResponseCode.NO_PERMISSION and "needs an admin" in response.remark:
                break  # refused regardless of the arguments
    return found


def grpc_requests(topic: str, group: str, position: int) -> dict[str, Any]:
    named: dict[str, Any] = {"topic": pb.Resource(name=topic), "group": pb.Resource(name=group)}
    handle = f"0 0 1000 0 0 broker-a 0 0 {position}"
    receive = pb.ReceiveMessageRequest(group=named["group"], message_queue=pb.MessageQueue(topic=named["topic"]))
    receive.invisible_duration.seconds, receive.long_polling_timeout.nanos, receive.batch_size = 1, 1, 32
    return {
        "QueryRoute": pb.QueryRouteRequest(topic=named["topic"]),
        "QueryAssignment": pb.QueryAssignmentRequest(**named),
        "Heartbeat": pb.HeartbeatRequest(group=named["group"]),
        "SendMessage": pb.SendMessageRequest(messages=[pb.Message(topic=named["topic"], body=b"x")]),
        "EndTransaction": pb.EndTransactionRequest(
            topic=named["topic"], transaction_id=f"0-{position}@broker-a", resolution=pb.COMMIT
        ),
        "RecallMessage": pb.RecallMessageRequest(topic=named["topic"], recall_handle=handle),
        "AckMessage": pb.AckMessageRequest(**named, entries=[pb.AckMessageEntry(receipt_handle=handle)]),
        "ChangeInvisibleDuration": pb.ChangeInvisibleDurationRequest(**named, receipt_handle=handle),
        "ForwardMessageToDeadLetterQueue": pb.ForwardMessageToDeadLetterQueueRequest(**named, receipt_handle=handle),
        "SyncLiteSubscription": pb.SyncLiteSubscriptionRequest(**named, lite_topic_set=["*"]),
        "ReceiveMessage": receive,
        "NotifyClientTermination": pb.NotifyClientTerminationRequest(group=named["group"]),
    }


@pytest.mark.trio
@pytest.mark.parametrize(
    "policies",
    [
        further(OWN),
        [
            *OWN,
            policy("Cluster:*", "Get"),
            policy("Topic:*", "Sub"),
            policy("Topic:pay", "All", decision="Deny"),
            policy("Topic:%DLQ%*", "All", decision="Deny"),
        ],
    ],
    ids=["own topic", "all but one"],
)
async def test_a_restricted_account_never_receives_the_marker(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, policies: list[dict[str, Any]]
) -> None:
    calls: set[str] = set()
    opened = GrpcClients.open

    def note_calls(self: GrpcClients, kinds: Any, *others: Any, **named: Any) -> None:
        calls.update(kinds)
        opened(self, kinds, *others, **named)

    monkeypatch.setattr(GrpcClients, "open", note_calls)
    async with (
        with_accounts(trace_topic=True) as (replica, _, admin, _, world),
        open_user(world, replica.address, account=SPY) as spy,
        consumer_of(world, replica, "spy@1", SPY.user, SPY.secret) as grpc,
    ):
        await make(admin, SPY, *policies)
        await join_producers(admin, "requester", "others")
        await join_producers(spy, "requester")
        assert (await spy.heartbeat("requester", "shop", {"sales": "*"})).code == 0
        settings = pb.Settings(client_type=pb.PRODUCER)
        settings.publishing.topics.add(name="sales")
        grpc.call("Telemetry", pb.TelemetryCommand(settings=settings).SerializeToString(), end=False, **grpc.about)
        await grpc.read()
        await plant(admin)
        positions = await positions_of(replica)
        topics = ["", *(info.name for info in replica.state.topics.all())]
        assert {"%RETRY%payroll+pay", "%DLQ%shop_sales"} <= set(topics)
        assert len(positions) >= 12

        await reply(admin, "requester", MARKER.encode())
        await admin.request(Code.CONSUME_MESSAGE_DIRECTLY, request("pay", "shop", positions[0])[0])
        assert not await leaking(spy, RIGHTS, topics, positions)
        assert set(grpc_requests("", "", 0)) == calls, "try every gRPC call"
        tries = [(topic, group, positions[0]) for topic, group in itertools.product(topics, GROUPS[:2])]
        for each in (*tries, *(("sales", "shop", position) for position in positions)):
            for name, message in grpc_requests(*each).items():
                await grpc.ended(grpc.call(name, message.SerializeToString(), **grpc.about))
        await trio.sleep(15)  # wait until sent-back messages reach the account's own topics
        readers = {Code.PULL_MESSAGE, Code.LITE_PULL_MESSAGE, Code.POP_MESSAGE, Code.PEEK_MESSAGE}
        assert not await leaking(spy, readers, ["sales", "%RETRY%shop", "%DLQ%shop"], positions[:1])
        assert not [each for each in spy.notices if MARKER in f"{each.ext} {bytes(each.body)!r}"]
        assert not [each for each in grpc.data.values() if MARKER.encode() in each]
        assert MARKER not in str(grpc.trailers)

        # The same requests do return the marker to an admin.
        readers |= {Code.QUERY_MESSAGE, Code.VIEW_MESSAGE_BY_ID, Code.LIST_TIMERS}
        for code in sorted(readers, reverse=True):
            assert await leaking(admin, [code], ["pay"], positions[:1]) == {code}


def test_logical_queues_and_messages_in_transit_do_not_leak_the_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replica groups forward these requests under their own account, and read mapping items from each other."""
    readers = (Code.PULL_MESSAGE, Code.LITE_PULL_MESSAGE, Code.QUERY_MESSAGE, Code.VIEW_MESSAGE_BY_ID)
    between_groups = ({}, {"lo": "false", "generation": "0"}, {"hops": "1", "origin": "10.0.0.1:1"})

    async def test(site: Site) -> None:
        async with site.mq.producer() as producer:
            marked = {"topic": "T", "body": MARKER.encode(), "keys": [LOOKUP]}
            receipt = await producer.send(Message(**marked))
            await producer.send(Message(**marked, delay_level=1))
        await site.place(B)
        await trio.sleep(1)
        position, leaders = parse_offset_message_id(receipt.offset_id)[1], await site.session.leaders()
        admins = [User(site.mq.instance.remoting, leaders[group]) for group in (A, B)]
        async with open_remoting_client(site.sim.clients(), credentials=SPY) as client:
            spies = [User(client, admin.address) for admin in admins]
            for admin, spy in zip(admins, spies, strict=True):
                await make(admin, SPY, *OWN)
                await admin.send("sales", b"harmless")
                assert (await spy.heartbeat("c", "shop", {"sales": "*"})).code == 0
            codes, topics = (*readers, Code.CONSUMER_SEND_MSG_BACK), ("T", TRANSIT_TOPIC, "sales")
            for spy, code, topic, more in itertools.product(spies, codes, topics, between_groups):
                fields, body = request(topic, "shop", position)
                response = await spy.request(code, fields | more | {"originMsgId": receipt.id}, body)
                assert MARKER not in f"{response.ext} {response.remark} {bytes(response.body)!r}", (code, topic, more)
            for spy in spies:
                assert not await leaking(spy, readers[:1], ["%DLQ%shop"], [position])
        for topic in ("T", TRANSIT_TOPIC):
            assert await leaking(admins[0], readers[:1], [topic], [position])

    async def stays_in_transit(_: TransitForwarder) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(TransitForwarder, "run_term", stays_in_transit)
    run(test, account=Credentials("inner", "s3cret-of-inner"))

"""The gRPC calls of RocketMQ 5's clients, against a running broker and name server."""

from __future__ import annotations

import gzip
import itertools
import threading
from datetime import UTC, datetime, timedelta
from hashlib import md5

import grpc
import pytest

import trimq
import trimq.blocking
from tests.grpc.clients import Client, address_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.standalone import BrokerThread

SECOND = {"seconds": 1}


@pytest.fixture(scope="module")
def broker():
    with BrokerThread() as server:
        yield server


@pytest.fixture(scope="module")
def address(broker):
    with Client(broker.namesrv) as client:
        return address_of(client.route("orders").message_queues[0])


@pytest.fixture
def client(address):
    with Client(address) as made:
        yield made


def test_a_name_server_and_a_broker_return_the_same_route(broker, address, client):
    with Client(broker.namesrv) as asks:
        there, here = asks.route("orders"), client.route("orders")
        request = pb.QueryAssignmentRequest(topic={"name": "orders"}, group={"name": "g"})
        assert asks.call("QueryAssignment", request) == client.call("QueryAssignment", request)
    assert there == here
    assert here.status.code == Code.OK
    assert {each.id for each in here.message_queues} == {0, 1, 2, 3}
    assert all(each.permission == pb.READ_WRITE for each in here.message_queues)


def test_a_message_is_received_as_it_was_sent(client):
    sent = client.send("plain", b"hello", "0" * 33 + "1", tag="red", keys=["k1", "k\u30002"], message_type=pb.NORMAL)
    assert (sent.status.code, sent.message_id) == (Code.OK, "0" * 33 + "1")
    code, [got] = client.receive("plain", "g1", invisible_duration={"seconds": 10})
    declared = got.system_properties
    assert code == Code.OK
    assert (got.body, declared.tag, list(declared.keys), declared.message_id) == (
        b"hello",
        "red",
        ["k1", "k\u30002"],
        sent.message_id,
    )
    assert declared.body_digest.checksum == md5(b"hello", usedforsecurity=False).hexdigest().upper()
    assert declared.delivery_attempt == 1
    assert client.ack("g1", got).status.code == Code.OK
    code, none = client.receive("plain", "g1", invisible_duration={"seconds": 10}, long_polling_timeout={"seconds": 0})
    assert (code, none) == (Code.MESSAGE_NOT_FOUND, [])


def test_both_protocols_read_what_the_other_one_sent(broker, client):
    with trimq.blocking.connect(broker.namesrv) as mq:
        mq.send("both", b"z" * 50_000, tag="t", keys=["a"], properties={"color": "blue"})
        _, [got] = client.receive("both", "g2", invisible_duration={"seconds": 10})
        assert (got.body, got.user_properties["color"]) == (b"z" * 50_000, "blue")
        assert got.system_properties.body_encoding == pb.IDENTITY
        client.ack("g2", got)
        client.send("both", b"from gRPC", "0" * 33 + "2", tag="u")
        with mq.subscribe("both", group="g3", filter=trimq.Tag("u"), start=trimq.Start.FIRST) as consumer:
            message = next(iter(consumer))
            assert (message.body, message.id) == (b"from gRPC", "0" * 33 + "2")


def test_a_gzip_body_is_decompressed_and_a_mislabelled_one_is_delivered_unchanged(broker, client):
    client.send("packed", gzip.compress(b"a" * 5_000), "7" * 34, body_encoding=pb.GZIP)
    client.send("packed", b"no gzip", "8" * 34, body_encoding=pb.GZIP)
    client.send("packed", b"plain", "9" * 34)
    found = {}
    while len(found) < 3:
        _, got = client.receive("packed", "g12", invisible_duration={"seconds": 30})
        found |= {each.body: each.system_properties.body_encoding for each in got}
    assert found == {b"a" * 5_000: pb.IDENTITY, b"no gzip": pb.GZIP, b"plain": pb.IDENTITY}
    with (
        trimq.blocking.connect(broker.namesrv) as mq,
        mq.subscribe("packed", group="g13", start=trimq.Start.FIRST) as consumer,
    ):
        assert {message.body for message in itertools.islice(consumer, 3)} == set(found)


def test_messages_of_one_group_are_in_one_queue_in_order(client):
    for number in range(20):
        sent = client.send("fifo", b"%d" % number, f"{number:034}", message_group="basket", message_type=pb.FIFO)
        assert sent.status.code == Code.OK
    _, got = client.receive("fifo", "g4", invisible_duration={"seconds": 10})
    assert [int(each.body) for each in got] == list(range(20))
    assert len({each.system_properties.queue_id for each in got}) == 1
    assert {each.system_properties.message_group for each in got} == {"basket"}


def test_a_delayed_message_comes_in_time_or_is_recalled(client):
    def later(seconds):
        return datetime.now(UTC) + timedelta(seconds=seconds)

    kept = client.send("late", b"soon", "1" * 34, delivery_timestamp=later(0.5), message_type=pb.DELAY)
    gone = client.send("late", b"never", "2" * 34, delivery_timestamp=later(2), message_type=pb.DELAY)
    assert kept.status.code == gone.status.code == Code.OK
    request = pb.RecallMessageRequest(topic=pb.Resource(name="late"), recall_handle=gone.recall_handle)
    assert client.call("RecallMessage", request).message_id == "2" * 34
    _, [got] = client.receive("late", "g5", timeout=10, invisible_duration={"seconds": 10})
    assert got.body == b"soon"
    assert got.system_properties.HasField("delivery_timestamp")
    assert got.system_properties.message_type == pb.DELAY


def test_a_transaction_is_ended_by_its_id_and_checked_until_then(client):
    settings = pb.Settings(client_type=pb.PRODUCER)
    settings.publishing.topics.add(name="paid")
    stream = client.telemetry(settings)
    assert next(stream).settings.publishing.max_body_size > 4_000_000
    sent = client.send(
        "paid",
        b"order 1",
        "3" * 34,
        message_type=pb.TRANSACTION,
        orphaned_transaction_recovery_duration={"seconds": 1},
    )
    requested = next(stream).recover_orphaned_transaction_command
    assert (requested.message.body, requested.transaction_id) == (b"order 1", sent.transaction_id)
    request = pb.EndTransactionRequest(
        topic=pb.Resource(name="paid"),
        message_id=sent.message_id,
        transaction_id=requested.transaction_id,
        resolution=pb.COMMIT,
        source=pb.SOURCE_SERVER_CHECK,
    )
    assert client.call("EndTransaction", request).status.code == Code.OK
    _, [got] = client.receive("paid", "g6", invisible_duration={"seconds": 10})
    assert got.body == b"order 1"
    stream.cancel()


def test_an_unacknowledged_message_is_redelivered_and_finally_a_dead_letter(client):
    client.send("retried", b"x", "4" * 34)
    _, [first] = client.receive("retried", "g7", invisible_duration={"seconds": 30})
    change = pb.ChangeInvisibleDurationRequest(
        group=pb.Resource(name="g7"),
        topic=first.topic,
        receipt_handle=first.system_properties.receipt_handle,
        invisible_duration=SECOND,
        message_id=first.system_properties.message_id,
    )
    changed = client.call("ChangeInvisibleDuration", change)
    assert changed.status.code == Code.OK
    _, [again] = client.receive("retried", "g7", timeout=10, invisible_duration={"seconds": 30})
    assert client.ack("g7", first).status.code == Code.INVALID_RECEIPT_HANDLE
    assert (again.system_properties.delivery_attempt, again.topic.name) == (2, "retried")
    forward = pb.ForwardMessageToDeadLetterQueueRequest(
        group=pb.Resource(name="g7"),
        topic=again.topic,
        receipt_handle=again.system_properties.receipt_handle,
        message_id=again.system_properties.message_id,
    )
    assert client.call("ForwardMessageToDeadLetterQueue", forward).status.code == Code.OK
    _, [dead] = client.receive("%DLQ%g7", "g8", invisible_duration={"seconds": 30})
    assert dead.body == b"x"


def test_a_poll_that_its_client_cancelled_takes_nothing_from_others(client, address):
    client.send("polled", b"first", "a" * 34)
    with Client(address, "other@2") as gone:
        _, [first] = gone.receive("polled", "g9", invisible_duration={"seconds": 60})
        gone.ack("g9", first)
        poll = gone.polling("polled", "g9", 30, invisible_duration={"seconds": 60})
        threading.Event().wait(0.2)
        poll.cancel()
        threading.Event().wait(0.2)
        client.send("polled", b"for the one who waits", "5" * 34)
        _, [got] = client.receive("polled", "g9", invisible_duration={"seconds": 60})
    assert got.body == b"for the one who waits"


def test_settings_are_returned_for_the_clients_language(client):
    settings = pb.Settings(client_type=pb.PUSH_CONSUMER, user_agent=pb.UserAgent(language=pb.PYTHON))
    settings.subscription.group.name = "g10"
    settings.subscription.subscriptions.add(topic=pb.Resource(name="orders"))
    for language, kind in ((pb.PYTHON, "customized_backoff"), (pb.NODE_JS, "exponential_backoff")):
        settings.user_agent.language = language
        stream = client.telemetry(settings)
        reported = next(stream)
        assert reported.status.code == Code.OK
        assert reported.settings.backoff_policy.WhichOneof("strategy") == kind
        assert reported.settings.backoff_policy.max_attempts == 17
        stream.cancel()


@pytest.mark.parametrize(
    ("declared", "code"),
    [
        ({"message_type": pb.FIFO}, Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
        ({"message_type": pb.LITE, "lite_topic": "a"}, Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
        ({"tag": "a|b"}, Code.ILLEGAL_MESSAGE_TAG),
        ({"message_group": "g" * 64}, Code.ILLEGAL_MESSAGE_GROUP),
        ({"body_digest": {"type": pb.MD5, "checksum": "00"}}, Code.MESSAGE_CORRUPTED),
    ],
)
def test_a_message_that_cannot_be_taken_is_refused_with_its_code(client, declared, code):
    message = pb.Message(topic=pb.Resource(name="orders"), body=b"x")
    message.system_properties.MergeFrom(pb.SystemProperties(message_id="6" * 34, **declared))
    response = client.call("SendMessage", pb.SendMessageRequest(messages=[message]))
    assert response.status.code == code
    assert response.status.message


def test_a_send_retried_after_its_response_is_stored_once(client):
    for message_id in "7787":
        assert client.send("repeated", b"same", message_id * 34, born_host="laptop").status.code == Code.OK
    _, found = client.receive("repeated", "g12", invisible_duration={"seconds": 10})
    assert sorted(each.system_properties.message_id[0] for each in found) == ["7", "8"]
    later = {"seconds": int(datetime.now(UTC).timestamp()) + 600}
    for message_id, declared in {"9": {"message_type": pb.TRANSACTION}, "A": {"delivery_timestamp": later}}.items():
        first, again = (client.send("repeated", b"same", message_id * 34, born_host="laptop", **declared) for _ in "12")
        assert (first.status.code, first) == (Code.OK, again)


def test_an_unsupported_call_returns_an_error(client):
    with pytest.raises(grpc.RpcError) as refused:
        client.channel.unary_unary("/apache.rocketmq.v2.MessagingService/PullMessage")(b"", timeout=5)
    assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_a_push_consumer_that_found_the_broker_by_a_name_server_is_not_sent_back_there(broker, address, client):
    configured = pb.Endpoints(scheme=pb.IPV4, addresses=[pb.Address(host="127.0.0.1", port=1)])
    request = pb.QueryAssignmentRequest(
        topic=pb.Resource(name="orders"), group=pb.Resource(name="g11"), endpoints=configured
    )
    [given] = client.call("QueryAssignment", request).assignments
    assert (address_of(given.message_queue), given.message_queue.id) == (address, -1)


def test_a_client_that_dialled_the_broker_by_another_address_keeps_it(client):
    mapped = pb.Endpoints(scheme=pb.DOMAIN_NAME, addresses=[pb.Address(host="broker.example", port=8081)])
    route = client.call("QueryRoute", pb.QueryRouteRequest(topic=pb.Resource(name="orders"), endpoints=mapped))
    assert {address_of(each) for each in route.message_queues} == {"broker.example:8081"}

"""The cases of Apache's ClusterGrpcIT, against a broker's own port without a proxy.

Routes, assignments and compressed bodies are covered in `test_calls.py`. Each case calls as that test's client does:
one message per poll, an invisible time of three seconds, and consumers and producers on one connection.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from tests.grpc.clients import Client, address_of
from trimq.cli import main
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.standalone import BrokerThread


@pytest.fixture(scope="module")
def broker():
    with BrokerThread() as server:
        yield server


@pytest.fixture
def client(broker):
    with Client(broker.namesrv) as asks:
        address = address_of(asks.route("any").message_queues[0])
    with Client(address) as made:
        yield made


def poll(client, topic, group, wait=15):
    """Poll once, and return the status and at most one message."""
    return client.receive(topic, group, timeout=wait, batch_size=1, invisible_duration={"seconds": 3})


def until_received(client, topic, group):
    while True:
        _, found = poll(client, topic, group)
        if found:
            return found[0]


def set_group(broker, group, *options):
    done = CliRunner().invoke(main, ["admin", "updateSubGroup", "-n", broker.namesrv, "-g", group, *options])
    assert done.exit_code == 0, done.output


def test_an_ordered_group_is_assigned_each_queue(broker, client):
    client.send("fifo-assigned", b"makes the topic", "1" * 32)
    set_group(broker, "ordered", "-o", "true")
    request = pb.QueryAssignmentRequest(topic=pb.Resource(name="fifo-assigned"), group=pb.Resource(name="ordered"))
    response = client.call("QueryAssignment", request)
    assert (response.status.code, len(response.assignments)) == (Code.OK, 4)


def test_a_changed_time_replaces_the_handle_and_both_are_acknowledged_together(client):
    poll(client, "changed", "g", 2)
    entry = client.send("changed", b"123", "2" * 32)
    assert (entry.status.code, entry.recall_handle) == (Code.OK, "")
    first = until_received(client, "changed", "g")
    change = pb.ChangeInvisibleDurationRequest(
        group=pb.Resource(name="g"),
        topic=pb.Resource(name="changed"),
        receipt_handle=first.system_properties.receipt_handle,
        invisible_duration={"seconds": 5},
    )
    changed = client.call("ChangeInvisibleDuration", change)
    assert changed.status.code == Code.OK
    assert changed.receipt_handle != first.system_properties.receipt_handle
    again = until_received(client, "changed", "g")
    assert again.system_properties.message_id == "2" * 32
    handles = [changed.receipt_handle, again.system_properties.receipt_handle]
    entries = [pb.AckMessageEntry(message_id="2" * 32, receipt_handle=each) for each in handles]
    request = pb.AckMessageRequest(group=pb.Resource(name="g"), topic=pb.Resource(name="changed"), entries=entries)
    response = client.call("AckMessage", request)
    assert response.status.code == Code.MULTIPLE_RESULTS
    assert [each.status.code for each in response.entries] == [Code.INVALID_RECEIPT_HANDLE, Code.OK]


def test_an_unacknowledged_message_is_a_dead_letter_after_its_attempts(broker, client):
    set_group(broker, "tired", "-r", "1")
    poll(client, "dead", "tired", 2)
    client.send("dead", b"123", "3" * 32)
    attempts = [until_received(client, "dead", "tired").system_properties.delivery_attempt for _ in range(2)]
    assert attempts == [1, 2]
    letter = until_received(client, "%DLQ%tired", "undertaker")
    assert letter.system_properties.message_id == "3" * 32
    assert poll(client, "dead", "tired", 3) == (Code.MESSAGE_NOT_FOUND, [])


def test_an_ordered_group_gets_one_message_group_in_order(broker, client):
    set_group(broker, "orderly", "-o", "true")
    poll(client, "in-order", "orderly", 2)
    sent = [f"{number:032}" for number in range(3)]
    for each in sent:
        client.send("in-order", b"123", each, message_type=pb.FIFO, message_group="group")
    received = []
    while len(received) < len(sent):
        message = until_received(client, "in-order", "orderly")
        received.append(message.system_properties.message_id)
        assert client.ack("orderly", message).status.code == Code.OK
    assert received == sent


def test_a_delivery_time_makes_a_message_delayed_whatever_its_type_says(client):
    poll(client, "timed", "g", 2)
    due = datetime.now(UTC) + timedelta(seconds=2)
    client.send("timed", b"hello", "4" * 32, message_type=pb.NORMAL, delivery_timestamp=due)
    message = until_received(client, "timed", "g")
    assert message.system_properties.message_type == pb.DELAY
    assert due - timedelta(seconds=0.1) <= datetime.now(UTC)

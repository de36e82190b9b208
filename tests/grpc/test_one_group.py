"""In a consumer group whose members use different protocols, each message goes to one member."""

from __future__ import annotations

import threading
from collections import Counter
from datetime import timedelta

import pytest

import trimq
import trimq.blocking
from tests.grpc.clients import Client, address_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.standalone import BrokerThread


@pytest.fixture(scope="module")
def broker():
    with BrokerThread() as server:
        yield server


class Member:
    """A gRPC simple consumer in a thread, which passes its messages to `handle`."""

    def __init__(self, address, topic, group, name, handle=lambda message: True):
        self.client = Client(address, name)
        self.topic, self.group, self.handle = topic, group, handle
        self.seen = []
        self.stop = threading.Event()
        self.settings = pb.Settings(client_type=pb.SIMPLE_CONSUMER)
        self.settings.subscription.group.name = group
        self.settings.subscription.subscriptions.add(topic=pb.Resource(name=topic))
        self.thread = threading.Thread(target=self.run)

    def __enter__(self):
        self.stream = self.client.telemetry(self.settings)
        next(self.stream)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()
        self.stream.cancel()
        self.client.channel.close()

    def run(self):
        while not self.stop.is_set():
            _, found = self.client.receive(
                self.topic,
                self.group,
                timeout=30,
                invisible_duration={"seconds": 20},
                long_polling_timeout={"seconds": 1},
            )
            for message in found:
                self.seen.append(message.body)
                if self.handle(message):
                    self.client.ack(self.group, message)


def pause(seconds):
    threading.Event().wait(seconds)


def until(condition):
    while not condition():
        pause(0.05)


def test_each_message_goes_to_one_member_of_either_protocol(broker):
    pulled = []

    def read(consumer):
        for message in consumer:
            pulled.append(message.body)
            with message:
                pass

    with trimq.blocking.connect(broker.namesrv) as mq, Client(broker.namesrv) as asks:
        mq.send("mixed", b"first")
        address = address_of(asks.route("mixed").message_queues[0])
        with (
            mq.subscribe("mixed", group="readers", start=trimq.Start.FIRST) as consumer,
            Member(address, "mixed", "readers", "a@grpc") as one,
            Member(address, "mixed", "readers", "z@grpc") as other,
        ):
            thread = threading.Thread(target=read, args=(consumer,), daemon=True)
            thread.start()
            until(lambda: b"first" in {*pulled, *one.seen, *other.seen})
            pause(7)  # wait until all members have rebalanced
            sent = {b"%d" % number for number in range(400)}
            for body in sorted(sent):
                mq.send("mixed", body)
            until(lambda: sent <= {*pulled, *one.seen, *other.seen})
            times = Counter([*pulled, *one.seen, *other.seen])
            assert all(times[body] == 1 for body in sent), times.most_common(5)
            assert min(len(pulled), len(one.seen), len(other.seen)) >= 50


def test_a_message_that_failed_at_a_pulling_member_is_redelivered_over_grpc(broker):
    with trimq.blocking.connect(broker.namesrv) as mq, Client(broker.namesrv) as asks:
        mq.send("moved", b"work", tag="t")
        address = address_of(asks.route("moved").message_queues[0])
        with mq.subscribe("moved", group="movers", start=trimq.Start.FIRST) as consumer:
            message = next(iter(consumer))
            message.retry(timedelta(seconds=1))
        with Client(address, "only@1") as client:
            found = []
            while not found:
                _, found = client.receive(
                    "moved", "movers", invisible_duration={"seconds": 10}, long_polling_timeout={"seconds": 1}
                )
            [again] = found
            declared = again.system_properties
            assert (again.topic.name, again.body, declared.tag, declared.delivery_attempt) == ("moved", b"work", "t", 2)
            assert client.ack("movers", again).status.code == Code.OK
            assert client.ack("movers", again).status.code == Code.OK  # harmless
            for _ in range(12):  # it would be visible again after ten seconds
                assert client.receive(
                    "moved", "movers", invisible_duration={"seconds": 10}, long_polling_timeout={"seconds": 1}
                ) == (Code.MESSAGE_NOT_FOUND, [])

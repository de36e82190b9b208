"""Celery programs that worked with an earlier release, and have to keep working."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Consumer, Exchange, Queue

from broker.config import BrokerConfig
from tests.celery_transport.support import WITHIN_S, make_app, until
from trimq import Start, blocking
from trimq.admin.accounts import rights_of
from trimq.errors import Denied
from trimq.standalone import BrokerThread
from trimq.wire.signature import Credentials


def consume(app: Celery, queue: str, count: int = 1) -> list[Any]:
    """Take `count` tasks from a queue as a worker does, and return their first arguments."""
    messages: list[Any] = []
    with (
        app.connection_for_read() as connection,
        Consumer(connection, [app.amqp.queues[queue]], on_message=messages.append),
    ):
        while len(messages) < count:
            connection.drain_events(timeout=WITHIN_S)
        for message in messages:
            message.ack()
    return [message.payload[0][0] for message in messages]


@pytest.fixture(scope="module")
def broker() -> Iterator[BrokerThread]:
    with BrokerThread() as broker:
        yield broker


@pytest.fixture
def url(broker: BrokerThread) -> str:
    return f"trimq://{broker.namesrv}"


# --- settings of other brokers


@pytest.mark.parametrize(
    ("options", "warning"),
    [({"socket_keepalive": True}, "socket_keepalive"), ({"visibility_timeout": 0.5}, "visibility_timeout 0.5")],
)
def test_a_foreign_transport_option_gets_a_warning(url: str, caplog, options: dict, warning: str) -> None:
    with make_app(url, broker_transport_options=options) as app:
        app.send_task("note", [warning], queue="options")
        assert consume(app, "options") == [warning]
    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize(
    ("queue", "warning"),
    [
        (Queue("bounded", max_length=5), "x-max-length"),
        (Queue("expiring", expires=5), "x-expires"),
        (Queue("lettered", queue_arguments={"x-dead-letter-exchange": "dead"}), "x-dead-letter-exchange"),
        (Queue("streamed", queue_arguments={"x-queue-type": "stream"}), "x-queue-type"),
        (Queue("textual", queue_arguments={"x-max-priority": "9", "x-message-ttl": "60000"}), "x-max-priority"),
        (Queue("preferred", consumer_arguments={"x-priority": 1}), "x-priority"),
        (Queue("matched", binding_arguments={"x-match": "all"}), "x-match"),
        (Queue("spare", Exchange("spare", arguments={"alternate-exchange": "other"})), "alternate-exchange"),
        (Queue("audit", Exchange("all", "fanout")), "durable queue"),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_a_foreign_declaration_gets_a_warning(url: str, caplog, queue: Queue, warning: str) -> None:
    with make_app(url, task_queues=[queue], task_default_queue=queue.name) as app:
        app.send_task("note", [warning])
        assert consume(app, queue.name) == [warning]
    assert caplog.text.count(warning) == 1


def test_durable_queues_for_events_and_control_get_a_warning(url: str, caplog) -> None:
    with Connection(url) as connection:
        for exchange in (Exchange("celeryev", "topic"), Exchange("celery.pidbox", "fanout")):
            queue = Queue(f"{exchange.name}-reader", exchange, "#")(connection.default_channel)
            queue.declare()
            connection.Producer().publish("hello", exchange=exchange, routing_key="worker.online")
            assert queue.get(no_ack=True).payload == "hello"
    assert caplog.text.count("are not durable") == 2


def test_foreign_arguments_of_calls_get_a_warning(url: str, caplog) -> None:
    with make_app(url) as app, app.connection() as connection:
        connection.default_channel.basic_qos(prefetch_size=1000, prefetch_count=1)
        app.send_task("note", ["now"], queue="calls", immediate=True)
        assert consume(app, "calls") == ["now"]
    assert "prefetch_size" in caplog.text
    assert "immediate=True" in caplog.text


def test_kombus_deadletter_queue_takes_unroutable_tasks(url: str) -> None:
    with make_app(url, broker_transport_options={"deadletter_queue": "unroutable"}) as app:
        app.send_task("note", ["stray"], exchange="celery", routing_key="nowhere")
        assert consume(app, "unroutable") == ["stray"]


def test_the_deadletter_queue_takes_the_first_task_for_a_configured_exchange(url: str) -> None:
    queues = [Queue("celery"), Queue("bound", Exchange("unused"), "key")]
    with make_app(url, task_queues=queues, broker_transport_options={"deadletter_queue": "unroutable"}) as app:
        app.send_task("note", ["stray"], exchange="unused", routing_key="nowhere")
        assert consume(app, "unroutable") == ["stray"]


# --- accounts


@pytest.fixture(scope="module")
def secured() -> Iterator[BrokerThread]:
    with BrokerThread(None, BrokerConfig(first_account=Credentials("root", "secret-of-root"))) as broker:
        yield broker


@pytest.fixture(scope="module")
def root(secured: BrokerThread) -> Iterator[blocking.Client]:
    with blocking.connect(secured.namesrv, user="root", secret="secret-of-root", default_timeout=WITHIN_S) as client:
        yield client


@pytest.fixture
def account(secured: BrokerThread, root: blocking.Client) -> Callable[..., str]:
    """A function that creates an account, and returns its URL."""

    def create(send: str = "none", read: str = "none", use: str = "celery") -> str:
        name = f"user{len(root.admin.accounts())}"
        root.admin.create_account(name, secret="a-long-secret", rights=rights_of([send], [read], [use]))
        return f"trimq://{name}:a-long-secret@{secured.namesrv}"

    return create


def test_an_account_that_cannot_enable_priorities_still_sends(account: Callable[..., str], caplog) -> None:
    with make_app(account(send="urgent", read="urgent")) as app:
        for priority in (3, 5):
            app.send_task("note", [priority], queue="urgent", priority=priority)
        assert sorted(consume(app, "urgent", 2)) == [3, 5]
    assert caplog.text.count("+message.type=PRIORITY") == 1


@pytest.mark.parametrize(
    ("vhost", "queue", "sender", "worker"),
    [
        ("", "mail.high", {"send": "mail-high"}, {"read": "mail-high"}),
        ("/shop", "orders", {"send": "orders"}, {"read": "orders"}),
        ("/shop", "refunds", {"send": "*"}, {"read": "*"}),
        ("", "mail.low", {"send": "mail-low"}, {"read": "*"}),
        ("", "mail.bulk", {"send": "mail-bulk"}, {"read": "*", "send": "*"}),
    ],
    ids=["topic", "virtual host", "consumer group", "worker that only reads", "worker that may move tasks"],
)
def test_rights_on_the_old_names_suffice(
    account: Callable[..., str], vhost: str, queue: str, sender: dict, worker: dict
) -> None:
    with make_app(account(**sender) + vhost) as sending, make_app(account(**worker) + vhost) as working:
        for word in ("first", "second"):
            sending.send_task("note", [word], queue=queue)
        assert sorted(consume(working, queue, 2)) == ["first", "second"]
        sending.send_task("note", ["third"], queue=queue)
        with working.connection() as connection:
            bound = working.amqp.queues[queue](connection.default_channel)
            assert bound.get(no_ack=True).payload[0] == ["third"]
            assert bound.get(no_ack=True) is None


def test_wider_rights_do_not_repeat_the_tasks_of_the_old_group(account: Callable[..., str]) -> None:
    for use in ("celery", "*"):
        with make_app(account(send="*", read="*", use=use) + "/shop") as app, app.connection() as connection:
            app.send_task("note", [use], queue="once")
            assert consume(app, "once") == [use]
            assert app.amqp.queues["once"](connection.default_channel).get() is None


def test_an_old_topic_is_counted_and_purged(account: Callable[..., str], caplog) -> None:
    with make_app(account(send="a-b", read="a-b"), task_default_queue="a.b") as app, app.connection() as connection:
        app.send_task("note", ["waiting"])
        until(lambda: connection.default_channel.queue_declare("a.b").message_count == 1)
        assert app.control.purge() == 1
    assert "the queue 'a.b' uses topic a-b" in caplog.text


@pytest.mark.parametrize("hosts", [("", "staging"), ("staging", "")])
def test_a_purge_keeps_the_timers_of_another_virtual_host(monkeypatch, hosts: tuple[str, str]) -> None:
    monkeypatch.setattr("trimq.celery.tasks.TIMERS_PAGE", 2)
    with BrokerThread(None, BrokerConfig(auto_create_topic=False)) as broker, blocking.connect(broker.namesrv) as mq:
        mq.admin.create_topic("celery", queues=1)
        other, own = (make_app(f"trimq://{broker.namesrv}/{host}") for host in hosts)
        with other, own:
            for app, countdown in 5 * [(other, 3600)] + 3 * [(own, 7200)]:
                app.send_task("note", ["later"], countdown=countdown)
            assert (own.control.purge(), other.control.purge()) == (3, 5)


def test_a_purge_keeps_the_timers_of_a_queue_that_borrows_its_topic(account: Callable[..., str]) -> None:
    url = account(send="c-d", read="c-d")
    with make_app(url, task_default_queue="c.d") as guest, make_app(url, task_default_queue="c-d") as owner:
        for app in guest, guest, owner:
            app.send_task("note", ["later"], countdown=3600)
        assert (owner.control.purge(), guest.control.purge()) == (1, 2)


def test_an_account_without_rights_is_told_the_current_name(account: Callable[..., str]) -> None:
    with make_app(account()) as app:
        with pytest.raises(Denied, match="no%2Erights"):
            app.send_task("note", ["denied"], queue="no.rights")
        with pytest.raises(Denied, match="no%2Erights"):
            consume(app, "no.rights")


def test_a_topic_that_was_created_under_the_old_name_suffices() -> None:
    with (
        BrokerThread(None, BrokerConfig(auto_create_topic=False)) as broker,
        blocking.connect(broker.namesrv) as client,
    ):
        client.admin.create_topic("mail-high", queues=1)
        until(lambda: "mail-high" in [topic.name for topic in client.admin.topics()])
        with make_app(f"trimq://{broker.namesrv}/shop") as app:
            app.send_task("note", ["task"], queue="mail.high")
            assert consume(app, "mail.high") == ["task"]


def test_virtual_hosts_that_share_a_topic_do_not_take_each_others_tasks(account: Callable[..., str]) -> None:
    url = account(send="shared", read="shared")
    with make_app(url) as production, make_app(f"{url}/staging") as staging:
        production.send_task("note", ["production"], queue="shared")
        with staging.connection() as connection:
            bound = staging.amqp.queues["shared"](connection.default_channel)
            assert (bound.get(), bound.purge()) == (None, 0)
        staging.send_task("note", ["staging"], queue="shared")
        assert consume(production, "shared") == ["production"]
        for _ in range(100):
            production.send_task("note", ["production"], queue="shared")
        staging.send_task("note", ["staging"], queue="shared")
        assert consume(staging, "shared", 2) == ["staging"] * 2


def test_a_name_that_is_too_long_to_encode_keeps_its_old_topic(url: str) -> None:
    queue = "订单" * 20
    with make_app(url) as app:
        app.send_task("note", ["task"], queue=queue)
        assert consume(app, queue) == ["task"]


# --- senders that have not been upgraded


def test_an_old_sender_gets_its_rpc_result(broker: BrokerThread, url: str) -> None:
    inbox = str(uuid.uuid3(uuid.NAMESPACE_OID, "an old sender"))
    properties = {"reply_to": inbox, "correlation_id": "7", "delivery_info": {"exchange": "", "routing_key": "rpc"}}
    task = {"body": "[[], {}, {}]", "headers": {"task": "note", "id": "7"}, "properties": properties}
    with blocking.connect(broker.namesrv) as old, make_app(url, result_backend="rpc://") as app:
        old.send("rpc", json.dumps(task))
        with app.connection() as connection, connection.SimpleQueue("rpc") as tasks:
            message = tasks.get(timeout=WITHIN_S)
            request = type("Request", (), {**message.properties, "children": [], "group": None})
            app.backend.store_result("7", "done", "SUCCESS", request=request)
            message.ack()
        assert inbox in [topic.name for topic in old.admin.topics()]
        with old.pop(inbox, group="celery", start=Start.FIRST) as results, results.get(timeout=WITHIN_S) as result:
            assert result.json()["properties"]["correlation_id"] == "7"


def test_events_that_the_account_may_not_send_are_dropped(account: Callable[..., str]) -> None:
    with make_app(account(send="watched", read="watched"), task_send_sent_event=True) as app:
        app.send_task("note", ["task"], queue="watched")
        with app.events.default_dispatcher(hostname="web") as events:
            events.send("user-clicked")
        assert consume(app, "watched") == ["task"]

"""The transport through kombu and Celery's client side, against a broker in this process."""

from __future__ import annotations

import json
import ssl
import subprocess
import sys
import time
import uuid
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from celery.app.task import Context
from celery.worker import state
from kombu import Connection, Consumer, Exchange, Queue, binding
from kombu.common import Broadcast
from kombu.exceptions import ChannelError, OperationalError
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import trimq
from broker.config import BrokerConfig, TlsMode
from namesrv.config import NamesrvConfig
from tests.celery_transport.support import WITHIN_S, Reader, make_app, reading, until
from tests.support.ports import free_port
from trimq import Start, blocking
from trimq.errors import BadRequest
from trimq.standalone import BrokerThread
from trimq.testing.cluster import ClusterThread
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command


def send(url: str, *words: object, **options: Any) -> None:
    with make_app(url) as app:
        for word in words:
            app.send_task("note", [word], **options)


def size(url: str, queue: str = "celery") -> int:
    with Connection(url) as connection:
        return connection.default_channel.queue_declare(queue, passive=True).message_count


def dead_letters(client: blocking.Client, vhost: str) -> list[Any]:
    with client.admin.dead_letters(f"{vhost}|celery") as letters:
        return list(letters.read())


# --- task queues


def test_tasks_arrive_in_order_and_count_before_the_first_worker(url: str) -> None:
    with pytest.raises(ChannelError, match="NOT_FOUND"):
        size(url)
    send(url, *range(20))
    assert size(url) == 20
    with reading(url, prefetch=3) as reader:
        assert reader.words(20) == list(range(20))
    assert size(url) == 0


def test_virtual_hosts_and_similar_names_are_kept_apart(url: str) -> None:
    places = [(each, queue) for each in (url, f"{url}x") for queue in ("mail.high", "mail-high", "订单", "发票")]
    for number, (where, queue) in enumerate(places):
        send(where, number, queue=queue)
    for number, (where, queue) in reversed(list(enumerate(places))):
        assert size(where, queue) == 1
        with reading(where, queue) as reader:
            assert reader.words() == [number]


def test_the_prefetch_limit_covers_all_queues_and_leaves_the_rest_to_others(url: str) -> None:
    with reading(url, "a", "b", prefetch=1) as busy:
        send(url, "first", queue="a")
        busy.take()
        send(url, "a", queue="a")
        send(url, "b", queue="b")
        busy.assert_idle()
        with reading(url, "a", "b") as other:
            assert [each.delivery_info["redelivered"] for each in other.take(2)] == [False, False]


def test_workers_of_different_queues_are_members_without_a_conflict(url: str, vhost: str, broker: BrokerThread) -> None:
    async def members() -> tuple[int, str]:
        async with trimq.connect(broker.namesrv) as mq:
            request = Command(code=RequestCode.GET_CONSUMER_CONNECTION_LIST, ext={"consumerGroup": f"{vhost}|celery"})
            await mq.admin.cluster()
            response = await mq.instance.call("solo", request)
            return bytes(response.body).count(b'"clientId"'), response.remark or ""

    with reading(url, "a"), reading(url, "b", tls=False):  # other settings: a second client
        until(lambda: trio.run(members)[0] == 2)
        assert trio.run(members) == (2, "")


def test_a_cancelled_consumer_takes_nothing(url: str) -> None:
    with Connection(url) as connection:
        with Consumer(connection, [Queue("celery")], on_message=print):
            Reader(connection).assert_idle()
        send(url, "task")
        with reading(url) as reader:
            assert reader.take()[0].delivery_info["redelivered"] is False


def test_requeues_and_shutdowns_use_no_attempts(url: str, vhost: str, client: blocking.Client) -> None:
    send(url, "task")
    seen = []
    for _ in range(20):
        with reading(url) as reader:
            reader.take()[0].requeue()
            seen.append(reader.take()[0].delivery_info["redelivered"])
    assert seen == [True] * 20
    assert dead_letters(client, vhost) == []


def test_a_lease_is_renewed_while_the_task_runs(url: str) -> None:
    send(url, "slow")
    with reading(url, visibility_timeout=1) as first:
        (message,) = first.take()
        first.assert_idle(2.5)
        message.ack()
    assert size(url) == 0


def test_a_visibility_timeout_beyond_the_brokers_limit_works(url: str) -> None:
    send(url, "task")
    with reading(url, visibility_timeout=86_400) as reader:
        assert reader.words() == ["task"]


def test_non_celery_and_rejected_messages_become_dead_letters(url: str, vhost: str, client: blocking.Client) -> None:
    send(url, "rejected")
    bodies = [b"hello", b"\xff", b"[]", b'{"properties": 1}', b'{"properties": {"delivery_info": {}}, "headers": 1}']
    for body in bodies:
        client.send(f"{vhost}|celery", body)
    send(url, "task")
    with reading(url) as reader:
        reader.take()[0].reject()
        assert reader.words() == ["task"]
    reasons = sorted(letter.reason.partition(":")[0] for letter in dead_letters(client, vhost))
    assert reasons == ["not a Celery message"] * len(bodies) + ["rejected by the consumer"]
    assert size(url) == 0


def test_higher_priorities_come_first_also_after_a_requeue(url: str) -> None:
    send(url, "none")
    for priority in (3, 9, 1):
        send(url, priority, priority=priority)
    with reading(url, prefetch=1) as reader:
        assert reader.take()[0].properties["priority"] == 9
    with reading(url, prefetch=1) as reader:
        assert reader.words(4) == [9, 3, 1, "none"]


def test_a_recreated_topic_gets_its_priorities_back(url: str, vhost: str, client: blocking.Client, monkeypatch) -> None:
    monkeypatch.setattr("trimq.celery.topics.RECHECK_S", 0)
    with make_app(url) as app:
        app.send_task("note", ["deleted"], priority=1)
        client.admin.delete_topic(f"{vhost}|celery")
        client.admin.create_topic(f"{vhost}|celery", queues=10)
        for priority in (3, 9, 1, 8, 2):
            app.send_task("note", [priority], priority=priority)
    with reading(url, prefetch=1) as reader:
        assert reader.words(5) == [9, 8, 3, 2, 1]


def test_logical_queues_take_tasks_but_no_priorities(url: str, vhost: str, broker: BrokerThread, caplog) -> None:
    spread = ["topic", "spread", f"{vhost}|celery", "--queues", "2", "--yes", "-n", broker.namesrv]
    subprocess.run([sys.executable, "-m", "trimq", *spread], check=True, capture_output=True)
    send(url, "urgent", priority=3)
    send(url, "plain")
    with reading(url) as reader:
        assert sorted(reader.words(2)) == ["plain", "urgent"]
    assert "without their priorities: it has logical queues" in caplog.text


def test_purge_includes_tasks_with_an_eta(url: str, vhost: str, client: blocking.Client) -> None:
    send(url, 1, 2, 3)
    send(url, 4, 5, countdown=1000)
    with make_app(url) as app:
        assert app.control.purge() == 5
    assert (size(url), list(client.admin.timers(f"{vhost}|celery"))) == (0, [])


def test_a_task_holds_three_megabytes(url: str) -> None:
    send(url, "x" * 3_000_000)
    with pytest.raises(BadRequest, match="below 3 MB"):
        send(url, "x" * 3_200_000)
    assert size(url) == 1


def test_get_and_time_to_live(url: str) -> None:
    with Connection(url) as connection:
        queue = Queue("q")(connection.default_channel)
        assert queue.get() is None
        connection.Producer().publish("stale", routing_key="q", expiration=0.01)
        connection.Producer().publish("fresh", routing_key="q")
        time.sleep(0.05)
        assert queue.get(no_ack=True).payload == "fresh"
        assert queue.get() is None


def test_exchanges_route_tasks_to_their_declared_queues(url: str) -> None:
    exchange = Exchange("jobs", "topic")
    queues = [Queue("images", exchange, "image.#"), Queue("big", exchange, "*.big")]
    send(url, "both", exchange="jobs", routing_key="image.big", declare=queues)
    assert (size(url, "images"), size(url, "big")) == (1, 1)
    with pytest.raises(BadRequest, match="no queue is bound"):
        send(url, "lost", exchange="jobs", routing_key="video", declare=queues)
    with pytest.raises(ChannelError, match="no exchange"):
        send(url, "lost", exchange="misspelt", routing_key="video")


@pytest.mark.parametrize(
    "queue",
    [
        Queue("feeds", Exchange("jobs", "topic"), "feed.#"),
        Queue("feeds", Exchange("jobs", "direct"), "feed.import"),
        Queue("feeds", bindings=[binding(Exchange("jobs", "topic"), key) for key in ("rss", "*.import")]),
        Queue("feeds", Exchange("jobs", "topic"), "feed.#", auto_delete=True),
    ],
    ids=["topic", "direct", "bindings", "auto_delete"],
)
def test_an_exchange_reaches_the_configured_queues_without_a_declaration(url: str, queue: Queue) -> None:
    """A retry names only the exchange and the routing key, and comes from a process that has declared nothing."""
    with make_app(url, task_queues=[Queue("celery"), queue]) as app, make_app(f"{url}x") as stranger:
        app.send_task("note", ["retry"], exchange="jobs", routing_key="feed.import")
        with reading(url, queue) as reader:
            assert reader.words() == ["retry"]
        with pytest.raises(ChannelError, match="no exchange"):
            stranger.send_task("note", ["lost"], exchange="jobs", routing_key="feed.import")


@pytest.mark.parametrize("host", ["127.0.0.1", ""])
def test_the_configured_queues_apply_to_a_url_without_a_port(broker: BrokerThread, url, vhost, host) -> None:
    queue, options = Queue("feeds", Exchange("jobs", "topic"), "#"), {"namesrv": broker.namesrv}
    with make_app(f"trimq://{host}/{vhost}", task_queues=[queue], broker_transport_options=options) as app:
        app.send_task("note", ["sent"], exchange="jobs", routing_key="feed")
    with reading(url, queue) as reader:
        assert reader.words() == ["sent"]


def test_the_configured_queues_apply_after_a_failover_to_another_url(url: str, vhost: str) -> None:
    queue = Queue("feeds", Exchange("jobs", "topic"), "#")
    urls = f"trimq://127.0.0.1:{free_port()}/{vhost};{url}"
    with make_app(urls, task_queues=[queue]) as app, app.connection_for_write() as connection:
        connection.maybe_switch_next()
        app.send_task("note", ["sent"], exchange="jobs", routing_key="feed", connection=connection)
    with reading(url, queue) as reader:
        assert reader.words() == ["sent"]


@pytest.mark.parametrize("auto_delete", [False, True])
def test_a_declared_binding_applies_to_every_connection_until_it_is_removed(url: str, auto_delete: bool) -> None:
    queue = Queue("audit", Exchange("jobs"), "feed", auto_delete=auto_delete)
    with make_app(url) as app, Connection(url) as first, Connection(url) as second:
        queue(first).declare()
        publish = partial(app.send_task, "note", ["sent"], exchange="jobs", routing_key="feed", connection=second)
        publish()
        with reading(url, "audit") as reader:
            assert reader.words() == ["sent"]
        queue(second).queue_unbind()
        with pytest.raises(BadRequest, match="no queue is bound"):
            publish(connection=first)


def test_a_queue_that_another_connection_has_deleted_is_declared_again(url: str) -> None:
    queue = Queue("audit", Exchange("jobs", "topic"), "feed")
    with make_app(url) as app, Connection(url) as other:
        app.send_task("note", ["deleted"], queue=queue)
        queue(other).delete()
        app.send_task("note", ["sent"], queue=queue)
    with reading(url, "audit") as reader:
        assert reader.words() == ["sent"]


def test_a_configured_queue_is_bound_despite_no_declare(url: str) -> None:
    queue = Queue("audit", Exchange("jobs", "topic", no_declare=True), "feed", no_declare=True)
    with make_app(url, task_queues=[queue]) as app:
        app.send_task("note", ["sent"], exchange="jobs", routing_key="feed")
    with reading(url, "audit") as reader:
        assert reader.words() == ["sent"]


def test_a_temporary_queue_stays_bound_until_its_consumer_has_gone(url: str) -> None:
    queue = Queue("audit", Exchange("jobs"), "feed", auto_delete=True)
    with Connection(url) as connection:
        queue(connection).declare()
    send(url, "sent", exchange="jobs", routing_key="feed")
    with reading(url, queue) as reader:
        assert reader.words() == ["sent"]
    with pytest.raises(BadRequest, match="no queue is bound"):
        send(url, "late", exchange="jobs", routing_key="feed")


def test_an_exclusive_queue_ends_with_the_last_connection_that_declared_it(url: str) -> None:
    queue = Queue("audit", Exchange("jobs"), "feed", exclusive=True)
    with Connection(url) as first:
        queue(first).declare()
        with Connection(url) as second:
            queue(second).declare()
            queue.exchange(second).delete(if_unused=True)
        send(url, "sent", exchange="jobs", routing_key="feed")
    with pytest.raises(BadRequest, match="no queue is bound"):
        send(url, "late", exchange="jobs", routing_key="feed")


def test_a_durable_queue_may_reuse_the_name_of_an_exclusive_one(url: str) -> None:
    with Connection(url) as connection:
        for exclusive in (True, False):
            Queue("audit", Exchange("jobs"), "feed", exclusive=exclusive)(connection).declare()
    send(url, "sent", exchange="jobs", routing_key="feed")
    with reading(url, "audit") as reader:
        assert reader.words() == ["sent"]


def test_an_rpc_result_arrives_after_unused_routes_are_evicted(url: str) -> None:
    replies = Queue(str(uuid.uuid3(uuid.NAMESPACE_OID, url)), auto_delete=True)
    with Connection(url) as connection:
        replies(connection).declare()
        session = connection.transport.session

        async def stay_idle() -> None:
            for _ in range(2):
                session.mq.instance.routes._forget_unused()

        with Connection(url, transport_options={"tls": False}) as worker:  # other settings, so another client
            worker.Producer().publish({"result": 7}, routing_key=replies.name)
        session.runtime.call(stay_idle)
        assert replies(connection).get(no_ack=True).payload == {"result": 7}


def test_a_worker_retries_a_task_whose_binding_only_the_sender_knows(url: str, monkeypatch) -> None:
    monkeypatch.setattr("trimq.celery.worker._controller", object())
    send(url, "task", exchange="jobs", routing_key="png", declare=[Queue("images", Exchange("jobs", "topic"), "*")])
    with make_app(url) as app, reading(url, "images") as reader:

        @app.task(name="note", shared=False)
        def task(word: str) -> None: ...

        request = Context(id="1", args=["retry"], kwargs={}, delivery_info=reader.take()[0].delivery_info)
        task.signature_from_request(request).apply_async(producer=reader.connection.Producer())
        assert reader.words() == ["retry"]


# --- timers and revocations


def test_an_eta_waits_in_the_broker(url: str, vhost: str, client: blocking.Client) -> None:
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    send(url, "aware", eta=tomorrow)
    send(url, "naive", eta=tomorrow.replace(tzinfo=None))
    send(url, "soon", countdown=1.5)
    send(url, "now")
    with reading(url, prefetch=1) as reader:
        assert reader.words() == ["now"]
        (soon,) = reader.take()
        assert datetime.fromisoformat(soon.headers["eta"]) <= datetime.now(UTC)
    timers = client.admin.timers(f"{vhost}|celery")
    assert [timedelta(0) <= each.due - tomorrow < timedelta(seconds=WITHIN_S) for each in timers] == [True, True]


def test_an_eta_beyond_the_longest_timer_takes_several() -> None:
    with BrokerThread(None, BrokerConfig(timer_max_delay_s=1)) as broker:
        url = f"trimq://{broker.namesrv}"
        send(url, "kept", countdown=3.5)
        send(url, "revoked", countdown=3.6, task_id="hops")
        with make_app(url) as app:
            app.control.revoke("hops")
        with reading(url) as reader:
            for message in reader.take(2):
                assert datetime.fromisoformat(message.headers["eta"]) <= datetime.now(UTC) + timedelta(seconds=1)
                message.ack()
        assert "hops" in state.revoked


def test_a_revocation_outlasts_retention_for_a_task_that_waits(url: str, vhost: str, client: blocking.Client) -> None:
    send(url, "far", countdown=30 * 86_400, task_id="a far one", queue="other")
    with make_app(url) as app:
        app.control.revoke(["a far one", "not sent yet"])
    send(url, "retry", countdown=60 * 86_400, task_id="not sent yet", retries=1, queue="other")
    tasks, revocations = client.admin.timers(f"{vhost}|other"), client.admin.timers(f"{vhost}|celery|revoked")
    leads = [round((task.due - each.due) / timedelta(minutes=1)) for task, each in zip(tasks, revocations, strict=True)]
    assert leads == [1, 1]


def test_revocations_reach_a_worker_that_starts_later(url: str) -> None:
    ids = [str(uuid.uuid4()) for _ in range(4)]
    send(url, "eta", countdown=0.2, task_id=ids[0])
    send(url, "plain", task_id=ids[1])
    with make_app(url) as app:
        app.send_task("note", ["stamped"], task_id=ids[2], stamped_headers=["batch"], batch=["b1"])
        app.send_task("note", ["kept"], task_id=ids[3], stamped_headers=["batch"], batch=["b2"])
        app.control.revoke(ids[:2])
        app.control.revoke_by_stamped_headers({"batch": "b1"})
    with reading(url) as reader:
        reader.take(4)
    assert [each in state.revoked for each in ids] == [True, True, True, False]


# --- tasks of the first release


def store_as_first_release(client: blocking.Client, topic: str, queue: str, word: str, **headers: str) -> None:
    """Store a task in the format of the first release, with fewer headers."""
    properties = {"delivery_info": {"exchange": "", "routing_key": queue}, "priority": 0, "delivery_tag": word}
    envelope = {
        "body": json.dumps([[word], {}, {}]),
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"task": "note", "id": word, **headers},
        "properties": properties,
    }
    client.send(topic, json.dumps(envelope))


@pytest.mark.parametrize("order", [("old.a", "old-a"), ("old-b", "old.b")])
def test_old_tasks_reach_their_own_queues(
    broker: BrokerThread, client: blocking.Client, order: tuple[str, str]
) -> None:
    url, topic = f"trimq://{broker.namesrv}", order[0].replace(".", "-")
    store_as_first_release(client, topic, order[0], "done")
    with client.pop(topic, group="celery", start=Start.FIRST) as old_worker:
        old_worker.poll(timeout=WITHIN_S).ack()
    for queue in order:
        store_as_first_release(client, topic, queue, f"old:{queue}")
        send(url, f"new:{queue}", queue=queue)
    for queue in order:
        with reading(url, queue) as reader:
            assert sorted(reader.words(2)) == [f"new:{queue}", f"old:{queue}"]
            reader.assert_idle()
    assert [size(url, queue) for queue in order] == [0, 0]


def test_old_tasks_of_a_virtual_host_run_and_their_eta_becomes_a_timer(
    url: str, vhost: str, client: blocking.Client
) -> None:
    tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    store_as_first_release(client, "--", "订单", "later", eta=tomorrow)
    store_as_first_release(client, "--", "订单", "now")
    with reading(url, "订单") as reader:
        assert reader.words() == ["now"]
        until(lambda: client.admin.timers(f"{vhost}|%E8%AE%A2%E5%8D%95"))


# --- temporary queues


def test_every_broadcast_queue_gets_messages_sent_after_it_was_bound(
    url: str, vhost: str, client: blocking.Client
) -> None:
    with reading(url, Broadcast("all")) as first:
        send(url, 1, queue=Broadcast("all"))
        with reading(url, Broadcast("all")) as second:
            send(url, 2, 3, queue=Broadcast("all"))
            assert (first.words(3), second.words(2)) == ([1, 2, 3], [2, 3])
    assert [each.name for each in client.admin.topics() if each.name.startswith(f"{vhost}|")] == [f"{vhost}|fanout|all"]


def test_temporary_queues_select_by_routing_key(url: str) -> None:
    exchange = Exchange("events", "topic")
    with reading(url, Queue("mine", exchange, "worker.*", auto_delete=True)) as reader, Connection(url) as connection:
        for key in ("task.sent", "worker.elect.ack", "worker.online"):
            connection.Producer().publish(key, exchange=exchange, routing_key=key, declare=[exchange])
        assert reader.take()[0].payload == "worker.online"


def test_rpc_results_share_one_topic_and_leave_no_lag(url: str, vhost: str, client: blocking.Client) -> None:
    with make_app(url, result_backend="rpc://") as app, make_app(url, result_backend="rpc://") as other:
        results = [each.send_task("note", [number]) for number, each in enumerate([app, other, app])]
        assert results[0].state == "PENDING"
        with reading(url) as reader:
            for message in reader.take(3):
                request = type("Request", (), {**message.properties, "children": [], "group": None})
                app.backend.store_result(message.headers["id"], message.payload[0][0], "SUCCESS", request=request)
                message.ack()
        assert [each.get(timeout=WITHIN_S) for each in results] == [0, 1, 2]
    topics = [each.name for each in client.admin.topics() if each.name.startswith(f"{vhost}|")]
    assert topics == [f"{vhost}|celery", f"{vhost}|celery|replies"]
    assert client.admin.lag(f"{vhost}|celery").messages == 0


def test_only_tasks_are_traced(url: str, vhost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # set_tracer_provider cannot be undone
    with make_app(url) as app, app.events.default_dispatcher(hostname="w") as events:
        events.send("worker-heartbeat")
        app.control.broadcast("heartbeat")
        app.send_task("note", ["task"])
    assert [span.name for span in exporter.get_finished_spans()] == [f"send {vhost}|celery"]


# --- settings


def test_a_headers_exchange_raises(url: str) -> None:
    with pytest.raises(BadRequest, match="headers exchanges"), reading(url, Queue("q", Exchange("h", "headers"))):
        pass


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"transport_options": {"visibility_timeout": 0}}, "visibility_timeout"),
        ({"transport_options": {"tls": False}, "ssl": True}, "both"),
        ({"ssl": {"ca_certs": "/missing.pem"}}, "cannot load a file in broker_use_ssl"),
    ],
)
def test_unsupported_settings_raise_without_retries(url: str, settings: dict[str, Any], named: str) -> None:
    with pytest.raises(BadRequest, match=named):
        Connection(url, **settings).ensure_connection()


def test_a_missing_broker_is_a_connection_error() -> None:
    with pytest.raises(OperationalError, match="cannot reach any name server"):
        Connection(f"trimq://127.0.0.1:{free_port()}").ensure_connection(max_retries=0)


def test_broker_use_ssl_encrypts_and_verifies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    certs = tmp_path / "certs"
    subprocess.run([sys.executable, "-m", "trimq.cli", "certs", certs, "127.0.0.1"], check=True, capture_output=True)
    pem, key, ca = f"{certs}/127.0.0.1.pem", f"{certs}/127.0.0.1.key", f"{certs}/ca.pem"
    config = BrokerConfig(tls_mode=TlsMode.ENFORCING, tls_certificate=pem, tls_key=key, tls_trusted=ca)
    with_tls = partial(NamesrvConfig, tls_server_cert_path=pem, tls_server_key_path=key)
    monkeypatch.setattr("namesrv.config.NamesrvConfig", with_tls)
    with BrokerThread(None, config) as broker:
        url = f"trimq://{broker.namesrv}"
        for use_ssl in ({"ca_certs": ca}, {"ssl_cert_reqs": ssl.CERT_NONE}, {"ca_certs": ca, "ssl_version": 2}):
            with Connection(url, ssl=use_ssl) as connection, connection.SimpleQueue("q") as queue:
                queue.put("secret")
                message = queue.get(timeout=WITHIN_S)
                assert message.payload == "secret"
                message.ack()
        assert "ignores these keys of broker_use_ssl: version" in caplog.text
        with Connection(url, ssl={"ca_certs": "/missing.pem"}, transport_options={"tls": ca}) as connection:
            connection.ensure_connection(max_retries=0)
        assert "ignores broker_use_ssl" in caplog.text
        with pytest.raises(OperationalError, match="certificate"):
            Connection(url, ssl=True).ensure_connection(max_retries=0)


@pytest.mark.slow
def test_a_failover_loses_no_task_timer_or_broadcast(mq_cluster: ClusterThread) -> None:
    url = f"trimq://{mq_cluster.namesrv}"
    with reading(url, "celery", Broadcast("all")) as reader:
        send(url, "held")
        (held,) = reader.take()
        send(url, "timer", countdown=1)
        mq_cluster.kill("leader")
        held.ack()
        send(url, "after")
        send(url, "broadcast", queue=Broadcast("all"))
        assert sorted(reader.words(3)) == ["after", "broadcast", "timer"]
    assert size(url) == 0

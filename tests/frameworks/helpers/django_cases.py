"""Tests that run inside the example project, with pytest-django."""

import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from anyio.from_thread import start_blocking_portal
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction

import trimq
from orders.models import Bill, Order
from orders.tasks import bill
from shop.jobs import app as shop
from trimq import blocking, outbox
from trimq.app import App
from trimq.django.models import OutboxBatch, OutboxRow, OutboxState
from trimq.errors import BadRequest
from trimq.testing.service import open_service

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def persistent(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)


@contextmanager
def worker(app, mq):
    """Run an application as in production. Under `mq_app` it would keep no connections."""
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(app.open(mq.namesrv)):
        yield


def used_connection():
    Order.objects.count()
    return connections["default"]


@pytest.mark.parametrize("turn", range(2))
def test_no_row_is_left_for_the_next_test(turn, mq):
    assert not any(model.objects.exists() for model in (OutboxRow, OutboxBatch, OutboxState))
    with open_service(App(), mq.namesrv, outbox=connection) as service:
        outbox.put(connection, trimq.Message(topic="sold", body=b"lamp"))
        service.drain()
        assert [each.body for each in service.messages("sold")] == [b"lamp"]
    assert OutboxState.objects.exists()
    outbox.put(connection, bill.message(1))
    assert OutboxRow.objects.get().topic == "shop-bill"


def test_the_models_have_the_columns_of_the_tables(settings):
    if not settings.MIGRATION_MODULES:
        call_command("makemigrations", "--check", "--dry-run")
    with connection.cursor() as cursor:
        for model in OutboxRow, OutboxBatch, OutboxState:
            columns = connection.introspection.get_table_description(cursor, model._meta.db_table)
            assert [each.name for each in columns] == [field.column for field in model._meta.fields]


def test_a_job_is_sent_only_if_its_transaction_commits(mq_app):
    service = mq_app(shop, outbox=connection)
    for item in "undone", "kept":
        with transaction.atomic():
            outbox.put(connection, bill.message(Order.objects.create(item=item, cents=1).pk))
            transaction.set_rollback(item == "undone")
    service.drain()
    assert len(service.messages("shop-bill")) == 1
    assert Bill.objects.get().order.item == "kept"


@pytest.mark.django_db
def test_a_test_in_a_transaction_is_told_that_nothing_would_be_sent(mq_app):
    with pytest.raises(BadRequest, match="transaction=True"):
        mq_app(shop, outbox=connection)


def test_a_plain_job_closes_its_connection_like_a_request(mq):
    app, used = App(), []
    task = app.task(topic="work", results=True)(lambda: used.append(used_connection()))
    with worker(app, mq):
        task.blocking.send().result(timeout=30)
        assert [each.connection for each in used] == [None]


def test_a_test_leaves_no_persistent_connection_behind(mq_app, persistent):
    app, used = App(), []
    task = app.task(topic="work")(lambda: used.append(used_connection()))
    service = mq_app(app)
    task.blocking.send()
    service.drain()
    assert [each.connection for each in used] == [None]


def test_a_persistent_connection_is_kept_until_its_thread_ends(mq, persistent):
    app, used = App(), []
    task = app.task(topic="work", results=True)(lambda: used.append((threading.current_thread(), used_connection())))
    gc.disable()
    try:
        with worker(app, mq):
            task.blocking.send().result(timeout=30)
            ((thread, wrapper),) = used
            assert wrapper.connection is not None
        thread.join(30)
        assert wrapper.connection is None
    finally:
        gc.enable()


def test_async_jobs_query_side_by_side_and_close_their_connections(mq_app, persistent):
    app, used, both = App(), [], threading.Barrier(2)

    @app.task
    async def work() -> None:
        used.append(await sync_to_async(used_connection)())
        await sync_to_async(both.wait)(30)

    service = mq_app(app)
    work.blocking.send()
    work.blocking.send()
    service.drain()
    assert len(set(map(id, used))) == 2
    assert [each.connection for each in used] == [None, None]


@pytest.mark.trimq(raises=TimeoutError)
def test_an_async_job_that_times_out_in_a_query_closes_its_connection_after_it(mq_app):
    app, used, may_end = App(), [], threading.Event()

    def query():
        used.append((threading.current_thread(), used_connection()))
        may_end.wait(60)

    @app.task(timeout=0.5, retry=trimq.RetryPolicy(max_attempts=1))
    async def work() -> None:
        await sync_to_async(query)()

    service = mq_app(app)
    work.blocking.send()
    service.drain()
    time.sleep(0.2)
    may_end.set()
    ((thread, wrapper),) = used
    thread.join(30)
    assert wrapper.connection is None


@pytest.mark.trimq(raises=OperationalError)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_dropped_connection_costs_at_most_one_attempt(mq, persistent, is_async):
    if connection.vendor != "postgresql":
        pytest.skip("Django takes every SQLite connection for usable")
    app, attempts = App(), []

    def query(message: trimq.Received) -> None:
        attempts.append(message.attempt)
        Order.objects.count()

    async def async_query(message: trimq.Received) -> None:
        await sync_to_async(query)(message)

    options = {"topic": "work", "concurrency": 1, "results": True, "retry": trimq.RetryPolicy(delays=[0])}
    task = app.task(**options)(async_query if is_async else query)
    with worker(app, mq), connection.cursor() as cursor:
        for _ in range(3):
            task.blocking.send().result(timeout=30)
            others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            cursor.execute(f"SELECT pg_terminate_backend(pid, 5000) FROM {others}")
    assert attempts.count(1) == 3
    assert max(attempts) == (1 if is_async else 2)


def test_async_views_send_without_a_running_application(mq):
    """Under WSGI each request has an event loop of its own."""
    app = App(mq.namesrv)

    @app.task
    def double(number: int) -> int:
        return 2 * number

    async def view(number):
        job = await double.send(number)
        with pytest.raises(TimeoutError):
            await job.result(timeout=0.05)
        return job.id

    with ThreadPoolExecutor(4) as requests:
        ids = set(requests.map(async_to_sync(view), range(8)))
    with blocking.connect(mq.namesrv) as client, client.pull() as reader:
        assert {each.id for each in reader.iterate("double")} == ids
    assert len(ids) == 8

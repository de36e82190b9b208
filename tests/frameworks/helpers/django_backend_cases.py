"""Tests of the backend for `django.tasks`, which run inside the example project with Django 6."""

import threading
import time
from datetime import timedelta

import pytest
import sentry_sdk
from django.core.exceptions import ImproperlyConfigured
from django.tasks import TaskResultStatus, default_task_backend, task
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_finished
from django.utils import timezone

import trimq
from orders.models import Order
from shop.jobs import app
from trimq.django.backend import Backend

ran = []
may_end = threading.Event()


@pytest.fixture(autouse=True)
def _fresh(mq, monkeypatch):
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    ran.clear()
    may_end.clear()


@task
def note(name):
    ran.append(name)
    return {"noted": name}


@task(queue_name="mail")
async def count_orders():
    return await Order.objects.acount()


@task(takes_context=True)
def fail_until(context, attempt):
    if context.attempt < attempt:
        raise KeyError(context.attempt)
    return context.task_result.id


@task
def return_odd(kind):
    ran.append(kind)
    return {"set": {1}, "nan": float("nan"), "keys": {None: 1, True: 2}}[kind]


@task
def wait():
    ran.append("wait")
    may_end.wait(60)


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_a_result_follows_its_job(mq_app):
    result = wait.using(priority=3).enqueue()
    assert wait.get_result(result.id) == result
    assert (result.status, result.attempts, result.started_at) == (TaskResultStatus.READY, 0, None)
    service = mq_app(app)
    until(lambda: ran)
    result.refresh()
    assert (result.status, result.attempts, result.finished_at) == (TaskResultStatus.RUNNING, 1, None)
    worker = result.worker_ids
    may_end.set()
    service.drain()
    result.refresh()
    assert (result.status, result.return_value, result.worker_ids) == (TaskResultStatus.SUCCESSFUL, None, worker)
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at


def test_higher_priorities_run_first(mq_app):
    for priority in 0, -100, 10, -1, 100, 2:
        note.using(priority=priority).enqueue(priority)
    mq_app(app).drain()
    assert ran == [100, 10, 2, 0, -1, -100]


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_job_waits_for_its_time(mq_app, settings, use_tz):
    settings.USE_TZ = use_tz
    service = mq_app(app)
    result = note.using(run_after=(due := timezone.now() + timedelta(seconds=2))).enqueue(name="late")
    found = note.get_result(result.id)
    assert (found.status, found.task.run_after, found.kwargs) == (TaskResultStatus.READY, due, {"name": "late"})
    note.using(run_after=due - timedelta(days=1)).enqueue("overdue")
    until(lambda: len(ran) == 2)
    service.drain()
    result.refresh()
    assert result.return_value == {"noted": "late"}
    assert result.started_at >= due - timedelta(milliseconds=1)


@pytest.mark.django_db(transaction=True)
def test_an_async_task_in_another_queue_uses_the_database(mq_app):
    Order.objects.create(item="lamp", cents=1)
    service, result = mq_app(app), count_orders.enqueue()
    service.drain()
    assert count_orders.get_result(result.id).return_value == 1
    assert len(service.messages("shop-django-mail")) == 1


@pytest.mark.trimq(raises=KeyError)
def test_failed_attempts_are_retried_and_only_the_last_is_reported(mq_app):
    def finished(task_result, **_):
        ends.append((task_result.id, task_result.status))

    def record(event, _):
        events.append(event["tags"])

    ends, events = [], []
    sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=record)  # which drops them
    task_finished.connect(finished)
    service, recovers, dies = mq_app(app), fail_until.enqueue(2), fail_until.enqueue(9)
    service.drain()
    sentry_sdk.init()
    recovers.refresh()
    assert (recovers.return_value, recovers.attempts, len(recovers.errors)) == (recovers.id, 2, 1)
    dies.refresh()
    assert (dies.status, dies.attempts) == (TaskResultStatus.FAILED, 3)
    assert [each.exception_class for each in dies.errors] == [KeyError] * 3
    assert dies.errors[-1].traceback.endswith("KeyError: 3\n")
    assert sorted(ends) == sorted([(recovers.id, "SUCCESSFUL"), (dies.id, "FAILED")])
    assert events == [{"task": "test_cases.fail_until", "job_id": dies.id}]


@pytest.mark.parametrize("kind", ["set", "nan"])
def test_a_task_that_returns_an_invalid_value_fails_without_running_again(mq_app, kind):
    service, result = mq_app(app), return_odd.enqueue(kind)
    service.drain()
    result.refresh()
    assert (ran, result.status) == ([kind], TaskResultStatus.FAILED)


def test_the_keys_of_a_result_become_text_as_in_json(mq_app):
    service, result = mq_app(app), return_odd.enqueue("keys")
    service.drain()
    result.refresh()
    assert result.return_value == {"null": 1, "true": 2}


def test_a_job_can_only_call_a_task(mq_app):
    service = mq_app(app)
    call = {"task": "os.getpid", "args": [], "kwargs": {}, "priority": 0, "run_after": None}
    call["enqueued_at"] = timezone.now()
    service.send("shop-django-default", call)
    assert [each.reason for each in service.dead_letters("shop-django-default")] == ["os.getpid is not a task"]


@pytest.mark.parametrize("id", ["not an id", "123", trimq.Message(topic="other", body=b"").id], ids=range(3))
def test_an_unknown_result_does_not_exist(id):
    note.enqueue("known")
    with pytest.raises(TaskResultDoesNotExist):
        default_task_backend.get_result(id)


@pytest.mark.parametrize(
    ("params", "error"),
    [
        ({}, 'needs the option "app"'),
        ({"OPTIONS": {"app": "shop.jobs:app", "retries": 3}}, "no option 'retries'"),
        ({"OPTIONS": {"app": "shop.jobs:app"}, "QUEUES": []}, "must list its QUEUES"),
    ],
)
def test_wrong_settings_are_refused(params, error):
    with pytest.raises(ImproperlyConfigured, match=error):
        Backend("other", params)

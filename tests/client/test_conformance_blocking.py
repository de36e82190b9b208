"""The conformance suite for the kinds whose handlers run in threads, and so need a real broker and real time."""

import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from tests.celery_transport.support import until
from tests.client.helpers.kinds import KINDS, job, open_consumer
from trimq import RetryPolicy, Start, blocking

PLAIN = [name for name, kind in KINDS.items() if kind.opener not in ("task", "on")]
WAIT_S = 30


def pause(seconds: float) -> None:
    threading.Event().wait(seconds)


class Service:
    """Its handlers note `(number, attempt)`, and then call `work` with them."""

    def __init__(self, mq, kind, topic):
        self.mq, self.kind, self.topic = mq, kind, topic
        self.runs, self.finished = [], Counter()
        self.work = lambda number, attempt: None
        mq.admin.create_topic(topic, queues=2, lite=kind.opener == "lite")
        mq.admin.set_retry_policy(topic, RetryPolicy(max_attempts=2, delays=[0]))

    def send(self, numbers, key=None):
        with self.mq.producer() as producer:
            for number in numbers:
                producer.send(job(self.kind, self.topic, number, key or f"key-{number}"))

    def handle(self, message):
        number = message.json()["number"]
        self.runs.append((number, message.attempt))
        self.work(number, message.attempt)
        self.finished[number] += 1

    @contextmanager
    def worker(self, namesrv, **options):
        with blocking.connect(namesrv) as mq, open_consumer(self.kind, mq, self.topic, **options) as consumer:
            thread = threading.Thread(target=consumer.run, args=[self.handle], kwargs={"concurrency": 2})
            thread.start()
            try:
                yield consumer
            finally:
                consumer.stop()
                thread.join()


@pytest.fixture(params=PLAIN)
def service(request, namesrv, fresh):
    with blocking.connect(namesrv) as mq:
        yield Service(mq, KINDS[request.param], fresh("jobs"))


with_a_position = pytest.mark.parametrize(
    "service", [name for name in PLAIN if KINDS[name].has_position], indirect=True
)


def test_a_failure_is_retried_until_it_is_a_dead_letter(service, namesrv):
    def work(number, attempt):
        if number == 0:
            raise RuntimeError("declined")

    def dead_letters():
        return sum(each.total for each in service.mq.admin.dead_letter_queues() if each.group == service.topic)

    service.work = work
    service.send([0, 1], key="a")
    with service.worker(namesrv):
        until(lambda: dead_letters() == 1 and service.finished[1])
    assert (service.runs if service.kind.is_ordered else sorted(service.runs)) == [(0, 1), (0, 2), (1, 1)]


@with_a_position
def test_a_stop_and_a_rebalance_repeat_nothing(service, namesrv):
    service.work = lambda number, attempt: pause(0.05)
    service.send(range(20))
    with service.worker(namesrv):
        until(lambda: service.runs)
        with service.worker(namesrv):
            pause(0.1)
    with service.worker(namesrv):
        until(lambda: len(service.finished) == 20)
    assert sorted(service.runs) == [(number, 1) for number in range(20)]


def test_a_thread_that_exceeds_its_time_limit_is_given_up(service, namesrv):
    may_return = threading.Event()
    service.work = lambda number, attempt: attempt > 1 or may_return.wait(WAIT_S)
    service.send([0])
    with service.worker(namesrv, process_s=0.1):
        until(lambda: service.finished)
        may_return.set()
    assert service.runs[:2] == [(0, 1), (0, 2)]


@with_a_position
def test_a_reset_repeats_everything(service, namesrv):
    service.send(range(3), key="a")
    with service.worker(namesrv):
        until(lambda: len(service.finished) == 3)
        service.mq.admin.reset(service.topic, service.topic, to=Start.FIRST)
        until(lambda: service.finished == dict.fromkeys(range(3), 2))

"""Sends the jobs of the job drill.

Each mode has one send in flight, which is repeated with the same `Message` until it is acknowledged. So every job is
stored once, and the jobs of a key are stored in the order of their numbers.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import asdict, replace
from datetime import timedelta

import trio

from trimq import Client, Message, Producer, RetryPolicy
from trimq.errors import TrimqError
from trimq.testing.drill.jobs.history import DELAY_S, MAX_ATTEMPTS, Job, JobHistory, Kind, Phase, kinds_of
from trimq.testing.drill.jobs.worker import KEYS, Mode, Work, now
from trimq.testing.drill.load import warm_up

_QUEUES_PER_GROUP = 4
_RETRY_DELAY_S = 1
_RESEND_S = 0.2
_ERRORS_KEPT = 5
_FAST_PER_ROUND = 30
_WORK = {
    Kind.FAST: Work(0, seconds=0.01),
    Kind.SLOW: Work(0, seconds=3.0),
    Kind.FLAKY: Work(0, failures=1),
    Kind.FAILING: Work(0, failures=1_000_000),
    Kind.DELAYED: Work(0),
}


class JobLoad:
    """The producer of all jobs."""

    def __init__(self, client: Client, producer: Producer, history: JobHistory, rng: random.Random) -> None:
        self._client = client
        self._producer = producer
        self._history = history
        self._rng = rng
        self._turns = {mode: trio.Lock() for mode in Mode}

    async def prepare(self, groups: list[str]) -> None:
        """Create each mode's topic in these replica groups, and its consumer group."""
        policy = RetryPolicy(max_attempts=MAX_ATTEMPTS, delays=[_RETRY_DELAY_S])
        for mode in Mode:
            await warm_up(self._client, mode.topic, groups, _QUEUES_PER_GROUP, lite=mode is Mode.LITE)
            await self._client.admin.set_retry_policy(mode.group, policy)

    async def run(self, phase: Phase, rate: float, stop: trio.Event) -> None:
        """Send up to `rate` jobs a second until `stop` is set. Time lost in an outage is not made up."""

        async def keep_sending(mode: Mode) -> None:
            kinds = self._kinds(mode)
            while not stop.is_set():
                next_at = trio.current_time() + len(Mode) / rate
                await self.send(phase, mode, next(kinds))
                await trio.sleep_until(next_at)

        async with trio.open_nursery() as nursery:
            for mode in Mode:
                nursery.start_soon(keep_sending, mode)

    def _kinds(self, mode: Mode) -> Iterator[Kind]:
        """Yield every kind once, so that even a short phase has them all, and then mostly fast jobs."""
        kinds = kinds_of(mode)
        yield from kinds
        kinds = kinds + [Kind.FAST] * _FAST_PER_ROUND
        while True:
            self._rng.shuffle(kinds)
            yield from kinds

    async def send_slow_jobs(self, phase: Phase) -> None:
        """Send a slow job in every mode, for the next disruption to hit."""
        async with trio.open_nursery() as nursery:
            for mode in Mode:
                nursery.start_soon(self.send, phase, mode, Kind.SLOW)

    async def send(self, phase: Phase, mode: Mode, kind: Kind, work: Work | None = None) -> None:
        """Send one job, and return when it is acknowledged. `work` replaces the usual work of its kind."""
        async with self._turns[mode]:
            key = self._rng.choice(KEYS) if mode.is_ordered else None
            job = Job(number=len(self._history.jobs), phase=phase, mode=mode, kind=kind, key=key, sent_at=now())
            self._history.jobs.append(job)
            message = _message(job, work or _WORK[kind])
            while not job.is_acknowledged:
                try:
                    await self._producer.send(message)
                except TrimqError as error:
                    if len(self._history.first_errors) < _ERRORS_KEPT:
                        self._history.first_errors.append(f"send: {error}")
                    await trio.sleep(_RESEND_S)
                else:
                    job.is_acknowledged = True


def _message(job: Job, work: Work) -> Message:
    body = asdict(replace(work, job=job.number))
    if job.mode is Mode.LITE:
        return Message.of(job.mode.topic, body, lite_topic=job.key)
    if job.kind is Kind.DELAYED:
        return Message.of(job.mode.topic, body, delay=timedelta(seconds=DELAY_S))
    return Message.of(job.mode.topic, body, order_key=job.key)

"""The ways in which the application sends a job. Each repeats a failed send as its error advises."""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from datetime import timedelta
from itertools import count
from typing import TYPE_CHECKING, Any

import trio

from tests.twins.application import Application, Sender
from tests.twins.journal import Job
from trimq import Message, Receipt, SendStatus, outbox
from trimq.app import JobFailed
from trimq.errors import SendUnknown, TrimqError

if TYPE_CHECKING:
    from tests.twins.stage import Stage

REPEAT_AFTER_S = 1.0
DELAY_LEVELS = {5: 2, 30: 4}


def fields_of(job: Job, *, idempotent: bool = False) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if job.service.mode == "lite":
        fields["lite_topic"] = job.key
    elif job.service.mode == "priority task":
        fields["priority"] = job.number % 3
    elif job.key is not None:
        fields["order_key"] = job.key
    if not job.service.is_task:
        fields["tag"] = job.tag
    if job.has_delay_level:
        fields["delay_level"] = DELAY_LEVELS[job.delay_s]
    elif job.delay_s:
        fields["delay"] = timedelta(seconds=job.delay_s)
    if idempotent:
        fields["idempotency_key"] = job.name
    return fields


def message_of(job: Job, copy: int = 1, **options: bool) -> Message:
    return Message.of(job.topic, {"name": job.name, "copy": copy}, **fields_of(job, **options))


async def until_stored(
    stage: Stage,
    jobs: list[Job],
    sender: Sender,
    send: Callable[[int], Awaitable[list[Receipt]]],
    *,
    is_deduplicated: bool,
) -> list[Receipt]:
    """Call `send` with the number of the try until it succeeds."""
    for copy in count(1):
        called = trio.current_time()
        try:
            receipts = await send(copy)
            if receipts[0].status is not SendStatus.OK:
                raise SendUnknown(f"the send is not acknowledged: {receipts[0].status.name}")
        except TrimqError as error:
            failure = type(error).__name__
            stage.journal.enter("failed send", jobs[0].name, failure, since=called, job=jobs[0], detail=str(error))
            for job in jobs:
                if not isinstance(error, SendUnknown):
                    job.refused.add(copy)
                elif is_deduplicated:
                    job.is_in_order = job.is_in_order and stage.is_sent_in_turn(job)
                else:
                    job.abandoned.add(copy)
            await trio.sleep(REPEAT_AFTER_S)
        else:
            break
    for job, receipt in zip(jobs, receipts, strict=True):
        job.called, job.stored = called, trio.current_time()
        job.sender, job.queue, job.id = sender.host, receipt.queue, receipt.id
        stage.journal.progress(f"{sender.host} stored {job.name}, key {job.key}, in {receipt.queue}")
    return receipts


async def send_one(stage: Stage, job: Job, sender: Sender, *, idempotent: bool) -> Receipt:
    """Send it as a task's job, or with `mq.send`."""
    fields = fields_of(job, idempotent=idempotent)
    job.is_idempotent = idempotent

    async def send(copy: int) -> list[Receipt]:
        if job.service.is_task:
            sent = await sender.tasks[job.topic].options(**fields).send(job.name, copy)
            return [sent.receipt]
        return [await sender.mq.send(job.topic, {"name": job.name, "copy": copy}, **fields)]

    (receipt,) = await until_stored(stage, [job], sender, send, is_deduplicated=idempotent)
    return receipt


async def send_with_producer(stage: Stage, jobs: list[Job], sender: Sender, call: str) -> list[Receipt]:
    """Send them with one call of a producer. After an unknown outcome, it repeats the same `Message` objects."""
    messages: list[Message] = []
    for job in jobs:
        job.has_own_producer = True
    may_be_stored = False

    async def send(copy: int) -> list[Receipt]:
        nonlocal may_be_stored
        if not may_be_stored:
            messages[:] = [message_of(job, copy) for job in jobs]
        try:
            if call == "send":
                receipts = [await sender.producer.send(messages[0])]
            else:
                receipts = list(await getattr(sender.producer, call)(messages))
        except SendUnknown:
            may_be_stored = True
            raise
        may_be_stored = True  # unless its status is OK, it is repeated
        return receipts

    return await until_stored(stage, jobs, sender, send, is_deduplicated=True)


class _RollBack(Exception):
    pass


async def send_in_transaction(stage: Stage, job: Job, sender: Sender, ending: str) -> None:
    """The job's `id` stands for the row in the application's database, which the transaction's check reads."""
    journal = stage.journal
    for copy in count(1):
        called = trio.current_time()
        try:
            with suppress(_RollBack):
                async with sender.producer.transaction(message_of(job, copy)) as transaction:
                    await trio.sleep(0.5)
                    if ending == "rollback":
                        job.refused.add(copy)
                        raise _RollBack
                    job.id, job.called, job.stored = transaction.id, called, trio.current_time()
        except TrimqError as error:
            journal.enter("failed send", job.name, type(error).__name__, since=called, job=job, detail=str(error))
            if not job.id:
                job.refused.add(copy)
                await trio.sleep(REPEAT_AFTER_S)
                continue
        return


async def crash_in_transaction(stage: Stage, job: Job) -> None:
    """Commit to the database, and die before the broker is told."""
    process = await stage.spawn("sender", lambda: Application(stage, stage.fleet.release).sender())
    for copy in count(1):
        called = trio.current_time()
        try:
            with trio.CancelScope() as until_death:
                async with process.value.producer.transaction(message_of(job, copy)) as transaction:
                    job.id, job.called, job.stored = transaction.id, called, trio.current_time()
                    await process.kill()
                    until_death.cancel()
                    await trio.lowlevel.checkpoint()
            return
        except TrimqError as error:
            if job.id:
                return
            stage.journal.enter("failed send", job.name, type(error).__name__, since=called, job=job, detail=str(error))
            job.refused.add(copy)
            await trio.sleep(REPEAT_AFTER_S)


def put_in_outbox(stage: Stage, job: Job, sender: Sender, *, idempotent: bool) -> None:
    if job.service.is_task:
        message = sender.tasks[job.topic].options(**fields_of(job, idempotent=idempotent)).message(job.name, 1)
    else:
        message = message_of(job, idempotent=idempotent)
    with closing(sqlite3.connect(stage.database)) as database, database:
        outbox.put(database, message)
    job.id = message.id
    job.called = job.stored = trio.current_time()


async def result_of(stage: Stage, job: Job, sender: Sender) -> list[str]:
    """Return the job's result, or none if the wait ends because the job or its result has been removed."""
    while True:
        called = trio.current_time()
        try:
            return [await sender.tasks[job.topic].job(job.id).result()]
        except JobFailed as failure:
            return [f"JobFailed: {failure.error_type}"] if failure.state == "dead" else []
        except TrimqError as error:
            stage.journal.enter("failed call", "result", type(error).__name__, since=called, detail=str(error))
            await trio.sleep(REPEAT_AFTER_S)

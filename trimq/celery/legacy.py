"""Migrates tasks stored by the first release to the current topics of their queues.

That release ignored virtual hosts and replaced every special character with `-`, so it stored `mail.high` in the topic
that now belongs to `mail-high`. Its messages lack the transport's flag. The old topic is scanned with pulls, and popped
only if such a message is found. The other queue's messages that are popped along with it are released.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import anyio

from trimq.celery.envelope import FLAG, OLD_TOPIC_FLAG, Envelope, legacy_queue, unpack_task
from trimq.celery.leases import Lease, Leases
from trimq.celery.names import GROUP, legacy_topic
from trimq.celery.session import Session
from trimq.celery.window import Window
from trimq.client.model import Queue, Received
from trimq.client.outcomes import DONE
from trimq.client.timing import map_concurrently
from trimq.errors import BadInput, Denied, TrimqError
from trimq.message.names import MAX_TOPIC_BYTES

__all__ = ["adopt_legacy_tasks"]

LEASE_S = 60.0
BATCH = 256
REAPPEAR_S = 5.0
"""The longest wait for a released task to become visible."""


async def adopt_legacy_tasks(session: Session, name: str, scanned: dict[Queue, int]) -> int:
    """Migrate a queue's old tasks and return their number. `scanned` caches the offsets below which there are none.

    Raises `Denied` if there are old tasks that this account may read, but not send to the queue's topic.
    """
    old = legacy_topic(name)
    if old == session.names.queue(name) or len(old) > MAX_TOPIC_BYTES:
        return 0
    expected: dict[str, int] = {}
    with suppress(Denied):  # this account cannot have used that topic
        for queue, (offset, lag) in (await session.positions(old, GROUP)).items():
            if lag and (count := await _count(session, name, queue, offset, scanned)):
                group = await session.mq.instance.routes.find_owner(queue)
                expected[group] = expected.get(group, 0) + count
    if not expected:
        return 0
    leases, moved = Leases(session, GROUP, LEASE_S, Window()), 0
    try:
        for group, count in expected.items():
            while count > 0 and not anyio.current_effective_deadline() < 0:
                with anyio.CancelScope(shield=True):
                    if not (found := await leases.pop(old, group, BATCH)):
                        break
                    done = sum(await map_concurrently(partial(_move, session, name), found, most=64))
                count, moved = count - done, moved + done
    except Denied:
        await leases.close()
        with suppress(TrimqError):  # the caller will pop the released tasks, which take a moment to reappear
            await leases.api.has_messages(next(iter(expected)), old, hold_s=REAPPEAR_S)
        raise
    finally:
        with anyio.CancelScope(shield=True):
            await leases.close()
    return moved


def _legacy_task(session: Session, message: Received, name: str) -> Envelope | None:
    with suppress(BadInput):
        if message.flag != FLAG and (message.flag != OLD_TOPIC_FLAG or message.tag == session.names.tag):
            envelope = unpack_task(message)
            if legacy_queue(message, envelope, legacy_topic(name)) in (None, name):
                return envelope
    return None


async def _count(session: Session, name: str, queue: Queue, offset: int, scanned: dict[Queue, int]) -> int:
    """Return an upper bound on the number of old tasks in one queue, starting at `offset`."""
    offset, count = max(offset, scanned.get(queue, 0)), 0
    while True:
        batch = await session.reader.read(queue, offset, max=BATCH, wait=0)
        count += sum(_legacy_task(session, message, name) is not None for message in batch.messages)
        not_celery = len(batch.messages) == BATCH and not any(
            b'"delivery_info"' in each.body for each in batch.messages
        )
        if not count:
            scanned[queue] = batch.end_offset if not_celery else batch.next_offset
        if not_celery or not offset < batch.next_offset < batch.end_offset:
            return count
        offset = batch.next_offset


async def _move(session: Session, name: str, lease: Lease) -> bool:
    if (envelope := _legacy_task(session, lease.message, name)) is not None:
        await session.enqueue(session.names.queue(name), envelope, first_sent_ms=lease.message.born_ms)
        lease.finish(DONE)
    return envelope is not None

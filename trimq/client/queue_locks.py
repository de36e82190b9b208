"""Queue locks, which give an ordered consumer exclusive access to its queues.

A broker grants a lock for 60 s. The holder renews it every 20 s and stops trusting it 30 s after the last successful
renewal, so a holder that cannot reach the broker stops before another one can start. These are RocketMQ's values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import anyio
import anyio.abc
import anyio.to_thread

from trimq.client.model import Queue
from trimq.client.requests import BrokerApi
from trimq.errors import TrimqError
from trimq.logs import library_log

__all__ = ["LOCK_RENEW_S", "LOCK_TRUST_S", "QueueLocks"]

log = library_log(__name__)


LOCK_RENEW_S = 20.0
LOCK_TRUST_S = 30.0
LOCK_CALL_S = 3.0


class QueueLocks:
    """The locks that one consumer holds."""

    def __init__(self, api: BrokerApi, consumer_group: str) -> None:
        self._api = api
        self._group = consumer_group
        self._held: dict[Queue, float] = {}
        """The time of each lock's last successful request, on the event loop's clock."""

    async def take(self, queues: Collection[Queue]) -> tuple[Queue, ...]:
        """Acquire or renew locks, and return the queues that are now locked.

        Locks in an unreachable replica group keep their previous state.
        """
        for group, some in self._api.by_owner(queues).items():
            try:
                with anyio.fail_after(LOCK_CALL_S):
                    locked = await self._api.lock(self._group, group, some)
            except (TrimqError, TimeoutError) as error:
                log.info("cannot lock queues", extra={"group": group, "error": error})
                continue
            now = anyio.current_time()
            for queue in some:
                if queue in locked:
                    self._held[queue] = now
                else:
                    self._held.pop(queue, None)
        return tuple(queue for queue in sorted(queues) if self.trusted(queue))

    @property
    def held(self) -> tuple[Queue, ...]:
        """The queues that this consumer has locked, including locks that may have expired."""
        return tuple(sorted(self._held))

    def forget(self, queue: Queue) -> None:
        """Stop tracking a lock without releasing it, so that it expires on the broker."""
        self._held.pop(queue, None)

    def trusted(self, queue: Queue) -> bool:
        """Return whether the lock is certainly still held."""
        since = self._held.get(queue)
        return since is not None and anyio.current_time() - since < LOCK_TRUST_S

    def is_fresh(self, queue: Queue) -> bool:
        """Return whether the lock was renewed within the last renewal interval."""
        since = self._held.get(queue)
        return since is not None and anyio.current_time() - since < LOCK_RENEW_S

    async def release(self, queues: Iterable[Queue]) -> None:
        """Release locks. A lock that cannot be released now expires on the broker."""
        held = [queue for queue in queues if self._held.pop(queue, None) is not None]
        for group, some in self._api.by_owner(held).items():
            try:
                await self._api.unlock(self._group, group, some)
            except TrimqError as error:
                log.info("cannot unlock queues", extra={"group": group, "error": error})

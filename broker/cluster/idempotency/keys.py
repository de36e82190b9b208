"""The leader's bookkeeping for the remembered keys: how many there are, and when each is forgotten.

Keys are timed on the leader's monotonic clock, and the next leader continues from the last time in the log. So a wrong
wall clock forgets none early.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from heapq import heappop, heappush
from sys import intern
from typing import Final

import trio

from broker.accounts import Account
from broker.hooks import Component, leader_task, on_term_end
from broker.log.admission import Admission
from broker.log.charging import over_quota
from broker.log.requests import Refused
from broker.metadata.idempotency import KEY_TIME, KEYS, RememberedKey
from broker.metadata.ops import LEVEL_8, Op
from broker.metadata.topics import Topic
from broker.replication.replicator import RaftReplicator
from trimq.wire.body.once import WINDOW_MAX_MS, StoredRow
from trimq.wire.body.quotas import Quota
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = ["Keys", "StillCounting"]

SWEEP_S: Final = 1.0
SAVE_MS: Final = 50_000
SLICE: Final = 256

_Due = tuple[float, int, str, int, str]
"""The time at which to forget a key, its topic id, its digest, its number of messages and its account."""


class StillCounting(Refused):
    """A new leader's brief refusal, which clients outlast. It is no fault to report."""


class Keys(Component):
    def __init__(self, limit: int, admission: Admission, replicator: RaftReplicator) -> None:
        """`limit` counts messages, because a key of a batch has a receipt for each."""
        self._limit = limit
        self._admission = admission
        self._replicator = replicator
        self._origin_s = 0.0
        """The monotonic time at which `KEY_TIME` was 0."""
        self._due: list[_Due] = []
        """A heap."""
        self._counts = defaultdict[int, Counter[str]](Counter)
        """The number of messages, by topic id and account."""
        self._used = Counter[str]()
        self.total = 0
        self._is_loaded = self._is_timed = False
        self._added = trio.Event()
        admission.state.on_topic_removed.append(self._topic_removed)

    def get(self, tid: int, digest: str) -> RememberedKey | None:
        return self._admission.view.tables.rows.get(KEYS, (tid, digest))

    def _now_ms(self) -> int:
        if not self._is_timed:
            self._is_timed = True
            self._origin_s = trio.current_time() - (self._admission.view.tables.rows.single(KEY_TIME) or 0) / 1000
        return round((trio.current_time() - self._origin_s) * 1000)

    def left_ms(self, key: RememberedKey) -> int:
        return min(max(0, key.until_ms - self._now_ms()), WINDOW_MAX_MS)

    def used(self, account: str) -> int | None:
        """Return the number of an account's keys, or None on a follower."""
        return self._used[account] if self._is_loaded else None

    def require_room(self, topic: Topic, messages: int, account: Account | None) -> None:
        """Raise `Refused` if a new key does not fit. A topic may have as many as stay free."""
        if not self._is_loaded:
            raise StillCounting(ResponseCode.SYSTEM_BUSY, "the new leader is still counting the idempotency keys")
        quota = None if account is None else account.limit(Quota.IDEMPOTENCY_KEYS)
        if account is not None and quota is not None and self._used[account.name] + messages > quota:
            raise over_quota(account, Quota.IDEMPOTENCY_KEYS)
        of_topic = self._counts[topic.tid].total()
        if of_topic + messages > self._limit - self.total - messages:
            raise Refused(
                ResponseCode.SYSTEM_BUSY,
                f"no room for more idempotency keys: {topic.name} has {of_topic:,}, and all topics "
                f"{self.total:,} of {self._limit:,}; shorten its window, or raise idempotencyKeysMax",
                Reason.KEYS_FULL.ext,
            )

    @property
    def keeps_bodies(self) -> bool:
        """Whether new keys are stored with their account and the digest of their bodies."""
        return self._admission.view.tables.settings.feature_level >= LEVEL_8

    def remember(
        self,
        tid: int,
        digest: str,
        rows: Sequence[StoredRow],
        for_ms: int,
        *,
        bodies: str,
        account: str = "",
        is_copy: bool = False,
    ) -> Op:
        """Count a new key, and return the op that stores it. The caller must write that in the same step."""
        key = RememberedKey(self._now_ms() + for_ms, tuple(rows), is_copy)
        if self.keeps_bodies:
            key = key._replace(account=account, bodies=bodies)
        self._count(tid, digest, key, for_ms)
        return KEYS.put((tid, digest), key)

    def _count(self, tid: int, digest: str, key: RememberedKey, for_ms: int) -> None:
        heappush(self._due, (trio.current_time() + for_ms / 1000, tid, digest, key.weight, intern(key.account)))
        self._added.set()
        self._add(tid, key.account, key.weight)

    def _add(self, tid: int, account: str, messages: int) -> None:
        self._counts[tid][account] += messages
        self._used[account] += messages
        self.total += messages

    @property
    def is_loaded(self) -> bool:
        """Whether keys may be added."""
        return self._is_loaded

    @leader_task
    async def run_term(self) -> None:
        if not self._is_loaded:
            await self._load()
        while True:
            if not self._due:
                self._added, self._is_timed = trio.Event(), False
                await self._added.wait()
            await trio.sleep(SWEEP_S)
            while self._due and self._due[0][0] <= trio.current_time():
                await self._replicator.capacity()
                self._forget_due()
            if self._now_ms() >= (self._admission.view.tables.rows.single(KEY_TIME) or 0) + SAVE_MS:
                await self._replicator.capacity()
                self._admission.put_ops([KEY_TIME.put(self._now_ms())])

    async def _load(self) -> None:
        self.end_term()
        for number, (tid, digest) in enumerate(self._admission.view.tables.rows.keys(KEYS), 1):
            if (key := self.get(tid, digest)) is not None:
                self._count(tid, digest, key, self.left_ms(key))
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()
        self._is_loaded = True

    def _forget_due(self) -> None:
        due, now = list[_Due](), trio.current_time()
        while self._due and self._due[0][0] <= now and len(due) < SLICE:
            due.append(heappop(self._due))
        try:
            if ops := [KEYS.delete((tid, digest)) for _, tid, digest, _, _ in due if tid in self._counts]:
                self._admission.put_ops(ops)
        except BaseException:
            for key in due:
                heappush(self._due, key)
            raise
        for _, tid, _, messages, account in due:
            if tid in self._counts:
                self._add(tid, account, -messages)

    def _topic_removed(self, tid: int) -> None:
        removed = self._counts.pop(tid, Counter())
        self._used.subtract(removed)
        self.total -= removed.total()

    @on_term_end
    def end_term(self) -> None:
        self._due, self.total, self._is_loaded = [], 0, False
        self._is_timed = False
        self._counts.clear()
        self._used.clear()

"""Consumes task queues within a channel's prefetch limit.

For each replica group of a queue, the polling loop waits for the broker's notification and then pops as many messages
as the limit allows. While tasks arrive briskly and the worker keeps up, a pop waits in its place for a
moment, and so gets its lease in the entry that stores the task.

Only messages that are valid, due and addressed to this queue reach the application.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from math import inf

import anyio

from trimq.celery import worker
from trimq.celery.envelope import FLAG, OLD_TOPIC_FLAG, eta_of, legacy_queue, task_id, unpack_task
from trimq.celery.leases import PASS_S, PASSED, Lease, Leases, rejected
from trimq.celery.legacy import adopt_legacy_tasks
from trimq.celery.notices import warn_once
from trimq.celery.places import Place, is_unusable, old_place, warn_old_names
from trimq.celery.session import Session
from trimq.celery.window import POP_MAX, Window
from trimq.client.model import Queue
from trimq.client.outcomes import DONE, RELEASED
from trimq.client.polling import BRISK_S, Pollers, readable_groups
from trimq.client.timing import Backoff, map_concurrently
from trimq.errors import BadInput, BadName, Denied, TrimqError
from trimq.logs import library_log

__all__ = ["Reading", "TaskQueue"]

log = library_log(__name__)

HOLD_S = 15.0
SHARED_PAUSE_S = 5 * PASS_S
"""The pause after a search that found only other workers' tasks in their own topic, during which they get them."""
PASSED_MAX = 10_000
"""How many messages of other workers one search for a task passes over."""
TIMERS_PAGE = 10_000
EARLY = timedelta(seconds=1)
"""Allowance for clock skew. A task that arrives at most this early waits in the worker."""
REVOCATIONS_S = 1.0
"""Maximum staleness of the known revocations for a task without an eta. A running worker's own list covers the gap."""
RELOCATE_S = 30.0
"""Interval for checking the names of the first release, whose senders and rights may still be in use."""


class Reading:
    """The state that the consumers of one channel share."""

    def __init__(self, session: Session, invisible_s: float) -> None:
        self.session = session
        self.window = Window()
        self._invisible_s = invisible_s
        self._leases: dict[str, Leases] = {}

    def leases(self, group: str) -> Leases:
        if group not in self._leases:
            self._leases[group] = Leases(self.session, group, self._invisible_s, self.window)
        return self._leases[group]

    async def close(self) -> None:
        for leases in tuple(self._leases.values()):
            await leases.close()


class TaskQueue:
    """One channel's consumer of one queue. Runs in the runtime's thread, while the caller's thread drains `ready`."""

    def __init__(self, reading: Reading, name: str) -> None:
        self.ready: deque[Lease] = deque()
        self.failure: Exception | None = None
        self._reading = reading
        self._session = reading.session
        self._instance = reading.session.mq.instance
        self.name = name
        self._own_topic: str | None = None
        """None if the name is too long to encode."""
        with suppress(BadName):
            self._own_topic = self._session.names.queue(name)
        self._old = old_place(name)
        self._scanned: dict[Queue, int] = {}
        self._passed = 0
        """The number of other workers' messages that it has passed over."""
        self._scope = anyio.CancelScope()
        self._stopped = anyio.Event()

    async def start(self, on_message: Callable[[], None]) -> None:
        """Start consuming. Raise `Denied` if the account lacks the right."""
        place = await self._session.place(self.name)
        await self._session.topics.ensure(place.topic)
        for group in readable_groups(await self._session.topics.find(place.topic))[:1]:
            try:
                await self._reading.leases(place.group).api.has_messages(group, place.topic, hold_s=0)
            except TrimqError as error:
                if isinstance(error, Denied):
                    raise
        self._session.runtime.spawn(self._run, place, on_message)

    async def stop(self) -> None:
        """Stop consuming, and release the undelivered messages."""
        self._scope.cancel()
        await self._stopped.wait()
        while self.ready:
            self.ready.popleft().finish(RELEASED)

    async def get(self) -> Lease | None:
        """Lease one message, or return None if the queue is empty."""
        own = await self._session.place(self.name)
        if (lease := await self._get_from(own)) is not None or self._old in (None, own):
            return lease
        return await self._get_from(await self._adopt(own))

    async def _get_from(self, place: Place) -> Lease | None:
        found: list[Lease] = []
        leases = self._reading.leases(place.group)

        async def take(group: str) -> None:
            while not found and (own := await self._pop_own(partial(leases.pop, place.topic, group, 1))):
                found.extend(await self._screen(own))

        # Without a time limit, because a cancelled pop would hide its message.
        await self._session.topics.outages.on_each(await self._groups(place), take, patience_s=inf)
        return found[0] if found else None

    async def purge(self) -> int:
        """Delete the waiting messages, including those with an eta, and return their number."""
        own = await self._session.place(self.name)
        return sum([await self._purge(place) for place in {own, await self._adopt(own)}])

    async def _purge(self, place: Place) -> int:
        leases, groups = self._reading.leases(place.group), await self._groups(place)
        count = await self._cancel_timers(place.topic) if groups else 0
        for group in groups:
            while found := await self._pop_own(partial(leases.pop, place.topic, group, POP_MAX)):
                for lease in found:
                    if self._decode(lease) and not await self._reroute(lease):
                        lease.finish(DONE)
                        count += 1
                await leases.flush()
        return count

    async def _cancel_timers(self, topic: str) -> int:
        """Cancel the tasks with an eta, except other workers' in a shared topic, and return their number."""
        admin, count, limit = self._session.mq.admin, 0, TIMERS_PAGE
        while True:
            timers = await admin.timers(topic, limit=limit)
            own = [timer for timer in timers if self._owns(topic, timer.tag)]
            if not own and len(timers) < limit:
                return count
            count += sum(await map_concurrently(admin.cancel_timer, own, most=64))
            limit = TIMERS_PAGE + 2 * (len(timers) - len(own))  # the others' are listed again

    async def _adopt(self, own: Place) -> Place:
        """Move the tasks of the first release to `own`, if this account may, and return the place that has them."""
        if self._old is None or self._old.topic == own.topic:
            return own
        try:
            while await adopt_legacy_tasks(self._session, self.name, self._scanned):
                pass
        except Denied as error:
            if not is_unusable(error):
                raise
            warn_old_names(self.name, f"topic {self._old.topic} too", error)
            return self._old
        return own

    async def _groups(self, place: Place) -> list[str]:
        groups = readable_groups(await self._session.topics.find(place.topic))
        self._instance.rng.shuffle(groups)
        return groups

    async def _run(self, first: Place, on_message: Callable[[], None]) -> None:
        followed: set[Place] = set()

        def follow(place: Place) -> Place:
            if not any(place.topic == known.topic for known in followed):  # two groups would each get every task
                followed.add(place)
                tasks.start_soon(self._follow, place, on_message)
            return place

        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    follow(first)
                    while True:
                        try:
                            follow(await self._adopt(follow(await self._session.place(self.name))))
                        except TrimqError as error:
                            log.info(
                                "cannot look for tasks under old names", extra={"queue": self.name, "error": error}
                            )
                        await anyio.sleep(RELOCATE_S)
        except Exception as error:
            self.failure = error
            on_message()
            raise
        finally:
            self._stopped.set()

    async def _follow(self, place: Place, on_message: Callable[[], None]) -> None:
        routes, membership = self._instance.routes, self._session.membership(place.group)
        async with anyio.create_task_group() as tasks:
            pollers = Pollers(self._instance, tasks, lambda _, group: _Source(self, place, group, on_message))
            routes.want(place.topic)
            membership.add(place.topic)
            try:
                pollers.follow(place.topic)
                await anyio.sleep_forever()
            finally:
                pollers.stop()
                membership.remove(place.topic)
                routes.unwant(place.topic)

    async def _pop_own(self, pop: Callable[[], Awaitable[list[Lease]]]) -> list[Lease]:
        """Pop until there are messages of this queue. A topic of the first release may also hold other workers'."""
        passed = set[str]()
        while found := await pop():
            others = {lease for lease in found if self._is_for_others(lease)}
            for lease in others:
                warn_once(f"the topic {lease.topic} also has tasks of another queue or virtual host, which are skipped")
                lease.finish(PASSED)
            self._passed += len(others)
            ids = {lease.message.id for lease in others}
            if len(others) < len(found) or ids <= passed or len(passed) >= PASSED_MAX:
                return [lease for lease in found if lease not in others]
            passed |= ids
        return []

    def _is_for_others(self, lease: Lease) -> bool:
        if lease.message.flag == OLD_TOPIC_FLAG:
            return lease.message.tag != self._session.names.tag
        return lease.message.flag == FLAG and lease.topic != self._own_topic

    def _owns(self, topic: str, tag: str | None) -> bool:
        """Tell a timer's owner without its flag, which lists omit. Only a task under a plain name has a tag."""
        return not tag if topic == self._own_topic else tag == self._session.names.tag

    async def _screen(self, found: list[Lease]) -> list[Lease]:
        """Return the messages to deliver, and settle the others."""
        valid = [lease for lease in found if self._decode(lease)]
        if special := [lease for lease in valid if self._destination(lease) or self._is_early(lease)]:
            moved = await map_concurrently(self._reschedule, special, most=64)
            gone = {lease for lease, is_moved in zip(special, moved, strict=True) if is_moved}
            valid = [lease for lease in valid if lease not in gone]
        return await self._mark_revoked(valid) if any(task_id(lease.envelope) for lease in valid) else valid

    def _decode(self, lease: Lease) -> bool:
        try:
            lease.envelope = unpack_task(lease.message)
        except BadInput as error:
            lease.finish(rejected(error.message))
            return False
        return True

    def _destination(self, lease: Lease) -> str | None:
        """Return the message's queue if it is not this one, else None. In the first release, queues could share a
        topic. They still do for a consumer that has to use the old topic.
        """
        name = legacy_queue(lease.message, lease.envelope, lease.topic)
        return name if name != self.name and lease.topic == self._own_topic else None

    def _is_early(self, lease: Lease) -> bool:
        """Return whether a task is not due yet: its eta exceeded the broker's longest timer, or it had no timer."""
        eta = eta_of(lease.envelope)
        return eta is not None and eta - self._session.now() > EARLY

    async def _reroute(self, lease: Lease) -> bool:
        if (name := self._destination(lease)) is not None:
            await self._store_again(lease, name)
        return name is not None

    async def _reschedule(self, lease: Lease) -> bool:
        """Store the message again, in the right queue or with a new timer.

        Returns False on failure. This worker then keeps the task and waits for its eta.
        """
        try:
            await self._store_again(lease, self._destination(lease))
        except TrimqError as error:
            log.warning(
                "cannot reschedule a task, so this worker keeps it",
                extra={**lease.described(lease.message), "error": error},
            )
            return False
        return True

    async def _store_again(self, lease: Lease, queue: str | None) -> None:
        """Send a copy to another queue or, if `queue` is None, to the same topic."""
        topic = lease.topic if queue is None else self._session.names.queue(queue)
        flag = lease.message.flag if queue is None else FLAG
        await self._session.enqueue(topic, lease.envelope, first_sent_ms=lease.message.born_ms, flag=flag)
        lease.finish(DONE)

    async def _mark_revoked(self, leases: list[Lease]) -> list[Lease]:
        revocations = self._session.revocations
        timed = any(lease.envelope["headers"].get("eta") for lease in leases)
        catch_up = partial(revocations.catch_up, leases[0].group, max_age_s=0 if timed else REVOCATIONS_S)
        try:
            await catch_up()
        except TrimqError as error:
            if timed and not isinstance(error, Denied):
                for lease in leases:
                    lease.finish(RELEASED)
                raise
        for lease in leases:
            lease.revoked = revocations.covers(lease.envelope, lease.message.born_ms)
        return leases


class _Source:
    """A queue's topic in one replica group, as a `TaskQueue` polls it."""

    def __init__(self, queue: TaskQueue, place: Place, group: str, on_message: Callable[[], None]) -> None:
        self._queue = queue
        self._topic = place.topic
        self._group = group
        self._on_message = on_message
        self._leases = queue._reading.leases(place.group)
        self._window = queue._reading.window
        self._after_miss = Backoff(queue._instance.rng, first_s=0.002, most_s=0.1)
        self._has_backlog = False
        self._is_brisk = False

    async def wait_for_demand(self) -> None:
        """Return at once. Slots are reserved only once there are messages, so that idle queues take none."""

    async def poll(self, address: str) -> None:
        queue, leases, topic = self._queue, self._leases, self._topic
        had_backlog, self._has_backlog = self._has_backlog, False
        was_brisk, self._is_brisk, began = self._is_brisk, False, anyio.current_time()
        waits = was_brisk and not had_backlog and self._window.has_spare and worker.keeps_up(self._window.used)
        if not (had_backlog or waits) and not await leases.api.has_messages_at(
            address, self._group, topic, hold_s=HOLD_S
        ):
            await anyio.sleep(self._after_miss.next_s())
            return
        passed = queue._passed
        async with self._window.reserve(only_half=waits) as count:
            with anyio.CancelScope(shield=True):  # every popped message must be delivered or released
                pop = partial(leases.pop_at, address, topic, self._group, count, reports_starts=True, waits=waits)
                found = await queue._pop_own(pop)
                for lease in await queue._screen(found):
                    leases.deliver(lease, self._deliver)
        if found:
            self._on_message()
            self._after_miss.reset()
        elif queue._passed > passed and topic != queue._own_topic:
            await anyio.sleep(SHARED_PAUSE_S)
        elif not (had_backlog or waits):  # all idle workers are notified, so those that lose the race back off
            await anyio.sleep(self._after_miss.next_s())
        self._has_backlog = len(found) >= (2 if waits else min(count, 2))
        is_quick = bool(found) and anyio.current_time() - began < BRISK_S
        self._is_brisk = was_brisk if had_backlog else is_quick

    def _deliver(self, lease: Lease) -> None:
        if self._queue._scope.cancel_called:
            lease.finish(RELEASED)
            return
        self._window.occupy(lease)
        self._queue.ready.append(lease)
        if lease.is_suspect:
            self._on_message()

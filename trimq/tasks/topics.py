"""Makes sure that a task's topics exist, and that its jobs are kept."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from typing import Final

import anyio

from trimq.client.client import Client
from trimq.client.connection import ATTEMPT_S
from trimq.client.model import Message
from trimq.client.outages import through_outage
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.wire.body.topic_config import KEEP_FOR_GROUP, KEEP_UNTIL_DONE, STRICT_ORDER, TopicConfig
from trimq.wire.codes import RequestCode
from trimq.wire.reasons import Reason

__all__ = ["DeclaredTopic", "TopicSpec"]

log = library_log(__name__)

QUEUES: Final = 4
TRUSTED_S: Final = 60.0
"""For how long a replica group's settings are taken to be unchanged."""


@dataclass(frozen=True, slots=True)
class TopicSpec:
    name: str
    queues: int = QUEUES
    has_priorities: bool = False
    is_ordered: bool = False
    group: str | None = None
    """The consumer group that gets all its messages, even those from before that group exists."""
    is_kept: bool = False
    """Whether they are kept for that group until done."""


class DeclaredTopic:
    """One topic in one client. That needs the right to create it only if something has to change."""

    def __init__(self, client: Client, spec: TopicSpec) -> None:
        self._client = client
        self._spec = spec
        self.name = spec.name
        self._exists = False
        self._failure: TrimqError | None = None
        self._lock = anyio.Lock()
        self._waiting = Counter[str | None]()
        """The number of calls in `prepare`, by order key."""
        self._checked: dict[str, float] = {}
        """When each replica group last had the right settings."""

    async def prepare(self, order_key: str | None = None) -> None:
        """Call `declare` unless it has succeeded before. Concurrent callers share one attempt, and its error.

        Those with the same order key return in the order in which they have called.
        """
        if self._exists and (order_key is None or order_key not in self._waiting):
            return
        earlier = self._failure
        self._waiting[order_key] += 1
        try:
            async with self._lock:
                if not self._exists:
                    await self._declare_unless_failed(since=earlier)
        finally:
            self._waiting[order_key] -= 1
            if not self._waiting[order_key]:
                del self._waiting[order_key]

    async def _declare_unless_failed(self, since: TrimqError | None) -> None:
        if self._failure is not since and self._failure is not None:
            raise self._failure
        try:
            await through_outage(self._client.instance, self.declare)
        except TrimqError as error:
            if anyio.current_effective_deadline() == inf:  # otherwise this caller's own limit may be the cause
                self._failure = error
            raise

    def doubt(self) -> None:
        """Make the next `prepare` check the topic again, since it may have been deleted."""
        self._exists = False

    async def declare(self) -> bool:
        """Create or update the topic. Return False if a replica group was unavailable. Raises `TrimqError`."""
        spec, instance = self._spec, self._client.instance
        with self._explained():
            if (route := await instance.namesrv.route(spec.name)) is None:  # the cached route outlives a deletion
                await self._client.admin.session.leaders()  # a name server that has just started has no routes at all
                await instance.routes.confirm_missing(spec.name)
                route = await instance.namesrv.route(spec.name)
            if route is None:
                await self._create()
                route = await instance.routes.route(spec.name)
            is_special = spec.has_priorities or spec.is_ordered or spec.is_kept
            led = [group.name for group in route.groups if group.leader is not None]
            failures = await map_concurrently(self._check_briefly, led if is_special else (), most=16)
            if failures and all(failures):
                await self._check(led[0])
        self._exists = True
        is_complete = len(led) == len(route.groups) and not any(failures)
        return is_complete and not (await instance.namesrv.cluster(spec.name)).missing

    async def _create(self) -> None:
        """Create the topic with all its attributes, so that a replica group that is down gets them too."""
        from trimq.admin.topics import topic_attributes  # only a program with tasks loads the admin library

        spec, admin = self._spec, self._client.admin
        needed = topic_attributes(priority=spec.has_priorities, until_done=spec.is_kept)
        needed[KEEP_FOR_GROUP] = spec.group if spec.is_kept else None
        wanted = needed | {KEEP_FOR_GROUP: spec.group} | ({STRICT_ORDER: "true"} if spec.is_ordered else {})
        try:
            await admin._create_topic(spec.name, spec.queues, None, wanted)
        except TrimqError as error:
            if error.retriable or wanted == needed:
                raise
            await admin._create_topic(spec.name, spec.queues, None, needed)  # older brokers know fewer attributes

    async def _check_briefly(self, group: str) -> bool:
        """Return True if the replica group is unavailable. It must not hold up the jobs for the others."""
        with anyio.move_on_after(ATTEMPT_S), suppress(Disconnected, NoRoute):
            await self._check(group)
            return False
        return True

    async def send(self, message: Message) -> None:
        """Send a message. If that fails, declare the topic for the next attempt, since it may have been deleted."""
        try:
            await self._client._sender.send(message)
        except TrimqError as error:
            if error.reason != Reason.DISK_FULL and not isinstance(error, BadRequest | Denied):
                with suppress(TrimqError):
                    await self.declare()
            raise

    async def protect(self, group: str, offset: int | None) -> None:
        """Make sure that a stored job is kept. Its replica group may have been down, or have recreated the topic."""
        now = self._client.instance.loop.now()
        if not self._spec.is_kept or (offset and now < self._checked.get(group, -TRUSTED_S) + TRUSTED_S):
            return
        self._checked[group] = now  # for the concurrent sends
        try:
            with self._explained():
                await self._check(group)
        except BaseException as error:
            if not isinstance(error, Denied | BadRequest):
                self._checked.pop(group, None)
            if not isinstance(error, TrimqError):
                raise
            log.warning("a job is stored, but may expire", extra={"topic": self._spec.name, "error": error})

    async def _check(self, group: str) -> None:
        from trimq.admin.topic_requests import put_config  # only a program with tasks loads the admin library

        spec, session = self._spec, self._client.admin.session
        response = await session.request(group, RequestCode.GET_TOPIC_CONFIG, {"topic": spec.name})
        config = TopicConfig.from_json(response.body)
        has = config.writeQueueNums if config.attributes.get("message.type") == "PRIORITY" else 0
        if spec.has_priorities and has != spec.queues:
            raise BadRequest(
                f"topic {spec.name} exists with {has or 'no'} priorities, not {spec.queues}",
                advice="give the task another topic",
            )
        if spec.is_kept and not {KEEP_UNTIL_DONE, KEEP_FOR_GROUP} <= config.attributes.keys():
            edits = f"+{KEEP_UNTIL_DONE}=true,+{KEEP_FOR_GROUP}={spec.group}"
            await put_config(session, group, config, attributes=edits)
        elif spec.is_kept and (other := config.attributes[KEEP_FOR_GROUP]) != spec.group and not self._exists:
            log.warning(
                "a task's topic is kept for another consumer group. If you have renamed the group, restart after:"
                " trimq topic retention TOPIC --until-done off",
                extra={"topic": spec.name, "group": other},
            )
        if spec.is_ordered and STRICT_ORDER not in config.attributes:
            try:
                await put_config(session, group, config, attributes=f"+{STRICT_ORDER}=true")
            except (Denied, BadRequest, BrokerError) as error:  # an earlier release needed neither right nor support
                if error.retriable:
                    raise
                if not self._exists:
                    log.warning(
                        "an ordered task's keys may move in a long outage, because its topic cannot be made strict",
                        extra={"topic": spec.name, "error": error},
                    )
        self._checked[group] = anyio.current_time()

    @contextmanager
    def _explained(self) -> Iterator[None]:
        name = self._spec.name
        try:
            yield
        except Denied as error:
            if error.reason != Reason.MISSING_RIGHT:
                raise
            advice = f"grant --create {name} to the account, or first start a worker that has this right"
            raise Denied(f"cannot set up topic {name}: {error.message}", advice=advice, reason=error.reason) from None

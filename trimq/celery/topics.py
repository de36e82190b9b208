"""Creates the transport's topics on first use, and enables priorities on a topic when a task first has one."""

from __future__ import annotations

from contextlib import suppress
from math import inf

import anyio

from trimq.celery.notices import warn_once
from trimq.celery.outages import Outages
from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute, TrimqError
from trimq.message.names import DEFAULT_TOPIC
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["RECHECK_S", "TopicMissing", "Topics"]

RECHECK_S = 30.0
STARTING_S = 5.0
"""How long a replica group that has just started may take to get a leader."""


class TopicMissing(Denied):
    """The topic does not exist, and the brokers do not create topics on first use."""


class Topics:
    def __init__(self, mq: Client) -> None:
        self._mq = mq
        self._instance = mq.instance
        self.outages = Outages()
        self._wait_until = inf
        self._prioritised: dict[str, tuple[Route, float]] = {}
        """For priority topics: the route and time of the last check."""
        self._plain: dict[str, tuple[Route, float, bool]] = {}
        """For topics with several queues: the route and time of the last check, and whether it found no priorities."""
        self._unconvertible_until: dict[str, float] = {}

    async def find(self, topic: str) -> Route | None:
        routes = self._instance.routes
        return routes.known(topic) or await routes.refresh(topic)

    async def ensure(self, topic: str) -> Route:
        """Return the topic's route, creating the topic if necessary.

        A new topic has one queue in each replica group, which keeps its tasks in order. An account that may not send to
        it gets a provisional route. Raises `Denied` if automatic topic creation is off.
        """
        if (route := await self.find(topic)) is not None:
            return route
        routes = self._instance.routes
        has_leader = await self._wait_for_leaders()
        if (template := await routes.refresh(DEFAULT_TOPIC)) is None:
            if not has_leader:
                raise NoRoute("no broker is registered with the name server")
            if not any(has_leader):  # only leaders register topics
                raise NoRoute("no replica group has a leader yet")
            raise TopicMissing(f"topic {topic} does not exist, and autoCreateTopicEnable is off", advice="create it")
        route = template.provisional(topic, 1)
        created: set[str] = set()

        async def create(group: str) -> None:
            await BrokerApi(self._instance).create_as_needed(topic, group, 1)
            created.add(group)

        try:
            await self.outages.on_each(_names(route), create)
        except Denied:
            return route
        await routes.complete(topic, created)
        return routes.known(topic) or route

    async def _wait_for_leaders(self) -> list[bool]:
        """Return whether each replica group has a leader. The first call waits, so that a new topic gets them all."""
        self._wait_until = min(self._wait_until, anyio.current_time() + STARTING_S)
        while True:
            groups = (await self._mq.admin.cluster()).groups
            has_leader = [0 in group.addresses for group in groups]
            if all(has_leader) or anyio.current_time() >= self._wait_until:
                return has_leader
            await anyio.sleep(0.2)

    async def may_have_priorities(self, topic: str) -> bool:
        """Return whether the topic may be a priority topic, in which every message needs a priority.

        Messages for other topics should have no priority, so that they can be batched.
        """
        route = await self.ensure(topic)
        if all(group.write_queues <= 1 for group in route.groups):
            return False
        seen, at, plain = self._plain.get(topic, (route, -inf, False))
        if not seen.has_queues_of(route) or anyio.current_time() - at > RECHECK_S:
            self._plain[topic] = route, anyio.current_time(), (plain := False)
            with anyio.move_on_after(1), suppress(TrimqError):
                plain = not any([await self._has_priorities(topic, group.name) for group in route.groups])
                self._plain[topic] = route, anyio.current_time(), plain
        return not plain

    async def prioritise(self, topic: str, levels: int) -> bool:
        """Convert the topic to a priority topic with at least `levels` levels, and return whether it is one.

        If that is not possible, log a warning: a task that runs out of turn is better than one that is not sent.
        """
        route = await self.ensure(topic)
        if anyio.current_time() < self._unconvertible_until.get(topic, -inf):
            return False
        try:
            await self._convert(topic, route, levels)
        except (BadRequest, BrokerError, Denied) as error:
            self._unconvertible_until[topic] = anyio.current_time() + RECHECK_S
            warn_once(f"the tasks of topic {topic} are sent without their priorities: {error}")
            return False
        return True

    async def _convert(self, topic: str, route: Route, levels: int) -> None:
        if route.owners:
            raise BadRequest("it has logical queues", advice="use another queue for tasks with a priority")
        if await self._still_has_priorities(topic, route):
            return
        plain: list[str] = []

        async def check(group: str) -> None:
            if not await self._has_priorities(topic, group):
                plain.append(group)

        await self.outages.on_each(_names(route), check)
        if plain:
            queues = max(levels, *(group.read_queues for group in route.groups))
            try:
                await self._mq.admin.create_topic(topic, queues=queues, priority=True, groups=plain)
            except Denied as error:
                raise Denied(
                    "it is not a priority topic, and this account may not convert it",
                    advice=f"trimq admin updateTopic -t '{topic}' -r {queues} -w {queues} -a +message.type=PRIORITY",
                ) from error
        self._prioritised[topic] = route, anyio.current_time()
        self._plain.pop(topic, None)

    async def _still_has_priorities(self, topic: str, route: Route) -> bool:
        """Return the cached result, rechecking periodically: a recreated plain topic can have the same route."""
        seen, at = self._prioritised.get(topic, (None, -inf))
        if seen is None or not seen.has_queues_of(route):
            return False
        if anyio.current_time() - at > RECHECK_S:
            self._prioritised[topic] = route, anyio.current_time()
            with anyio.move_on_after(1), suppress(TrimqError):  # a replica group that is down must not stop sends
                if not all([await self._has_priorities(topic, group.name) for group in route.groups]):
                    self._prioritised.pop(topic, None)
        return topic in self._prioritised

    async def _has_priorities(self, topic: str, group: str) -> bool:
        response = await self._instance.call(group, Command(code=RequestCode.GET_TOPIC_CONFIG, ext={"topic": topic}))
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            return False
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        return TopicConfig.from_json(response.body).attributes.get("message.type") == "PRIORITY"


def _names(route: Route) -> list[str]:
    return [group.name for group in route.groups]

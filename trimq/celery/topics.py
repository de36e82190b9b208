"""Creates the transport's topics on first use, and gives a queue priorities when a task first asks for one."""

from __future__ import annotations

from contextlib import suppress
from math import inf

import anyio

from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.requests import BrokerApi
from trimq.client.routes import DEFAULT_TOPIC, Route
from trimq.errors import BadRequest, Denied, NoRoute, TrimqError
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Topics"]

RECHECK_S = 30.0


class Topics:
    def __init__(self, mq: Client) -> None:
        self._mq = mq
        self._instance = mq.instance
        self._prioritised: dict[str, tuple[Route, float]] = {}
        """For topics with priorities: the route and time of the last check."""
        self._plain: dict[str, tuple[Route, float, bool]] = {}
        """For topics with several queues: the route and time of the last check, and whether it found no priorities."""

    async def find(self, topic: str) -> Route | None:
        routes = self._instance.routes
        return routes.known(topic) or await routes.refresh(topic)

    async def ensure(self, topic: str) -> Route:
        """The topic's route. A new topic has one queue in each replica group, which keeps its tasks in order.

        That needs an admin. For other accounts the route is provisional, and their first send creates the topic.
        Raises `Denied` if the brokers create no topics.
        """
        if (route := await self.find(topic)) is not None:
            return route
        routes = self._instance.routes
        if (template := await routes.refresh(DEFAULT_TOPIC)) is None:
            if not (await self._mq.admin.cluster()).groups:
                raise NoRoute("no broker is registered at the name server")
            raise Denied(f"the topic {topic} does not exist, and autoCreateTopicEnable is off", advice="create it")
        route = template.provisional(topic, 1)
        try:
            for group in route.groups:
                await BrokerApi(self._instance).create_as_needed(topic, group.name, 1)
        except Denied:
            return route
        await routes.complete(topic, {group.name for group in route.groups})
        return routes.known(topic) or route

    async def may_have_priorities(self, topic: str) -> bool:
        """If so, every message needs a priority. Otherwise it should have none, so that it can be sent in a batch."""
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

    async def prioritise(self, topic: str, levels: int) -> None:
        """Make it a priority topic with at least so many levels, unless it is one. Raises `Denied`, `BadRequest`."""
        route = await self.ensure(topic)
        if route.owners:
            raise BadRequest(
                f"the task has a priority, but its topic {topic} has logical queues, which support none",
                advice="send it without a priority, or to another queue",
            )
        if await self._still_has_priorities(topic, route):
            return
        if plain := [group for group in route.groups if not await self._has_priorities(topic, group.name)]:
            queues = max(levels, *(group.read_queues for group in route.groups))
            try:
                await self._mq.admin.create_topic(
                    topic, queues=queues, priority=True, groups=[group.name for group in plain]
                )
            except Denied as error:
                raise Denied(
                    f"the task has a priority, its topic {topic} has none, and this account may not change that",
                    advice=f"trimq admin updateTopic -t '{topic}' -r {queues} -w {queues} -a +message.type=PRIORITY",
                ) from error
        self._prioritised[topic] = route, anyio.current_time()
        self._plain.pop(topic, None)

    async def _still_has_priorities(self, topic: str, route: Route) -> bool:
        """Recheck now and then: a topic that was deleted and recreated as a plain one can have the same route."""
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

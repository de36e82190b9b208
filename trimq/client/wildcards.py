"""Subscriptions to all topics that match a pattern, such as `orders-*`.

Every few seconds, a consumer queries each replica group's leader for the matching topics that its account may read
(code 9053). It discovers a new topic late, but misses no messages: the leaders record when the consumer group first
used the pattern, and a queue without a committed offset is read from that time on.

Heartbeats omit these topics. Members discover them at different times and would appear to subscribe differently, and a
revoked permission would cause the whole heartbeat to be rejected.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import anyio

from trimq.client.connection import Instance, refusal
from trimq.client.model import Filter, Start
from trimq.client.options import ConsumerOptions
from trimq.client.requests import filter_kind
from trimq.client.timing import Backoff, deadline_for, map_concurrently
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.wire.body.base import decode_body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Match", "Wildcards"]

log = library_log(__name__)

POLL_INTERVAL_S = 3.0
PARALLEL = 16


class Match(NamedTuple):
    """A consumer's subscription to one matching topic."""

    filter: Filter
    since_ms: int
    """The group receives the messages stored from this time on, even with `Start.LAST`."""


class Wildcards:
    """The patterns of one consumer. `take` is called with all matching topics whenever they change."""

    def __init__(
        self,
        instance: Instance,
        options: ConsumerOptions,
        take: Callable[[Mapping[str, Match]], Awaitable[None]],
        *,
        broadcast: bool = False,
    ) -> None:
        self._instance = instance
        self._options = options
        self._take = take
        self._broadcast = broadcast
        self._topics: dict[str, dict[str, list[str]]] = {pattern: {} for pattern in options.patterns}
        """The latest matching topics, by pattern and replica group. They are kept while a group does not respond."""
        self._since_ms: dict[str, int] = {}
        self._taken: dict[str, Match] = {}

    async def begin(self) -> None:
        """Run the first query.

        Raises `TrimqError` unless all replica groups respond, since any may have the oldest subscription time.
        """
        if failures := await self._query_all(deadline_for(self._instance.default_timeout)):
            raise failures[0]
        await self._notify()

    async def run(self) -> None:
        """Poll for matching topics until cancelled."""
        logged = False
        while True:
            await anyio.sleep(POLL_INTERVAL_S)
            try:
                failures = await self._query_all(anyio.current_time() + POLL_INTERVAL_S)
                await self._notify()
            except TrimqError as error:
                failures = [error]
            if failures and not logged:
                log.warning(
                    "cannot check for new matching topics", extra={"group": self._options.group, "error": failures[0]}
                )
            logged = bool(failures)

    async def _query_all(self, deadline: float) -> list[TrimqError]:
        backoff = Backoff(self._instance.rng)
        while True:
            info = await self._instance.namesrv.cluster()
            may_restart = info.missing and not info.brokerAddrTable and anyio.current_time() < deadline
            if not (info.isStarting or may_restart):
                break
            await anyio.sleep(backoff.next_s())
        groups = info.brokerAddrTable
        if not groups:
            raise NoRoute("cannot match topic patterns: no broker is registered", advice="start the brokers")
        failures: list[TrimqError] = []

        async def invoke(group: str) -> None:
            self._instance.routes.group(group).routed(groups[group].brokerAddrs)
            for pattern in self._topics:
                try:
                    await self._request(group, pattern, deadline)
                except TrimqError as error:
                    failures.append(error)

        await map_concurrently(invoke, sorted(groups), most=PARALLEL)
        return failures

    async def _request(self, group: str, pattern: str, deadline: float) -> None:
        wanted = self._options.patterns[pattern]
        ext = {
            "consumerGroup": self._options.group,
            "pattern": pattern,
            "broadcast": str(self._broadcast).lower(),
            "fromFirst": str(self._options.start is Start.FIRST).lower(),
            "expression": wanted.expression,
            "expressionType": filter_kind(wanted),
        }
        response = await self._instance.call(group, Command(code=RequestCode.MATCH_TOPICS, ext=ext), deadline=deadline)
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise BadRequest(
                f"replica group {group} does not support topic patterns such as {pattern!r}",
                advice="upgrade it, or name the topics",
            )
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        since_ms = int(response.ext["since"])
        self._since_ms[pattern] = min(since_ms, self._since_ms.get(pattern, since_ms))
        self._topics[pattern][group] = decode_body(response.body, list[str])

    async def _notify(self) -> None:
        matches: dict[str, Match] = {}
        for pattern, wanted in self._options.patterns.items():
            for topic in sorted({topic for topics in self._topics[pattern].values() for topic in topics}):
                if topic not in self._options.topics:
                    matches.setdefault(topic, Match(wanted, self._since_ms[pattern]))
        if matches != self._taken:
            await self._take(matches)
            self._taken = matches

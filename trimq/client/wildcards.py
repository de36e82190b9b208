"""Subscriptions to all topics that match a pattern, such as `orders-*`.

The leader of each replica group says which of its topics match and may be read by this account (code 9053); a consumer
asks again every few seconds. So it hears of a topic late, and yet misses nothing: the leaders also remember when the
consumer group first asked for the pattern, and a queue without a committed offset is read from that time on.

Heartbeats leave these topics out. Members hear of them at different times, and would seem to subscribe differently; and
a right that is revoked would have the whole heartbeat refused.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import anyio

from trimq.client.connection import Instance, refusal
from trimq.client.model import Filter
from trimq.client.options import ConsumerOptions
from trimq.client.timing import deadline_for, side_by_side
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.wire.body.base import decode_body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Match", "Wildcards"]

log = library_log(__name__)

ASK_EVERY_S = 3.0
PARALLEL = 16


class Match(NamedTuple):
    """What a consumer wants of a topic that matches."""

    filter: Filter
    since_ms: int
    """What was stored from this time on is for the group, even if it starts at the end."""


class Wildcards:
    """The patterns of one consumer. `take` is given all topics that match, whenever these are others than before."""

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
        """Pattern → replica group → what it said last. That stands while it does not answer."""
        self._since_ms: dict[str, int] = {}
        self._taken: dict[str, Match] = {}

    async def begin(self) -> None:
        """Ask for the first time. Raises `TrimqError` unless all groups answer: any may know the oldest time."""
        if failures := await self._ask_all(deadline_for(self._instance.default_timeout)):
            raise failures[0]
        await self._tell()

    async def run(self) -> None:
        """Follow the topics until cancelled."""
        said = False
        while True:
            await anyio.sleep(ASK_EVERY_S)
            try:
                failures = await self._ask_all(anyio.current_time() + ASK_EVERY_S)
                await self._tell()
            except TrimqError as error:
                failures = [error]
            if failures and not said:
                log.warning("new topics are not seen now", extra={"group": self._options.group, "error": failures[0]})
            said = bool(failures)

    async def _ask_all(self, deadline: float) -> list[TrimqError]:
        groups = (await self._instance.namesrv.cluster()).brokerAddrTable
        if not groups:
            raise NoRoute("no broker is known, so none can say which topics match", advice="start the brokers")
        failures: list[TrimqError] = []

        async def ask(group: str) -> None:
            self._instance.routes.group(group).routed(groups[group].brokerAddrs)
            for pattern in self._topics:
                try:
                    await self._ask(group, pattern, deadline)
                except TrimqError as error:
                    failures.append(error)

        await side_by_side(ask, sorted(groups), most=PARALLEL)
        return failures

    async def _ask(self, group: str, pattern: str, deadline: float) -> None:
        ext = {"consumerGroup": self._options.group, "pattern": pattern, "broadcast": str(self._broadcast).lower()}
        answer = await self._instance.call(group, Command(code=RequestCode.MATCH_TOPICS, ext=ext), deadline=deadline)
        if answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise BadRequest(f"{group} knows no patterns such as {pattern!r}", advice="upgrade it, or name the topics")
        if answer.code != ResponseCode.SUCCESS:
            raise refusal(answer, group)
        since_ms = int(answer.ext["since"])
        self._since_ms[pattern] = min(since_ms, self._since_ms.get(pattern, since_ms))
        self._topics[pattern][group] = decode_body(answer.body, list[str])

    async def _tell(self) -> None:
        matches: dict[str, Match] = {}
        for pattern, wanted in self._options.patterns.items():
            for topic in sorted({topic for topics in self._topics[pattern].values() for topic in topics}):
                if topic not in self._options.topics:
                    matches.setdefault(topic, Match(wanted, self._since_ms[pattern]))
        if matches != self._taken:
            await self._take(matches)
            self._taken = matches

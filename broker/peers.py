"""Queries the other replicas of the replica group, and raises its feature level once all of them support it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Container, Iterable
from dataclasses import replace

import trio

from broker.config import BrokerConfig
from broker.hooks import Component, leader_task, on_role_change
from broker.log.admission import Admission
from broker.metadata import ops
from broker.metadata.retention_limits import limit_attributes, without_limits
from broker.metadata.state import GroupState
from broker.replication.base import OutcomeUnknown, RoleEvent
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused
from trimq.errors import TrimqError
from trimq.wire.body.group import FEATURE_OF_LEVEL, Hello
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason

__all__ = ["Peers", "greet"]

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 2.0
FIRST_PAUSE_S = 0.02
LONGEST_PAUSE_S = 5.0
"""The bounds of the pause between two checks whether all replicas support the newest level."""


Invoke = Callable[[str, Command], Awaitable[Command]]


async def greet(invoke: Invoke, group: str, addresses: Iterable[str], timeout_s: float) -> dict[str, Command]:
    """Return the responses to HELLO, by address, of those that serve this replica group. HELLO needs no login."""
    responses: dict[str, Command] = {}

    async def ask(address: str) -> None:
        with trio.move_on_after(timeout_s):
            try:
                response = await invoke(address, Command(code=RequestCode.HELLO))
                if response.code == ResponseCode.SUCCESS and Hello.from_json(response.body).group == group:
                    responses[address] = response
            except TrimqError as error:
                log.debug("no response", extra={"address": address, "error": str(error)})

    async with trio.open_nursery() as nursery:
        for address in filter(None, addresses):
            nursery.start_soon(ask, address)
    return responses


class Peers(Component):
    """Queries the capabilities of the other replicas in the replica group."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        invoke: Invoke,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._invoke = invoke
        self._has_warned = False

    @on_role_change
    def check_max_level(self, event: RoleEvent) -> None:
        """Warn once, on any replica, if the group is above the configured limit."""
        level, held_at = self._state.settings.feature_level, self._config.max_feature_level
        if level > held_at and not self._has_warned:
            self._has_warned = True
            log.warning(
                "maxFeatureLevel has no effect, because the replica group is already at a higher level",
                extra={"feature_level": level, "maxFeatureLevel": held_at},
            )

    @leader_task
    async def rise(self) -> None:
        """Raise the group to the newest level that all replicas support, until it is at the configured limit."""
        limit, pause_s = self._config.max_feature_level, FIRST_PAUSE_S
        while limit >= ops.LEVEL_7:
            for level in range(limit, ops.LEVEL_7 - 1, -1):
                try:
                    await self.raise_level(level, f"feature level {level}")
                except (Refused, OutcomeUnknown) as error:
                    log.debug("the feature level cannot rise yet", extra={"error": str(error)})
                else:
                    if level == limit:
                        return
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def raise_level(self, level: int, brings: str) -> None:
        """Allow the leader to write the ops of a feature level. Raises `Refused` unless every replica supports them."""
        if self._admission.view.tables.settings.feature_level >= level:
            return
        if lacking := await self.lacking(FEATURE_OF_LEVEL[level]):
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"{lacking[0]} ({self._others().get(lacking[0]) or 'address unknown'}) is down or runs a version "
                f"without {brings}: start or upgrade it first, or let the brokers reach that address",
            )
        if level >= ops.TRIM_LEVEL:
            await self._remove_ignored_limits()
        await self._admission.apply([ops.FeatureLevel(level)])

    async def _remove_ignored_limits(self) -> None:
        """Remove the retention limits that release 0.1 stored and ignored, so that an upgrade deletes no message."""
        for name in [topic.name for topic in self._state.topics.all() if limit_attributes(topic.attributes)]:
            topic = self._admission.view.topic(name.encode())
            if self._admission.view.tables.settings.feature_level >= ops.TRIM_LEVEL:
                return  # limits are now set on purpose
            if topic is not None and (limits := limit_attributes(topic.attributes)):
                log.warning(
                    "removing a retention limit that has had no effect: to enforce it, run `trimq topic retention`",
                    extra={"topic": name, "limits": limits},
                )
                await self._admission.apply([replace(topic.op, attributes=without_limits(topic.op.attributes))])

    async def require_level(self, level: int, feature: str) -> None:
        """Raise `Refused` unless the replica group is at a level from 7 on. A new one gets a moment to reach it."""
        with trio.move_on_after(REQUEST_TIMEOUT_S if level <= self._config.max_feature_level else 0):
            while self._admission.view.tables.settings.feature_level < level:  # noqa: ASYNC110  (it is rare)
                await trio.sleep(FIRST_PAUSE_S)
            return
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"feature level {level} is needed for {feature}: start and upgrade all replicas, and remove"
            " maxFeatureLevel",
            Reason.LEVEL_TOO_LOW.ext,
        )

    async def require_level_7(self, feature: str) -> None:
        await self.require_level(ops.LEVEL_7, feature)

    async def hellos(
        self, timeout_s: float = REQUEST_TIMEOUT_S, *, only: Container[str] | None = None
    ) -> dict[str, Command | None]:
        """Return the response to HELLO of each other member, or of `only` these. None means that it is silent."""
        others = {node: address for node, address in self._others().items() if only is None or node in only}
        responses = await greet(self._invoke, self._config.broker_name, others.values(), timeout_s)
        return {node: responses.get(address) for node, address in others.items()}

    async def lacking(self, feature: str) -> list[str]:
        """Return the other members that are silent or do not have a feature."""
        return [
            node
            for node, response in (await self.hellos()).items()
            if response is None or feature not in Hello.from_json(response.body).features
        ]

    def _others(self) -> dict[str, str]:
        """Return the client address of each other member."""
        members = self._replicator.replicas
        return {node: at for node, at in (*members.voters, *members.learners) if node != self._replicator.node_id}

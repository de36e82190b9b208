"""Passes a change of lite subscriptions to the other replica groups of the parent topic.

A replica group that is unavailable misses the change, and catches up with the client's next complete set (every 30 s).
Changes are never kept for it, because one that arrives late could undo a newer one.
"""

from __future__ import annotations

from typing import Final

import trio
from msgspec import structs

from broker.auth.rights import SUBSCRIBE_LITE
from broker.config import BrokerConfig
from broker.consuming.lite.origin import client_address
from broker.consuming.lite.reach import must_reach_all
from broker.hooks import Component
from broker.log.charging import current_payer
from broker.metadata.directory import shares_elsewhere
from broker.metadata.state import GroupState
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.topics.owners import AGAIN_S, WAIT_S
from broker.topics.resolver import Queues
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.body.quotas import Quota
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import ORIGIN, PAYER, PROPOSED_MS, REFUSED_QUOTA, SpreadLiteResponse, proposed_ms
from trimq.wire.reasons import reason_ext

__all__ = ["LiteSpreading"]

ROUTE_WAIT_S: Final = 0.5
_UNAVAILABLE: Final = (
    ResponseCode.SERVICE_NOT_AVAILABLE,
    ResponseCode.SYSTEM_BUSY,
    ResponseCode.NOT_STORED,
    ResponseCode.OUTCOME_UNKNOWN,
)


class LiteSpreading(Component):
    """Spreads the changes that gRPC clients make through this replica."""

    def __init__(self, config: BrokerConfig, state: GroupState, queues: Queues) -> None:
        self._config = config
        self._state = state
        self._queues = queues

    @route(RequestCode.SPREAD_LITE_SUBSCRIPTION, pool="remote", needs=Needs.NOTHING, right=SUBSCRIBE_LITE)
    async def spread(self, request: Request) -> bytes:
        """Change a client's subscriptions in all other replica groups. Respond with the first refusal, if any."""
        changes = LiteSubscriptionRequest.from_json(request.command.body).subscriptionSet
        if len(changes) != 1:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"expected one subscription, got {len(changes)}")
        change, command = changes[0], structs.replace(request.command, code=RequestCode.LITE_SUBSCRIPTION_CTL)
        if ORIGIN in command.ext:  # the others trust this replica
            origin = await client_address(request, change.topic, self._config, self._queues.owners)
            command = structs.replace(command, ext={**command.ext, ORIGIN: origin})
        payer = current_payer()
        account = payer.account() if payer is not None and self._config.inner_account else None
        if account is not None:  # the request is signed again with this broker's account
            command = structs.replace(command, ext={**command.ext, PAYER: account.name})
        responses: dict[str, Command] = {}

        async def pass_on(group: str) -> None:
            responses[group] = await self._send(group, change.topic, command)

        async with trio.open_nursery() as nursery:
            for group in await self._other_groups(change.topic):
                nursery.start_soon(pass_on, group)
        applied = sum(response.code == ResponseCode.SUCCESS for response in responses.values())
        accepted: tuple[int, ...] = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST)
        if (applied or self._state.topics.get(change.topic.encode())) and self._may_be_missed(change):
            accepted += _UNAVAILABLE
        for group, response in sorted(responses.items()):
            if response.code not in accepted:
                if payer is not None and account is not None and response.ext.get(REFUSED_QUOTA) in list(Quota):
                    payer.refused(account.name, response.ext[REFUSED_QUOTA])
                raise Refused(response.code, f"{group}: {response.remark}", reason_ext(response))
        fields = SpreadLiteResponse(replica_groups=applied).to_ext()
        if latest := max((proposed_ms(response.ext) for response in responses.values()), default=0):
            fields[PROPOSED_MS] = str(latest)
        return request.success(fields)

    def _may_be_missed(self, change: LiteSubscription) -> bool:
        """Return whether the next complete set makes up for a change, so that missing it only delays messages."""
        is_addition = change.action in ("PARTIAL_ADD", "COMPLETE_ADD")  # a gRPC client polls on without a new set
        return is_addition and not change.intended and not must_reach_all(self._state.tables, change)

    async def _other_groups(self, topic: str) -> list[str]:
        """Return the topic's other replica groups. The directory has those that are down, and the route the newest."""
        groups = set(shares_elsewhere(self._state.rows, topic))
        with trio.move_on_after(ROUTE_WAIT_S):
            groups.update(queues.brokerName for queues in (await self._queues.owners.route(topic)).queueDatas)
        return sorted(groups - {self._config.broker_name})

    async def _send(self, group: str, topic: str, command: Command) -> Command:
        """Return a replica group's response. Retry for long enough to outlast a failover."""
        response = Command(code=ResponseCode.SERVICE_NOT_AVAILABLE, remark="no response: try again")
        with trio.move_on_after(WAIT_S):
            while True:
                try:
                    response = await self._queues.owners.request(topic, group, command)
                except Refused as refusal:
                    response = Command(code=refusal.code, remark=refusal.remark)
                if response.code not in _UNAVAILABLE:
                    break
                await trio.sleep(AGAIN_S)
        return response

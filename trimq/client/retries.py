"""The consumer's side of the retry policy: fetching it from the brokers, and sending failed messages back."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from itertools import count
from typing import Final

import anyio

from trimq.client.connection import Instance, refusal
from trimq.client.encoding import delay_level
from trimq.client.model import Queue, Received
from trimq.client.options import ConsumerOptions
from trimq.client.outcomes import Outcome
from trimq.client.requests import BrokerApi
from trimq.client.tracebacks import exc_info_of
from trimq.errors import BrokerError, TrimqError
from trimq.logs import library_log
from trimq.message.pop import Handle
from trimq.message.retry import DEFAULT_POLICY, Failure, RetryPolicy
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.retry import retry_max_times
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.send import SendBackResponse
from trimq.wire.reasons import Reason

__all__ = ["Retries", "get_policy"]

log = library_log(__name__)

DEFAULT_DELAYS: Final = (10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""The retry delays in seconds for a group that has none of its own: RocketMQ's delay levels from 3 on."""
IN_PLACE_DELAY_S: Final = 1.0
"""The default retry delay for ordered consumers (RocketMQ's suspendCurrentQueueTimeMillis)."""
POLICY_TTL_S: Final = 5.0
POLICY_TIMEOUT_S: Final = 3.0
_UNKNOWN: Final = RetryPolicy(max_attempts=None)
"""It has no limit, so that no message is dead-lettered too early."""
_DEAD_LETTER: Final = -1
"""The delay level that dead-letters a message."""


class Retries:
    """The retry handling of one consumer."""

    def __init__(self, instance: Instance, options: ConsumerOptions) -> None:
        self._instance = instance
        self._api = BrokerApi(instance)
        self._options = options
        self._group = options.group
        self._policies: dict[str, tuple[float, RetryPolicy]] = {}
        """For each replica group, the cache entry's expiry time and the consumer group's policy there."""
        self._outdated: set[str] = set()  # membership only
        """The replica groups whose policy could not be refreshed."""
        self._watched: set[str] = set()  # membership only
        self._request_ids = count(instance.rng.getrandbits(60) + 1)
        self.reporting: Callable[[Received, Failure], AbstractContextManager[None]] = lambda *_: nullcontext()
        """Returns the block in which a dead letter is logged, for an error tracker."""

    def new_request_id(self) -> int:
        """Return the id for one outcome. The broker stores a repeated request once."""
        return next(self._request_ids)

    def prefetch(self, queue: Queue, spawn: Callable[..., object]) -> None:
        """Keep the policy for a queue's messages current from now on, in case one of them fails during an outage."""
        name = self._instance.routes.owner(queue)
        if name not in self._watched:
            self._watched.add(name)
            spawn(self._watch, name)

    async def _watch(self, name: str) -> None:
        """Fetch a policy periodically. If its replica group is gone for long, stop until more messages arrive."""
        with suppress(TrimqError):
            while True:
                began = anyio.current_time()
                policy = await self._fetch(name, None)
                self._policies[name] = self._policies.get(name, (began,))[0], policy
                await anyio.sleep_until(began + POLICY_TTL_S)
        self._watched.discard(name)

    async def _fetch(self, name: str, deadline: float | None) -> RetryPolicy:
        response = await self._instance.call(name, _request(self._group), deadline=deadline)
        if response.code != ResponseCode.SUCCESS:
            return DEFAULT_POLICY
        return SubscriptionGroupConfig.from_json(response.body).retry_policy()

    async def policy(self, replica_group: str, *, must_be_current: bool = False) -> RetryPolicy:
        """Return the policy for a failed message: the group's, with this consumer's limit and the default delays.

        In an outage it is the last one known, or with `must_be_current`, `TrimqError` is raised.
        """
        policy = (await self._group_policy(replica_group, must_be_current)).for_consumer(self._options.max_attempts)
        if policy.delays is None:
            policy = replace(policy, delays=(IN_PLACE_DELAY_S,) if self._options.in_queue_order else DEFAULT_DELAYS)
        return policy

    def is_known(self, replica_group: str) -> bool:
        """Return whether a replica group has ever told its policy."""
        return self._policies.get(replica_group, (0, _UNKNOWN))[1] is not _UNKNOWN

    def is_outdated(self, replica_group: str) -> bool:
        """Return whether a replica group's policy could not be refreshed."""
        return replica_group in self._outdated

    async def _group_policy(self, name: str, must_be_current: bool) -> RetryPolicy:
        now = anyio.current_time()
        expires, policy = self._policies.get(name, (now, _UNKNOWN))
        if expires <= now or (must_be_current and name in self._outdated):
            deadline = None if must_be_current else now + POLICY_TIMEOUT_S
            try:
                policy = await self._fetch(name, deadline)
                self._outdated.discard(name)
            except TrimqError as error:
                if error.retriable:
                    self._outdated.add(name)
                    if must_be_current:
                        raise
                log.info("cannot refresh the retry policy", extra={"group": self._group, "error": error})
            self._policies[name] = anyio.current_time() + POLICY_TTL_S, policy
        return policy

    async def send_back(self, message: Received, retry: Outcome, request_id: int) -> SendBackResponse:
        """Have the broker redeliver a message."""
        assert retry.policy is not None, "it has been decided"
        level, delay_ms = 0, -1  # by the group's policy
        if retry.has_own_delay:
            level, delay_ms = delay_level(timedelta(seconds=retry.delay_s)), round(retry.delay_s * 1000)
        return await self._send(message, level, retry_max_times(retry.policy), retry.cause, None, request_id, delay_ms)

    async def dead_letter(
        self, message: Received, cause: Failure, popped: tuple[str, Handle] | None = None, request_id: int = 0
    ) -> SendBackResponse:
        """Store a message's dead letter. See `BrokerApi.send_back` for `popped`."""
        try:
            response = await self._send(message, _DEAD_LETTER, None, cause, popped, request_id)
        except BrokerError as error:
            if popped is not None or error.reason != Reason.MESSAGE_GONE:
                raise
            await self._api.send_dead_letter(self._group, message, cause)
            response = SendBackResponse()
        with self.reporting(message, cause):
            log.error(
                "message dead-lettered",
                extra={"topic": message.topic, "id": message.id, "group": self._group, "reason": cause.reason},
                exc_info=exc_info_of(cause.error) if cause.error is not None and cause.traceback else None,
            )
        return response

    async def _send(
        self,
        message: Received,
        level: int,
        max_retries: int | None,
        cause: Failure,
        popped: tuple[str, Handle] | None,
        request_id: int,
        delay_ms: int = -1,
    ) -> SendBackResponse:
        return await self._api.send_back(
            message.queue,
            self._group,
            message.position,
            level=level,
            max_retries=max_retries,
            id=message.id,
            topic=message.topic,
            attempt=message.attempt,
            cause=cause,
            popped=popped,
            request_id=request_id,
            delay_ms=delay_ms,
            offset=message.offset,
        )


async def get_policy(instance: Instance, replica_group: str, consumer_group: str) -> RetryPolicy | None:
    """Return a consumer group's retry policy, or None if the group does not exist in that replica group."""
    config = await _config(instance, replica_group, consumer_group)
    return None if config is None else config.retry_policy()


async def _config(instance: Instance, replica_group: str, consumer_group: str) -> SubscriptionGroupConfig | None:
    response = await instance.call(replica_group, _request(consumer_group))
    if response.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
        return None
    if response.code != ResponseCode.SUCCESS:
        raise refusal(response, replica_group)
    return SubscriptionGroupConfig.from_json(response.body)


def _request(consumer_group: str) -> Command:
    return Command(code=RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, ext={"group": consumer_group})

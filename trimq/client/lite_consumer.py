"""The lite consumer: a pop consumer for a changing set of channels within one topic.

Every replica group of the parent topic receives the whole subscription, which is resent every 30 s while the consumer
polls. That set takes no lite topic over, so a group that was down for a takeover gets it then too, with the time
that the other groups gave it. It has no effect if another consumer's takeover is more recent.

Each replica group proposes a time for a takeover, which is then made with the latest of them. So all groups choose
the same one of two concurrent takeovers, in whichever order they got them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable
from contextlib import AbstractAsyncContextManager, suppress
from datetime import datetime
from functools import partial
from typing import Final

import anyio
import anyio.abc
from msgspec.structs import replace

from trimq.client.connection import Instance, Link, refusal
from trimq.client.model import Filter, Position, Received, Start, to_ms
from trimq.client.options import LiteOptions, PopOptions
from trimq.client.outages import through_outage
from trimq.client.polling import readable_groups
from trimq.client.pop_api import PopApi
from trimq.client.pop_consumer import PopConsumer, open_pop_consumer
from trimq.client.pop_lease import PopLease
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, NoRoute, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.lite import ALL_LITE_TOPICS, check_lite_topic
from trimq.wire.body.base import UNSET
from trimq.wire.body.lite import EARLIEST, LATEST, LiteAction, LiteSubscription, LiteSubscriptionRequest, OffsetOption
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import ALSO_NEEDED_IN, UNSUBSCRIBED, PopLiteHeader, proposed_ms
from trimq.wire.headers.pop import PopHeader
from trimq.wire.reasons import is_over_quota

__all__ = ["LiteConsumer", "open_lite_consumer"]

log = library_log(__name__)

SYNC_S: Final = 30.0
UNSUBSCRIBE_TIMEOUT_S: Final = 1.0
GROUPS_AT_ONCE: Final = 32
TAKEOVERS_AT_ONCE: Final = 256


class _LitePopApi(PopApi):
    def __init__(
        self, instance: Instance, group: str, client_id: str, on_taken_over: Callable[[str, set[str]], None]
    ) -> None:
        super().__init__(instance, group)
        self._client_id = client_id
        self._on_taken_over = on_taken_over

    def _command(self, header: PopHeader) -> Command:
        lite = PopLiteHeader(
            client_id=self._client_id,
            consumer_group=header.consumer_group,
            topic=header.topic,
            max_msg_num=header.max_msg_nums,
            invisible_time=header.invisible_time,
            poll_time=header.poll_time,
            born_time=header.born_time,
            count_max=header.count_max,
            max_attempts=header.max_attempts,
            reports_starts=header.reports_starts,
            poller=header.poller,
        )
        return Command(code=RequestCode.POP_LITE_MESSAGE, ext=lite.to_ext())

    async def _request(self, link: Link, group: str, topic: str, header: PopHeader) -> Command:
        response = await super()._request(link, group, topic, header)
        if UNSUBSCRIBED in response.ext:
            self._on_taken_over(group, set(response.ext[UNSUBSCRIBED].split(",")))
        return response


class LiteConsumer(PopConsumer):
    """A pop consumer of lite topics, which are channels within one parent topic. Use `Client.lite` to open one.

        async with mq.lite("chats", group="support") as chats:
            await chats.subscribe("customer-7")
            async for message in chats:
                async with message:
                    print(message.lite_topic, message.text)

    The messages of each lite topic are delivered one at a time, in order. A failed message is retried before the next.
    """

    def __init__(
        self, instance: Instance, options: PopOptions, tasks: anyio.abc.TaskGroup, initial: Collection[str]
    ) -> None:
        super().__init__(instance, options, tasks)
        (self._parent,) = options.topics
        self._client_id = f"{instance.client_id}#{instance.rng.getrandbits(32):08x}"
        self._has_keys = True
        self._initial = initial
        self._names: set[str] = set()
        self._api = _LitePopApi(instance, options.group, self._client_id, self._drop_taken_over)
        self._synced: dict[str, float] = {}
        """The time at which each replica group last received the whole subscription."""
        self._missed: dict[str, dict[str, int]] = {}
        """For each replica group, the lite topics and times of the takeovers that it has missed while it was down."""
        self._changing = anyio.Lock()
        self._in_change: list[str] = []
        """The lite topics of the change that is being sent."""

    @property
    def lite_topics(self) -> frozenset[str]:
        """The subscribed lite topics. In an exclusive group, one is removed when another consumer takes it over."""
        return frozenset(self._names)

    async def subscribe(self, *lite_topics: str, start: Position | None = None) -> None:
        """Subscribe to more lite topics, which need not have any messages yet. `"*"` subscribes to all.

            await chats.subscribe("customer-7", "customer-8", start=trimq.Start.LAST)

        By default the consumer group continues at its current position, or at the first message of a new lite topic.
        `start` moves it to `Start.FIRST`, `Start.LAST`, a time, or the `offset` of a message.

        Raises:
            BadRequest: if a name is invalid.
            BrokerError: if the consumer group's quota is exceeded.
            NoRoute: if `start` is given and a replica group of the parent topic is down.
        """
        names = [name if name == ALL_LITE_TOPICS else check_lite_topic(name) for name in lite_topics]
        option = None if start is None else _offset_option(start)
        if option is not None:
            await self._refresh_route()
        await self._change("PARTIAL_ADD", names, option)

    async def unsubscribe(self, *lite_topics: str) -> None:
        """Unsubscribe from lite topics.

        Messages that were already fetched are still delivered. Later ones stay on the broker for the consumer group.
        """
        await self._change("PARTIAL_REMOVE", sorted(self._names.intersection(lite_topics)), None)

    async def _change(self, action: LiteAction, names: list[str], option: OffsetOption | None) -> None:
        if self._engine.is_stopped:
            raise BadRequest("the consumer is closed", advice="subscribe inside its `async with` block")
        async with self._changing:
            if action == "PARTIAL_ADD":
                await self._check_quotas(names)
            self._in_change = names
            try:
                change = self._request(action, names, option)
                proposals, down = await self._spread(replace(change, propose=True))
                if down and option is not None:  # later, the seek would skip or repeat other messages
                    raise group_is_down(*down)
                if taken_ms := max(proposals.values(), default=0):
                    take_over = partial(self._send, [replace(change, takenMs=taken_ms)])
                    await map_concurrently(take_over, list(filter(proposals.get, proposals)), most=GROUPS_AT_ONCE)
            except BaseException:
                self._synced.clear()  # some replica groups may have applied the change
                raise
            finally:
                self._in_change = []
            reached = list(proposals)
            self._synced = {group: time for group, time in self._synced.items() if group in reached}
            self._note_change(action, names, reached, down, taken_ms)

    async def _check_quotas(self, names: list[str]) -> None:
        """Raise if one replica group has no room, before another has moved a lite topic or taken it from its owner."""

        async def check(group: str) -> None:
            response = await self._call([replace(self._request("PARTIAL_ADD", []), intended=names)], group)
            if is_over_quota(response):
                raise refusal(response, group)

        if self._instance.remoting.credentials is not None and len(groups := self._replica_groups()) > 1:
            await map_concurrently(check, groups, most=GROUPS_AT_ONCE)

    def _note_change(
        self, action: LiteAction, names: list[str], reached: list[str], down: list[str], taken_ms: int
    ) -> None:
        for group, missed in self._missed.items():
            for name in names if action == "PARTIAL_REMOVE" or group in reached else ():
                missed.pop(name, None)
        if action == "PARTIAL_REMOVE":
            self._names.difference_update(names)
            if not {message.lite_topic for message in self._engine.runner.waiting.values()}.isdisjoint(names):
                self._refetch(self._parent)
            if down:
                self._warn_down("unsubscribed, but a replica group is down and does not rewind the lite topics", down)
            return
        self._names.update(names)
        if new := [group for group in down if group not in self._missed]:
            self._warn_down("a replica group is down: it gets takeovers when it returns, and may not rewind them", new)
        for group in down:
            self._missed.setdefault(group, {}).update(dict.fromkeys(names, taken_ms))

    def _warn_down(self, event: str, groups: list[str]) -> None:
        log.warning(event, extra={"group": self.group, "replica_groups": ",".join(groups)})

    def _drop_taken_over(self, group: str, names: set[str]) -> None:
        """Follow a replica group's report, except where it has missed this consumer's own takeover."""
        self._names.difference_update(names.difference(self._missed.get(group, ())))
        if not names.isdisjoint(self._in_change):  # the report may be older than the change, or newer: ask again
            self._synced.pop(group, None)

    async def _sync(self, group: str) -> None:
        """Send the whole subscription to a replica group, and the takeovers that it has missed."""
        response = await self._call([self._request("COMPLETE_ADD", sorted(self._names))], group)
        if is_over_quota(response):  # the subscriptions that the replica group has must still be polled
            facts = {"group": self.group, "error": refusal(response, group)}
            log.warning("some lite topics are not delivered, because the subscription is over a quota", extra=facts)
            self._synced[group] = anyio.current_time()
            return
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        by_time: dict[int, list[str]] = {}
        for name, taken_ms in self._missed.get(group, {}).items():
            if name in self._names:
                by_time.setdefault(taken_ms, []).append(name)
        takeovers = [replace(self._request("PARTIAL_ADD", names), takenMs=time) for time, names in by_time.items()]
        for at in range(0, len(takeovers), TAKEOVERS_AT_ONCE):
            await self._send(takeovers[at : at + TAKEOVERS_AT_ONCE], group)
        self._missed.pop(group, None)
        self._synced[group] = anyio.current_time()

    async def _spread(self, change: LiteSubscription) -> tuple[dict[str, int], list[str]]:
        """Send a change to the parent's replica groups. Return their proposed times (or 0), and those that miss it.

        The cached route may be outdated, and no route lists a group that is down. So the brokers name the groups that
        need the change. For the others, the whole subscription suffices, which they get before their next pop.
        """
        responses: dict[str, Command] = {}

        async def visit(group: str) -> None:
            if group not in responses:
                response = responses[group] = await self._call([change], group)
                if response.code not in (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST):
                    raise refusal(response, group)

        def applied() -> list[str]:
            return [group for group, response in responses.items() if response.code == ResponseCode.SUCCESS]

        def missed() -> list[str]:
            named = ",".join(response.ext.get(ALSO_NEEDED_IN, "") for response in responses.values())
            return sorted(set(named.split(",")) - {"", *responses})

        await map_concurrently(visit, self._replica_groups(), most=GROUPS_AT_ONCE)
        if missed() or not applied() or self._synced.keys() - responses.keys():  # a pop may be held in any of these
            await self._refresh_route()
            await map_concurrently(visit, self._replica_groups(), most=GROUPS_AT_ONCE)
        if responses and not applied():
            raise refusal(responses[min(responses)], min(responses))
        route = self._instance.routes.known(self._parent)
        down = [group for group in missed() if route is None or route.group(group) is None]
        return {group: proposed_ms(responses[group].ext) for group in applied()}, down

    async def _refresh_route(self) -> None:
        with suppress(NoRoute):  # without a name server, the cached route serves
            await self._instance.routes.refresh(self._parent)

    def _replica_groups(self) -> list[str]:
        return readable_groups(self._instance.routes.known(self._parent))

    def _request(self, action: LiteAction, names: list[str], option: OffsetOption | None = None) -> LiteSubscription:
        return LiteSubscription(
            action=action,
            clientId=self._client_id,
            group=self.group,
            topic=self._parent,
            liteTopicSet=names,
            offsetOption=option or UNSET,
        )

    async def _call(self, changes: list[LiteSubscription], group: str) -> Command:
        body = LiteSubscriptionRequest(subscriptionSet=changes).to_json()
        return await self._instance.call(group, Command(code=RequestCode.LITE_SUBSCRIPTION_CTL, body=body))

    async def _send(self, changes: list[LiteSubscription], group: str) -> None:
        response = await self._call(changes, group)
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)

    def _key_lane(self, lease: PopLease, message: Received) -> Hashable:
        return lease.group, message.lite_topic

    async def _discover(self) -> None:
        self._instance.routes.want(self._parent)
        route = await self._instance.routes.refresh(self._parent)
        if route is None and not await through_outage(self._instance, self._has_parent):
            raise NoRoute(
                f"topic {self._parent!r} does not exist", advice="create it with create_topic(name, lite=True)"
            )
        await through_outage(self._instance, partial(self.subscribe, *self._initial))

    async def _has_parent(self) -> bool:
        """Raises `NoRoute` if a replica group that is down may have it."""
        if await self._instance.routes.refresh(self._parent) is not None:
            return True
        await self._instance.namesrv.require_all(self._parent)
        if not (await self._instance.namesrv.cluster()).brokerAddrTable:  # as after the name server's restart
            raise NoRoute("no brokers are registered")
        return await self._instance.routes.refresh(self._parent) is not None  # one may have returned meanwhile

    async def _pop(self, addr: str, group: str, topic: str, wanted: Filter, start: Start, attempt: str) -> None:
        if anyio.current_time() >= self._synced.get(group, -SYNC_S) + SYNC_S:
            await self._instance.links.get(addr)  # a replica group that is down must not keep the lock
            async with self._changing:
                await self._sync(group)
        await super()._pop(addr, group, topic, wanted, start, attempt)

    async def _leave(self) -> None:
        await super()._leave()
        with (
            anyio.move_on_after(UNSUBSCRIBE_TIMEOUT_S, shield=True),
            suppress(TrimqError),
        ):  # on failure, it expires on the brokers
            await map_concurrently(
                partial(self._send, [self._request("COMPLETE_REMOVE", [])]), self._replica_groups(), most=GROUPS_AT_ONCE
            )


def _offset_option(start: object) -> OffsetOption:
    if isinstance(start, Start):
        return EARLIEST if start is Start.FIRST else LATEST
    if isinstance(start, datetime):
        return OffsetOption(type="TIMESTAMP", value=max(0, to_ms(start)))
    if not isinstance(start, int) or not 0 <= start < 1 << 63:
        raise BadRequest(f"start={start!r}", advice="pass trimq.Start.FIRST, trimq.Start.LAST, a datetime or an offset")
    return OffsetOption(type="OFFSET", value=start)


def open_lite_consumer(instance: Instance, options: LiteOptions) -> AbstractAsyncContextManager[LiteConsumer]:
    """Open a lite consumer for the duration of the block. It closes like a pop consumer."""
    return open_pop_consumer(instance, options.pop, partial(LiteConsumer, initial=options.lite_topics))

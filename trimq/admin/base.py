"""The link between the admin library and a client. `AdminBase` holds the state shared by all parts of `Admin`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TypeVar

import anyio
from msgspec.structs import replace

from trimq.admin.session import POLL_S, Session, leaders, optional, skips_failures
from trimq.admin.strict_order import moving_keys
from trimq.client.connection import Instance, refusal
from trimq.client.timing import deadline_for
from trimq.errors import BadRequest, BrokerError, Denied, Disconnected, NoRoute, group_is_down
from trimq.wire.body.route import BrokerData, ClusterInfo
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.leader_reads import AT_LEADER, LISTS
from trimq.wire.paging import all_pages, starts_paging
from trimq.wire.reasons import reason_of

__all__ = ["AdminBase", "ClientSession"]

T = TypeVar("T")


class InvalidParameter(BrokerError, BadRequest):
    """A broker rejected an argument. Callers may catch it as either base class."""

    def __init__(self, code: int, remark: str, *, address: str, reason: str = "") -> None:
        super().__init__(code, remark, address=address, reason=reason)
        self.message = remark


class _NoLeader(NoRoute, Disconnected):
    """Also a `Disconnected`, because programs written for 0.3 catch that."""


class ClientSession(Session):
    """A session that uses a client's routes.

    A request to a replica group is retried across elections until the client's deadline. An error response is raised as
    the matching exception (`Denied`, `BadRequest`, ...).
    """

    follows_leaders = True

    def __init__(self, instance: Instance) -> None:
        super().__init__(instance.remoting, "")
        self.listed = instance.namesrv.listed
        self._instance = instance
        self._down: set[str] = set()

    async def _at_leader(self, group: str, command: Command, ok: Iterable[int]) -> Command:
        if command.code in LISTS:
            command = replace(command, ext={**command.ext, AT_LEADER: "true"})
        with self._noting_outage(group):
            unknown = group in self._down or not self._instance.targets(group)
            if unknown:
                await self._require_running(lambda broker: broker.brokerName == group)
            try:
                response = await self._instance.call(group, command)
            except Disconnected as error:
                if error._is_unconfirmed or self._instance.routes.group(group).leader:
                    raise
                raise _NoLeader(f"replica group {group} has no leader") from error
        response = await self._through_own_machine(group, command, response)
        if response.code in ok:
            return response
        if response.code == ResponseCode.INVALID_PARAMETER:
            raise InvalidParameter(response.code, response.remark, address=group, reason=reason_of(response))
        raise refusal(response, group)

    async def require_all(self, cluster: str | None = None, *, topic: str = "") -> None:
        await self._require_running(lambda broker: cluster in (None, broker.cluster), topic)

    async def _require_running(self, is_needed: Callable[[BrokerData], bool], topic: str = "") -> None:
        info = await self._after_restarts(is_needed, topic=topic)
        if down := [name for name, broker in info.missing.items() if is_needed(broker)]:
            raise group_is_down(*down)

    async def _after_restarts(
        self, is_needed: Callable[[BrokerData], bool], name: str | None = None, *, topic: str
    ) -> ClusterInfo:
        """Return the replica groups. Like a send, first wait for those that are needed and may be restarting.

        If none runs, all are needed. The client's timeout counts from the start of the outage, so that the calls in a
        long one fail at once.
        """
        timeout_s = self._instance.default_timeout
        deadline = deadline_for(timeout_s)
        while True:
            info = await super().cluster(name, topic=topic)
            self._down = (self._down | info.missing.keys()) - info.brokerAddrTable.keys()
            for group, broker in info.brokerAddrTable.items():
                self._instance.routes.group(group).routed(dict(broker.brokerAddrs))
            down_ms = [each.downMs for each in info.missing.values() if is_needed(each) or not info.brokerAddrTable]
            is_restart = down_ms and all(isinstance(each, int) and each < 1000 * timeout_s for each in down_ms)
            if not is_restart or skips_failures() or anyio.current_time() + POLL_S >= deadline:
                return info
            await anyio.sleep(POLL_S)

    async def request_namesrv(
        self, code: int, ext: Mapping[str, str] | None = None, *, ok: Iterable[int] = (0,)
    ) -> Command:
        command, send = Command(code=code, ext=dict(ext or {})), self._instance.namesrv.request
        response = await (all_pages(send, command) if starts_paging(command) else send(command))
        if response.code not in ok:
            raise refusal(response, "the name server")
        return response

    async def cluster(self, name: str | None = None, *, topic: str = "") -> ClusterInfo:
        return await self._after_restarts(lambda _: False, name, topic=topic)


class AdminBase:
    """Base class of the parts of `Admin`. Requests go through `session`, which defaults to the client's routes."""

    def __init__(self, instance: Instance, session: Session | None = None) -> None:
        self._instance = instance
        self._routed = ClientSession(instance)
        """The session for methods that share routes and queues with the client, regardless of `session`."""
        self.session = session or self._routed

    async def _selected(self, cluster: str | None, broker: str | None, topic: str = "") -> dict[str, str]:
        """Return the leaders to read from. Unlike most changes, a read covers all clusters if none is specified."""
        return await (leaders(self.session, None, broker) if broker else self.session.leaders(cluster, topic=topic))

    async def _running_groups(self) -> list[str]:
        return sorted((await self._routed.cluster()).brokerAddrTable)

    async def _every_group(self, topic: str = "") -> list[str]:
        """Return all replica groups. Raises `NoRoute` if one is down or none is registered."""
        await self._routed.require_all(topic=topic)
        if groups := await self._running_groups():
            return groups
        raise NoRoute("no broker is registered", advice="start a broker, or check the name server address")

    async def _visible(self, found: list[T], what: str) -> list[T]:
        """Return `found`, or raise `Denied` if it may be empty only because the account lacks the `look` right.

        Brokers list only the resources that the account has rights for.
        """
        if not found and self.session.logged_in:
            for reason in filter(None, (await self.session.read_each(self.session.inspect_refusal)).values()):
                with optional(what):
                    raise Denied(f"no {what} is visible: {reason}")
        return found

    async def _groups_of(self, topic: str) -> list[str]:
        """Return the replica groups that host a topic. Raises `NoRoute` if one is down."""
        await self._routed.require_all(topic=topic)
        return [group.name for group in (await self._instance.routes.whole(topic)).groups]

    def _moving_keys(
        self, topic: str, shares: Mapping[str, int], *, force: bool = False
    ) -> AbstractAsyncContextManager[None]:
        return nullcontext() if force or not shares else moving_keys(self._instance, self._routed, topic, shares)

"""Finds the cluster's other replica groups, and sends them requests.

Requests are signed with the account of `innerClientAuthenticationCredentials`, or else of `initAuthenticationUser`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from broker.cluster.account_lock import ClusterAccounts
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.server.access import Access
from trimq.errors import Disconnected
from trimq.wire.body.route import ClusterInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader

__all__ = ["OtherGroups"]

TIMEOUT_S: Final = 5.0


class OtherGroups:
    """The other replica groups, as one replica reaches them."""

    def __init__(
        self,
        config: BrokerConfig,
        access: Access,
        lock: ClusterAccounts,
        registration: Registration,
        invoke: Callable[[str, Command], Awaitable[Command]],
    ) -> None:
        self._config = config
        self._access = access
        self._lock = lock
        self._registration = registration
        self._invoke = invoke
        self.login = config.account_for_other_groups

    async def groups(self) -> dict[str, str] | None:
        """Map the other replica groups to their leader's address or "". Return None if no name server responds."""
        info = await self.cluster()
        return None if info is None else dict.fromkeys(self._lock.neighbour_catalogs(), "") | self.leaders_in(info)

    async def cluster(self) -> ClusterInfo | None:
        """Return what a name server knows, or None if none responds."""
        if not (self._config.namesrv or self._config.address_page):
            return ClusterInfo()
        ext = ClusterInfoHeader(missing=True, removed=True).to_ext()
        response = await self._registration.request(Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=ext))
        if response is None:
            return None
        return ClusterInfo.from_json(response.body) if response.code == ResponseCode.SUCCESS else ClusterInfo()

    def leaders_in(self, info: ClusterInfo) -> dict[str, str]:
        """Like `groups`, for those that a name server lists."""
        return {
            name: broker.brokerAddrs.get(0, "") if name in info.brokerAddrTable else ""
            for name, broker in (info.missing | info.brokerAddrTable).items()
            if broker.cluster == self._config.cluster_name and name != self._config.broker_name
        }

    @property
    def may_log_in(self) -> bool:
        return self.login is not None or not self._access.on

    async def request(self, address: str, request: Command) -> Command:
        """Raises `TrimqError`."""
        if self._config.inner_account is None and self.login is not None:
            self.login.sign(request.ext, request.body)
        with trio.move_on_after(TIMEOUT_S):
            return await self._invoke(address, request)
        raise Disconnected(f"{address} did not respond within {TIMEOUT_S:g} s")

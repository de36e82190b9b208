"""Finds the cluster's other replica groups, and reads their catalogs and changes.

A replica group is read through its leader, with the account of `innerClientAuthenticationCredentials` or
`initAuthenticationUser`, or else from a replica in this process. Times are converted to this replica's clock.
"""

from __future__ import annotations

import logging
import random
from base64 import b64decode
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio
from msgspec import structs

from broker.cluster.catalog.account_lock import ClusterAccounts
from broker.cluster.catalog.feed import Change, ChangePage
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.metadata.state import GroupState
from broker.server.access import Access
from trimq.env import Clock
from trimq.errors import BrokerError, Denied, Disconnected, ProtocolError, TrimqError
from trimq.remoting.catalog import read_catalog
from trimq.wire.body.base import decode_body
from trimq.wire.body.catalog import ACCOUNT, SUBSCRIPTION, CatalogEntry
from trimq.wire.body.route import ClusterInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader
from trimq.wire.reasons import broker_error
from trimq.wire.sealing import unseal

__all__ = ["CatalogSources"]

log = logging.getLogger(__name__)

READ_TIMEOUT_S: Final = 5.0
ROUND_TRIP_MS: Final = 500
"""A slower response says little about its sender's clock, so a request for changes is repeated once."""
_NO_LOGIN: Final = "accounts are enabled, but innerClientAuthenticationCredentials is not set"


@dataclass(slots=True)
class _Skew:
    """Converts another replica group's times. They come out early by at most a round trip, which skips no message."""

    ms: int = 0

    def time(self, time_ms: int) -> int:
        return max(1, time_ms + self.ms) if time_ms else 0

    def entry(self, entry: CatalogEntry) -> CatalogEntry:
        if not self.ms:
            return entry
        value = entry.value
        if entry.kind == SUBSCRIPTION and value is not None:
            value = {**value, "sinceMs": self.time(value.get("sinceMs", 0))}
        return structs.replace(entry, timeMs=self.time(entry.timeMs), value=value)

    def change(self, change: Change) -> Change:
        version = structs.replace(change.version, since_ms=self.time(change.version.since_ms))
        return structs.replace(change, version=version, subscriptions=tuple(map(self.entry, change.subscriptions)))


class CatalogSources:
    """The other replica groups, as one replica reaches them."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        clock: Clock,
        rng: random.Random,
        access: Access,
        lock: ClusterAccounts,
        registration: Registration,
        invoke: Callable[[str, Command], Awaitable[Command]],
    ) -> None:
        self._config = config
        self._state = state
        self._clock = clock
        self._rng = rng
        self._access = access
        self._lock = lock
        self._registration = registration
        self._invoke = invoke
        self.login = config.inner_account or config.first_account

    async def groups(self) -> dict[str, str] | None:
        """Map the other replica groups to their leader's address or "". Return None if no name server responds."""
        info = await self.cluster()
        return None if info is None else self.groups_in(info)

    async def cluster(self) -> ClusterInfo | None:
        """Return what a name server knows, or None if none responds."""
        if not (self._config.namesrv or self._config.address_page):
            return ClusterInfo()
        ext = ClusterInfoHeader(missing=True, removed=True).to_ext()
        response = await self._registration.request(Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=ext))
        if response is None:
            return None
        return ClusterInfo.from_json(response.body) if response.code == ResponseCode.SUCCESS else ClusterInfo()

    def groups_in(self, info: ClusterInfo) -> dict[str, str]:
        config, groups = self._config, dict.fromkeys(self._lock.neighbour_catalogs(), "")
        for name, broker in (info.missing | info.brokerAddrTable).items():
            if broker.cluster == config.cluster_name and name != config.broker_name:
                groups[name] = broker.brokerAddrs.get(0, "") if name in info.brokerAddrTable else ""
        return groups

    @property
    def may_log_in(self) -> bool:
        return self.login is not None or not self._access.on

    async def entries(self, group: str, address: str, topics: Collection[str]) -> list[CatalogEntry] | None:
        """Read a replica group's catalog. Return None if the read should be retried later."""
        neighbours = self._lock.neighbour_catalogs()
        neighbour = neighbours.get(group)
        # A neighbour may lag behind its leader and miss a subscription that was just created.
        if neighbour is not None and not (topics and address and self.may_log_in):
            return await neighbour.catalog.entries(topics)
        if not address or (group in neighbours and not self.may_log_in):
            return None
        reason = _NO_LOGIN
        try:
            if self.may_log_in:
                secret = self.login.secret if self.login is not None and not topics else ""
                skew = _Skew()
                invoke = partial(self._request, address, skew)
                entries = await read_catalog(invoke, topics=topics, secret=secret, challenge=self._challenge())
                # Accept accounts only if they are sealed, which proves that the sender belongs to the cluster.
                return [skew.entry(entry) for entry in entries or () if secret or entry.kind != ACCOUNT]
        except TrimqError as error:
            if not isinstance(error, BrokerError) or error.code != ResponseCode.NO_PERMISSION:
                log.debug("cannot read the catalog", extra={"from": group, "error": str(error)})
                return None
            reason = error.remark
        if group in neighbours:
            return await neighbour.catalog.entries(topics) if neighbour is not None else None
        event = "cannot read another replica group's catalog: run trimq broker sync"
        log.log(logging.DEBUG if topics else logging.WARNING, event, extra={"from": group, "reason": reason})
        return []

    async def changes(self, group: str, address: str, cursor: str, *, only_accounts: bool = False) -> ChangePage | None:
        """Read a page of a replica group's changes. Return None if it has no leader, or runs an earlier release.

        Raises `Denied` if this replica cannot log in there, and another `TrimqError` if the request fails.
        """
        neighbours = self._lock.neighbour_catalogs()
        if (neighbour := neighbours.get(group)) is not None:
            await trio.lowlevel.checkpoint()
            return neighbour.page(cursor, only_accounts=only_accounts)
        if not address or (group in neighbours and not self.may_log_in):
            return None
        if not self.may_log_in:
            raise Denied(_NO_LOGIN)
        challenge, skew = self._challenge(), _Skew()
        ext = {"cursor": cursor, "challenge": challenge}
        if only_accounts:
            ext["onlyAccounts"] = "true"
        response = await self._request(address, skew, Command(code=RequestCode.GET_CATALOG_CHANGES, ext=ext))
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return None
        if response.code == ResponseCode.NO_PERMISSION:
            raise Denied(response.remark)
        if response.code != ResponseCode.SUCCESS:
            raise broker_error(response, address)
        page = decode_body(self._opened(response, challenge), ChangePage)
        return structs.replace(page, changes=list(map(skew.change, page.changes)))

    async def request(self, address: str, request: Command) -> Command:
        """Send any other request to a replica group. Raises `TrimqError`."""
        return await self._request(address, _Skew(), request)

    def _opened(self, response: Command, challenge: str) -> bytes:
        """Return the body of a response. With accounts, only its seal proves that the sender belongs to the cluster."""
        if self.login is not None and "sealed" in response.ext:
            try:
                return unseal(self.login.secret, challenge, b64decode(response.body))
            except ValueError:
                raise ProtocolError("the response is not sealed") from None
        if self._access.on:
            raise Denied("it has no accounts, so it cannot prove that it belongs to the cluster")
        return response.body

    def _challenge(self) -> str:
        return f"{self._config.broker_name} {self._rng.getrandbits(128):x}"

    async def _request(self, address: str, skew: _Skew, request: Command) -> Command:
        """Send a request, signed with the first account if the client has no inner account, and update `skew`."""
        if self._config.inner_account is None and self.login is not None:
            self.login.sign(request.ext, request.body)
        with trio.move_on_after(READ_TIMEOUT_S):
            sent_ms = self._now_ms()
            response = await self._invoke(address, request)
            if request.code == RequestCode.GET_CATALOG_CHANGES and self._now_ms() - sent_ms > ROUND_TRIP_MS:
                sent_ms = self._now_ms()
                response = await self._invoke(address, request)
            remote = response.ext.get("now", "")
            if remote.isdecimal() and not sent_ms <= int(remote) <= self._now_ms():
                skew.ms = sent_ms - int(remote)
            return response
        raise Disconnected(f"{address} did not respond within {READ_TIMEOUT_S:g} s")

    def _now_ms(self) -> int:
        return max(self._clock.wall_ms(), self._state.log_time)

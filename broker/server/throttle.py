"""Enforces the quotas that each broker measures itself: an account's connections, and its bytes per second.

A rate is a token bucket that may go into debt, so a request of any size passes while there is credit, and so do all
sends of one gRPC call. Reads are paid for afterwards, by the bodies of the responses. Acknowledgements, commits and
heartbeats are never refused. Each refusal pauses its connection, and for longer once the account exceeds
`REFUSALS_PER_S`, so that clients that do not back off cannot keep the broker busy.

A server that relays requests for gRPC clients uses one connection for all accounts (`SharedReply`). That connection
counts for none of them, and a refusal pauses only the account's own relayed requests.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from broker.accounts import Account
from broker.log.charging import OverQuota, Payer
from broker.log.requests import Refused
from broker.server.worker_pool import outside_pool
from trimq.grpc.calls import GrpcClient
from trimq.remoting.pacing import Pacing
from trimq.remoting.server import ReplyTo
from trimq.wire.body.quotas import RATES, Quota
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import RelayLiteHeader
from trimq.wire.reasons import Reason

__all__ = ["SharedReply", "Throttle"]

PAUSE_MIN_S: Final = 0.02
PAUSE_MAX_S: Final = 1.0
"""Well below the 3 s after which RocketMQ's clients time out."""
REFUSALS_PER_S: Final = 500
PAUSED_RELAYS_MAX: Final = 64
"""The number of an account's relayed requests that may wait. Each holds one of the 256 that a name server relays."""
WINDOW_S: Final = 10.0
"""The time over which a reported rate is averaged."""
RECENT_S: Final = 300.0
"""For how long a refusal counts as recent. The alert uses the same period."""
_SENDS: Final = frozenset(
    {
        Code.SEND_MESSAGE,
        Code.SEND_MESSAGE_V2,
        Code.SEND_BATCH_MESSAGE,
        Code.SEND_ATOMIC,
        Code.SEND_ONCE,
        Code.PUT_SCHEDULE,
        Code.SEND_REPLY_MESSAGE,
        Code.SEND_REPLY_MESSAGE_V2,
    }
)
_READS: Final = frozenset(
    {
        Code.PULL_MESSAGE,
        Code.LITE_PULL_MESSAGE,
        Code.POP_MESSAGE,
        Code.POP_LITE_MESSAGE,
        Code.NOTIFICATION,
        Code.PEEK_MESSAGE,
        Code.QUERY_MESSAGE,
        Code.VIEW_MESSAGE_BY_ID,
    }
)


class SharedReply:
    """The `ReplyTo` for a request that arrived on another server's connection, which no account may slow down."""

    def __init__(self, connection: ReplyTo) -> None:
        self.peer = connection.peer
        self.local = connection.local
        self._connection = connection

    @property
    def closed(self) -> bool:
        return self._connection.closed

    @property
    def lost(self) -> bool:
        return self._connection.lost

    def send(self, frame: bytes) -> None:
        self._connection.send(frame)


@dataclass(slots=True)
class _Rate:
    """A bucket with credit for up to one second, and the recent use."""

    limit: float = math.inf
    _spent: float = 0.0
    _recent: float = 0.0
    _at: float = field(default_factory=trio.current_time)

    def spend(self, size: int) -> None:
        now = trio.current_time()
        elapsed, self._at = now - self._at, now
        self._recent = self._recent * math.exp(-elapsed / WINDOW_S) + size
        if self.limit == math.inf:
            self._spent = 0.0
        else:
            self._spent = max(0.0, self._spent - elapsed * self.limit) + size

    def wait_s(self) -> float:
        """Return the time until there is credit again."""
        self.spend(0)
        return max(0.0, self._spent / self.limit - 1)

    def per_second(self) -> int:
        self.spend(0)
        return round(self._recent / WINDOW_S)


@dataclass(slots=True)
class _Use:
    rates: dict[str, _Rate] = field(default_factory=lambda: {quota: _Rate() for quota in RATES})
    connections: set[Pacing] = field(default_factory=set)
    refused: Counter[str] = field(default_factory=Counter)
    last_refused: dict[str, tuple[float, int | None]] = field(default_factory=dict)
    """The time of each quota's last refusal, and the limit at that time."""
    refusals: _Rate = field(default_factory=lambda: _Rate(REFUSALS_PER_S))
    relays_resume_at: float = -math.inf
    paused_relays: int = 0

    def refuse(self, quota: str) -> float:
        """Count a refusal, and return for how long to pause its connection."""
        self.refused[quota] += 1
        if (wait_s := self.refusals.wait_s()) >= PAUSE_MAX_S:
            return PAUSE_MAX_S
        self.refusals.spend(1)
        return max(wait_s, PAUSE_MIN_S)


def _is_read(command: Command) -> bool:
    """A relayed lite request may also be an acknowledgement, which is never refused. Raises `ProtocolError`."""
    if command.code == Code.RELAY_LITE_REQUEST:
        return RelayLiteHeader.from_ext(command.ext).relay_code in _READS
    return command.code in _READS


def _send_wait_s(rate: _Rate, command: Command, reply: ReplyTo) -> float:
    """Return the time until there is credit for a send. The first send of a gRPC call decides for all of them."""
    exchange = reply.exchange_of(command.opaque) if isinstance(reply, GrpcClient) else None
    if exchange is None:
        return rate.wait_s()
    if exchange.rate_wait_s is None:
        exchange.rate_wait_s = rate.wait_s()
    return exchange.rate_wait_s


class Throttle:
    """The use of one replica by the accounts that have quotas. Call `accounts_changed` after `accounts` changes."""

    def __init__(self, accounts: Mapping[str, Account]) -> None:
        self._accounts = accounts
        self._uses: dict[str, _Use] = {}
        self.meters: Mapping[Quota, Callable[[str], int | None]] = {}
        """For the quotas that the leader measures elsewhere, the function that returns an account's use."""

    def accounts_changed(self) -> None:
        for name in list(self._uses):
            account = self._accounts.get(name)
            if account is None or not account.has_quotas:
                for pacing in self._uses.pop(name).connections:
                    pacing.meter = None

    def admit(self, account: Account, command: Command, size: int, reply: ReplyTo) -> None:
        """Count a request of `size` bytes. Raises `Refused`. A forwarded request was counted where it arrived."""
        pacing: Pacing | None = getattr(reply, "pacing", None)
        if pacing is None:
            return
        use = self._use(account.name)
        for quota, rate in use.rates.items():
            rate.limit = account.limit(quota) or math.inf
        if pacing not in use.connections:
            self._connect(account, use, pacing, reply)
        if _is_read(command):
            rate = use.rates[Quota.READ_RATE]
            pacing.meter = rate.spend
            if wait_s := rate.wait_s():
                raise self._over_rate(account, Quota.READ_RATE, ResponseCode.FLOW_CONTROL, reply, wait_s)
        elif command.code in _SENDS:
            rate = use.rates[Quota.SEND_RATE]
            if wait_s := _send_wait_s(rate, command, reply):
                raise self._over_rate(account, Quota.SEND_RATE, ResponseCode.SYSTEM_BUSY, reply, wait_s)
            rate.spend(size)

    async def relays_resumed(self, name: str) -> None:
        """Wait while a refusal pauses an account's relayed requests. Raises `Refused` if too many are waiting."""
        use = self._use(name)
        if trio.current_time() >= use.relays_resume_at:
            return
        if use.paused_relays >= PAUSED_RELAYS_MAX:
            remark = f"account {name} is over a quota, and {PAUSED_RELAYS_MAX} of its calls are waiting: try again"
            raise Refused(ResponseCode.SYSTEM_BUSY, remark, Reason.OVER_QUOTA.ext)
        use.paused_relays += 1
        try:
            with outside_pool():
                await trio.sleep_until(use.relays_resume_at)
        finally:
            use.paused_relays -= 1

    def _use(self, name: str) -> _Use:
        if name not in self._uses:
            self._uses[name] = _Use()
        return self._uses[name]

    def _connect(self, account: Account, use: _Use, pacing: Pacing, reply: ReplyTo) -> None:
        if pacing.is_closed:
            return
        if len(use.connections) >= (account.limit(Quota.CONNECTIONS) or math.inf):
            self._refused(reply, account.name, Quota.CONNECTIONS)
            if pacing.meter is None:
                pacing.dismiss()
            raise OverQuota(account, Quota.CONNECTIONS)
        use.connections.add(pacing)
        pacing.on_close.append(partial(use.connections.discard, pacing))
        pacing.meter = use.rates[Quota.READ_RATE].spend
        pacing.keep()

    def _over_rate(self, account: Account, quota: Quota, code: int, reply: ReplyTo, wait_s: float) -> Refused:
        """Count a refusal for a rate, and return it."""
        self._refused(reply, account.name, quota)
        remark = (
            f"account {account.name} is over its quota {quota} of {account.limit(quota)} bytes per second: "
            f"try again in {math.ceil(wait_s * 1000)} ms"
        )
        return Refused(code, remark, Reason.OVER_QUOTA.ext)

    def _refused(self, reply: ReplyTo, name: str, quota: str) -> None:
        use, now = self._use(name), trio.current_time()
        pause_s = use.refuse(quota)
        use.last_refused[quota] = now, self._limit(name, quota)
        if isinstance(reply, SharedReply):
            use.relays_resume_at = max(use.relays_resume_at, now + pause_s)
        elif (pacing := getattr(reply, "pacing", None)) is not None:
            pacing.pause(pause_s)

    def payer(self, account: Callable[[], Account | None], reply: ReplyTo) -> Payer:
        """Return the block in which to serve a request, so that its account pays for what it creates."""
        return Payer(account, partial(self._refused, reply), self._scanned)

    def _scanned(self, account: Account | None, size: int) -> bool:
        if account is None or not account.has_quotas:
            return False
        rate = self._rate(account, Quota.READ_RATE)
        rate.spend(size)
        return rate.wait_s() > 0

    def _rate(self, account: Account, quota: Quota) -> _Rate:
        rate = self._use(account.name).rates[quota]
        rate.limit = account.limit(quota) or math.inf
        return rate

    def used(self, name: str, quota: Quota) -> int:
        """Return an account's connections, or one of its recent rates."""
        use = self._uses.get(name)
        if use is None:
            return 0
        return len(use.connections) if quota is Quota.CONNECTIONS else use.rates[quota].per_second()

    def refusals(self, name: str, quota: Quota) -> int:
        return self._uses[name].refused[quota] if name in self._uses else 0

    def recently_refused(self) -> list[tuple[str, str, int]]:
        """Return the account, quota and limit of each quota that has recently refused a request and is unchanged."""
        return sorted(
            (name, quota, limit)
            for name, use in self._uses.items()
            for quota, (at, limit) in use.last_refused.items()
            if limit is not None and limit == self._limit(name, quota) and trio.current_time() - at < RECENT_S
        )

    def _limit(self, name: str, quota: str) -> int | None:
        return self._accounts[name].limit(Quota(quota)) if name in self._accounts else None

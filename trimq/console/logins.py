"""Authentication. The brokers verify the secret, and the console keeps one client per logged-in account."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from trimq.admin.api import Admin
from trimq.admin.session import in_parallel
from trimq.client.client import connect
from trimq.console.dashboard import Dashboard
from trimq.console.drills import Drills
from trimq.errors import Denied, TrimqError

__all__ = ["Logins"]

STRAGGLER_S: Final = 1.0
"""Time to wait for more replicas after the latest response. A frozen replica delays a login by this much."""
ACCOUNTS_MAX: Final = 64
TOKENS_MAX: Final = 1024
"""Maximum number of login tokens. Beyond it, the oldest expires."""


class Logins:
    """The login tokens and the client of each account. Call `start` first. Clients run in `nursery`."""

    anonymous: Dashboard
    """The dashboard for a cluster without accounts."""

    def __init__(self, namesrv: str, nursery: trio.Nursery) -> None:
        self.tokens: dict[str, Dashboard] = {}
        self._namesrv = namesrv
        self._nursery = nursery
        self._drills = Drills(nursery)
        self._accounts: dict[tuple[str, str], Dashboard] = {}
        self._lock = trio.Lock()

    async def start(self) -> None:
        self.anonymous = await self._nursery.start(self._open, "", "", trio.CancelScope())

    async def _open(
        self, user: str, secret: str, scope: trio.CancelScope, *, task_status: trio.TaskStatus[Dashboard]
    ) -> None:
        with scope:
            async with (
                connect(self._namesrv, user=user, secret=secret, default_timeout=5.0) as client,
                trio.open_nursery() as nursery,
            ):
                task_status.started(Dashboard(client, self._drills, nursery))

    async def guards(self) -> list[str]:
        """Return the addresses of the replicas that require a login. Only these can verify a secret."""
        admin = self.anonymous.admin
        try:
            accepted = await _probe(admin, [each.address for each in await admin.replicas()])
        except TrimqError:
            return []  # an unreachable cluster exposes nothing anyway
        return [address for address, accepts in accepted.items() if not accepts]

    async def log_in(self, user: str, secret: str) -> str:
        """Verify the credentials and return a new token. Raise `TrimqError` on failure."""
        async with self._lock:  # serialized, to slow down guessing
            if not (guards := await self.guards()):
                raise Denied("the cluster has no accounts, or does not respond", advice="")
            dashboard = self._accounts.get((user, secret))
            if dashboard is None:
                if not user or not secret:
                    raise Denied("both a user and a secret are required")
                if len(self._accounts) >= ACCOUNTS_MAX:
                    raise Denied(f"the limit of {ACCOUNTS_MAX} logged-in accounts is reached: restart the console")
                scope = trio.CancelScope()
                dashboard = await self._nursery.start(self._open, user, secret, scope)
                try:
                    await _verify(dashboard.admin, guards)
                except BaseException:
                    scope.cancel()
                    raise
                self._accounts[user, secret] = dashboard
            else:
                await _verify(dashboard.admin, guards)
            if len(self.tokens) >= TOKENS_MAX:
                del self.tokens[next(iter(self.tokens))]
            token = f"{random.SystemRandom().getrandbits(128):032x}"
            self.tokens[token] = dashboard
            return token


async def _probe(admin: Admin, addresses: Sequence[str]) -> dict[str, bool]:
    """Return whether each responding replica accepts this client. Needs no leader, so logins work during outages."""
    accepted: dict[str, bool] = {}
    scope = trio.CancelScope()

    async def one(address: str) -> None:
        with suppress(TrimqError):
            accepted[address] = await admin.session.accepts_login(address)
            scope.deadline = trio.current_time() + STRAGGLER_S

    with scope:
        await in_parallel(addresses, one)
    return accepted


async def _verify(admin: Admin, guards: Sequence[str]) -> None:
    """Raise `Denied`, after a one-second delay, unless a replica in `guards` accepts this client."""
    if not any((await _probe(admin, guards)).values()):
        await trio.sleep(1)
        raise Denied("wrong user or secret", advice="")

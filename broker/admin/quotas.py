"""The requests that set and show an account's quotas, and their metrics."""

from __future__ import annotations

from dataclasses import replace

from broker.accounts import Account
from broker.admin.accounts import AccountAdmin
from broker.auth.rights import LOGIN
from broker.hooks import Component
from broker.metadata.state import GroupState
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.server.throttle import Throttle
from broker.slices import Sliced
from trimq.prometheus import Family
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.body.quotas import LEVEL_8_QUOTAS, RATES, Quota, QuotaRow, check_quotas
from trimq.wire.codes import RequestCode, ResponseCode

__all__ = ["QuotaAdmin", "quota_metrics"]


class QuotaAdmin(Component):
    """Administers the quotas in one replica group."""

    def __init__(self, state: GroupState, accounts: AccountAdmin, throttle: Throttle) -> None:
        self._state = state
        self._accounts = accounts
        self._throttle = throttle

    @route(RequestCode.SET_QUOTAS, destructive=True)
    async def put(self, request: Request) -> bytes:
        """Change the quotas that the body names. Null removes one. Whatever exceeds a lower quota stays."""
        changes = decode_body(request.command.body, dict[str, int | None])
        try:
            check_quotas(changes)
        except ValueError as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
        account = self._accounts.existing(request.ext.get("username", ""))
        limits = {**dict(account.quotas), **changes}
        quotas = tuple((name, limit) for name, limit in sorted(limits.items()) if limit is not None)
        what = ", ".join(f"{name} {'off' if limit is None else limit}" for name, limit in changes.items())
        await self._accounts.put(replace(account, quotas=quotas), request, f"changed {account.name}: quota {what}")
        return request.success()

    @route(RequestCode.GET_QUOTAS, right=LOGIN, destructive=True)
    async def get(self, request: Request) -> bytes:
        """List an account's use of its quotas. Programs for release 0.4 expect later ones only if they are set."""
        account = self._accounts.existing(self._accounts.own_or_admin(request, request.ext.get("username", "")))
        listed = [quota for quota in Quota if quota not in LEVEL_8_QUOTAS or account.limit(quota) is not None]
        return request.success(body=encode_body([_row(self._state, self._throttle, account, each) for each in listed]))


async def quota_metrics(state: GroupState, throttle: Throttle) -> list[Family]:
    """Return the series of the quotas that are set."""
    rows: list[tuple[dict[str, str], QuotaRow]] = []
    async for account in Sliced(account for account in state.accounts.by_name.values() if account.has_quotas):
        for quota, _ in account.quotas:
            rows.append(({"account": account.name, "quota": quota}, _row(state, throttle, account, Quota(quota))))
    limits = [(labels, row.limit or 0) for labels, row in rows]
    used = [(labels, row.used) for labels, row in rows if row.used is not None]
    refused = [(labels, row.refused) for labels, row in rows]
    return [
        Family("trimq_quota_limit", "gauge", "An account's quota: a number, bytes, or bytes per second.", limits),
        Family("trimq_quota_used", "gauge", "An account's use of a quota.", used),
        Family("trimq_quota_refused_total", "counter", "Requests that were refused for a quota.", refused),
    ]


def _row(state: GroupState, throttle: Throttle, account: Account, quota: Quota) -> QuotaRow:
    used = None
    if quota in throttle.meters:
        used = throttle.meters[quota](account.name)
    elif quota not in (*RATES, Quota.CONNECTIONS):
        used = state.progress.total((account.name, quota))
    elif account.has_quotas:
        used = throttle.used(account.name, quota)
    refused = throttle.refusals(account.name, quota)
    return QuotaRow(account=account.name, quota=quota, limit=account.limit(quota), used=used, refused=refused)

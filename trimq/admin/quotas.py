"""Quotas, which keep one account from using up a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from trimq.admin.base import AdminBase
from trimq.admin.session import Outcome
from trimq.errors import BadRequest
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.body.catalog import scope
from trimq.wire.body.quotas import QuotaRow, check_quotas
from trimq.wire.codes import RequestCode

__all__ = ["QuotaAdmin", "QuotaUse"]


@dataclass(frozen=True, slots=True)
class QuotaUse:
    """An account's use of one quota, at the leader of one replica group."""

    broker: str
    quota: str
    limit: int | None
    used: int | None
    """None if it is not measured: the connections and rates of an account without quotas."""
    refused: int
    """The number of requests that the leader has refused for this quota since it started."""


class QuotaAdmin(AdminBase):
    """The quota methods of `Admin`."""

    async def set_quotas(self, name: str, limits: Mapping[str, int | None]) -> list[Outcome]:
        """Change some of an account's quotas. None removes one.

        `topics`, `queues`, `groups`, `subscriptions`, `lite_subscriptions` and `schedules` limit what the account
        creates in each replica group, `kept_bytes` the unfinished messages that its topics keep until done there, and
        `idempotency_keys` its remembered keys. `connections`, `send_rate` and `read_rate`, in bytes per second, apply
        on each broker.
        """
        try:
            check_quotas(limits)
        except ValueError as error:
            raise BadRequest(str(error), advice="") from None
        ext, body = {"username": name, **scope(None)}, encode_body(dict(limits))

        async def put(target: str) -> None:
            await self.session.request(target, RequestCode.SET_QUOTAS, ext, body)

        return await self.session.apply(put, await self._selected(None, None))

    async def quotas(self, name: str) -> list[QuotaUse]:
        """Return an account's quotas and their use, in every replica group. An account may read its own."""
        ext = {"username": name}
        found = await self.session.read_each(lambda target: self.session.request(target, RequestCode.GET_QUOTAS, ext))
        return [
            QuotaUse(group, row.quota, row.limit, row.used, row.refused)
            for group, response in found.items()
            for row in decode_body(response.body, list[QuotaRow])
        ]

"""The requests that read a replica group's catalog and merge entries into it.

No response contains a secret in plain text. An account that may inspect the cluster gets a single digest of all
accounts' rights, and an admin gets a digest of each account. An admin who sends a `challenge` gets the accounts
themselves, sealed with the secret that signed the request, and this is recorded in the audit trail.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Sequence
from hashlib import sha256

import msgspec

from broker.accounts import Account
from broker.auth.rights import INSPECT
from broker.cluster.catalog_entries import Catalog, position
from broker.config import BrokerConfig
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.accounts import Audited
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request, require_local
from broker.server.routes import route
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.body.catalog import ACCOUNT, CatalogEntry, CatalogPage
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.sealing import seal
from trimq.wire.signature import is_signed

__all__ = ["CatalogRequests"]

PAGE_BYTES = 2 << 20
PAGE_ENTRIES = 4_096


class CatalogRequests(Component):
    """Serves the catalog requests. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        catalog: Catalog,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._access = access
        self._catalog = catalog

    @route(RequestCode.GET_CATALOG, right=INSPECT)
    async def get(self, request: Request) -> bytes:
        """Return one page of the catalog, in key order."""
        body, after = request.command.body, request.ext.get("after", "")
        topics = decode_body(body, set[str]) if body else set()
        await self._replicator.barrier()
        entries = await self._catalog.entries(topics, after, PAGE_ENTRIES + 1)
        accounts = await self._shown(request, [each for each in entries if each.kind == ACCOUNT])
        page: list[CatalogEntry] = []
        size = 0
        for entry in sorted([*accounts, *(each for each in entries if each.kind != ACCOUNT)], key=position):
            if size >= PAGE_BYTES or len(page) == PAGE_ENTRIES:
                return request.success(self._now(), body=CatalogPage(entries=page, next=position(page[-1])).to_json())
            if position(entry) > after:
                page.append(entry)
                size += len(entry.to_json())
        return request.success(self._now(), body=CatalogPage(entries=page).to_json())

    def _now(self) -> dict[str, str]:
        """Return the header with which a reader converts times to its own clock."""
        return {"now": str(self._admission.log_time())}

    async def _audit_reading(self, request: Request, who: Account, count: int) -> None:
        what = f"read {count} accounts with their secrets"
        await self._admission.apply([Audited(who.name, request.reply.peer, what)])

    async def _shown(self, request: Request, entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
        """Return the account entries in the form that the requester is authorized to see."""
        who, known = self._access.account_of(request.command), self._state.accounts.by_name
        challenge = request.ext.get("challenge")
        deletions = [each for each in entries if each.value is None]
        live = [each for each in entries if each.value is not None and each.name in known]
        if who is None or not live:
            return deletions if who is not None and who.admin else []
        if not who.admin:
            if challenge:
                raise Refused(ResponseCode.NO_PERMISSION, f"{who.name} may not read accounts: use an admin account")
            digest = _digest([known[name] for name in sorted(known)], secrets=False)
            return [CatalogEntry.of(ACCOUNT, "", {"digest": digest})]
        if not challenge:
            values = [{"digest": _digest([known[each.name]], secrets=True)} for each in live]
        else:
            whole = {each.name: {**(each.value or {}), "version": each.version} for each in live}
            values = [{"sealed": _sealed(request, who, f"{challenge} {each.name}", whole[each.name])} for each in live]
            if remaining := sum(position(each) > request.ext.get("after", "") for each in live):
                await self._audit_reading(request, who, remaining)
        # A version names the account's rules, and has digests of its secrets.
        shown = [msgspec.structs.replace(each, value=v, version=None) for each, v in zip(live, values, strict=True)]
        return deletions + shown

    @route(RequestCode.MERGE_CATALOG)
    async def merge(self, request: Request) -> bytes:
        """Merge entries into the catalog, and list those that were added, without their values."""
        entries = CatalogPage.from_json(request.command.body).entries
        access = self._access
        if access.trusts_by_address and (access.locked or any(each.kind == ACCOUNT for each in entries)):
            require_local(request, "adding accounts", self._config.admin_allow)
        who = access.account_of(request.command)
        by = who.name if who else "", request.reply.peer
        added = await self._catalog.merge(entries, by=by, restore=request.ext.get("restore") == "true")
        listed = [msgspec.structs.replace(each, value={}, version=None) for each in added]
        return request.success(body=CatalogPage(entries=listed).to_json())


def _sealed(request: Request, who: Account, context: str, value: object) -> str:
    for secret in who.secrets:
        if is_signed(secret.text, request.ext, request.command.body):
            return b64encode(seal(secret.text, context, encode_body(value))).decode()
    raise Refused(ResponseCode.NO_PERMISSION, f"the secret of {who.name} has changed")


def _digest(accounts: Sequence[Account], *, secrets: bool) -> str:
    """Return a digest that is equal for accounts that authorize the same requests, regardless of creation time or
    order.
    """
    facts = [
        (
            each.name,
            each.admin,
            each.disabled,
            sorted((p.resource, sorted(p.actions), sorted(p.addresses), p.allow, p.fallback) for p in each.policies),
            sorted(secret.text for secret in each.secrets) if secrets else (),
            *each.quotas,
        )
        for each in accounts
    ]
    return sha256(encode_body(facts)).hexdigest()[:16]

"""Paged requests that read a replica group's catalog and merge entries into it. Used by brokers and tools."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.body.catalog import ACCOUNT, CatalogEntry, CatalogPage
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import broker_error
from trimq.wire.sealing import unseal

__all__ = ["Invoke", "merge_catalog", "read_catalog"]

Invoke = Callable[[Command], Awaitable[Command]]
"""Sends a request to one replica group and returns its response, whatever the code."""

MERGE_ENTRIES = 500


async def read_catalog(
    invoke: Invoke, *, topics: Collection[str] = (), secret: str = "", challenge: str = ""
) -> list[CatalogEntry] | None:
    """Return all catalog entries, or None if the broker has no catalog.

    If `topics` is given, return only the subscriptions to those topics, with their consumer groups. If `secret` is that
    of the admin who signs the requests, accounts are returned with their secrets. `challenge` must then differ from
    that of every earlier call with the same secret.

    Raises `BrokerError`, `ProtocolError`, and whatever `invoke` raises.
    """
    entries: list[CatalogEntry] = []
    ext = {"challenge": challenge} if secret else {}
    body = encode_body(sorted(topics)) if topics else b""
    while True:
        page = await _request(invoke, Command(code=RequestCode.GET_CATALOG, ext=dict(ext), body=body))
        if page is None:
            return None
        entries += [_unsealed(each, secret, challenge) for each in page.entries] if secret else page.entries
        if not page.next:
            return entries
        ext["after"] = page.next


def _unsealed(entry: CatalogEntry, secret: str, challenge: str) -> CatalogEntry:
    if entry.kind != ACCOUNT or entry.value is None:
        return entry
    try:
        sealed = b64decode(entry.value["sealed"])
    except (KeyError, TypeError, ValueError):
        raise ProtocolError(f"{entry} is not sealed") from None
    value = decode_body(unseal(secret, f"{challenge} {entry.name}", sealed), dict[str, Any])
    version = value.pop("version", None)
    return msgspec.structs.replace(entry, value=value, version=version)


async def merge_catalog(
    invoke: Invoke, entries: Sequence[CatalogEntry], *, restore: bool = False
) -> list[CatalogEntry] | None:
    """Add the entries that the replica group lacks and return them, or None if the broker has no catalog.

    With `restore`, also add subscriptions whose topic or consumer group was deleted there and has since been recreated.
    """
    accounts = [entry for entry in entries if entry.kind == ACCOUNT]
    others = [entry for entry in entries if entry.kind != ACCOUNT]
    pages = [others[at : at + MERGE_ENTRIES] for at in range(0, len(others), MERGE_ENTRIES)]
    # Accounts go in one page, because one of them must be an admin, and first, because a locked replica group needs
    # them.
    added: list[CatalogEntry] = []
    for page in [accounts, *pages] if accounts else pages:
        ext = {"restore": "true"} if restore else {}
        request = Command(code=RequestCode.MERGE_CATALOG, ext=ext, body=CatalogPage(entries=page).to_json())
        response = await _request(invoke, request)
        if response is None:
            return None
        added += response.entries
    return added


async def _request(invoke: Invoke, request: Command) -> CatalogPage | None:
    response = await invoke(request)
    if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        return None
    if response.code != ResponseCode.SUCCESS:
        raise broker_error(response)
    return CatalogPage.from_json(response.body)

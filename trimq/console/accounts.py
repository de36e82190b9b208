"""The page and actions for accounts. The brokers perform the authorization."""

from __future__ import annotations

from bisect import insort
from collections.abc import Awaitable
from dataclasses import asdict

from trimq.admin.accounts import new_secret, rights_of
from trimq.admin.api import Admin
from trimq.admin.session import ChangeFailed, if_supported, note_gap, optional
from trimq.console.arguments import Arguments, Row, needed
from trimq.errors import BrokerError, Denied

__all__ = ["AccountPages"]

AUDIT_MAX = 500
TOGETHER_MS = 2_000
"""Identical changes in several replica groups within this time are merged into one row of the audit log."""


class AccountPages:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def accounts(self, arguments: Arguments) -> Row:
        """Return all accounts and the audit log, and the quotas of the account `name`.

        If the brokers refuse, the key `unable` has the reason.
        """
        try:
            accounts = await self._admin.accounts()
        except (Denied, BrokerError) as error:
            note_gap("accounts", error)
            return {"unable": error.message, "denied": isinstance(error, Denied)}
        rows = [
            {
                "name": each.name,
                "admin": each.admin,
                "enabled": each.enabled,
                "secrets": [secret.since_ms for secret in each.secrets],
                "rights": [(it.resource, it.actions, it.allow, it.sources, it.default) for it in each.rules],
                "lacking": each.missing,
            }
            for each in accounts
        ]
        quotas: list[Row] = []
        if any(account.name == arguments.get("name") and not account.admin for account in accounts):
            with optional("the quotas"):
                quotas = [asdict(use) for use in await if_supported(self._admin.quotas(arguments["name"])) or ()]
        return {"rows": rows, "quotas": quotas, "audit": await self._audit()}

    async def _audit(self) -> list[Row]:
        rows: list[Row] = []
        with optional("the audit log"):
            for entry in await self._admin.audit():
                row = {"account": entry.account, "address": entry.address.rpartition(":")[0], "what": entry.what}
                recent = [
                    it for it in rows if it["at"] < entry.at_ms + TOGETHER_MS and entry.broker not in it["groups"]
                ]
                if same := next((each for each in recent if row.items() <= each.items()), None):
                    insort(same["groups"], entry.broker)
                elif len(rows) < AUDIT_MAX:
                    rows.append({**row, "at": entry.at_ms, "groups": [entry.broker]})
        return rows

    async def add_account(self, arguments: Arguments) -> Row:
        name, secret, admin = needed(arguments, "name"), new_secret(), bool(arguments.get("admin"))
        if arguments.get("read") and not arguments.get("use"):
            arguments = {**arguments, "use": f"{name} {name}-*"}
        change = self._admin.create_account(name, rights=_rights(arguments), admin=admin, secret=secret, log_in=False)
        return await _with_secret(secret, change)

    async def grant(self, arguments: Arguments) -> None:
        await self._admin.grant(needed(arguments, "name"), _rights(arguments))

    async def revoke(self, arguments: Arguments) -> None:
        """Delete an account's rule for one resource."""
        name, resource = needed(arguments, "name"), needed(arguments, "resource")
        await self._admin.delete_rule(name, resource, default=arguments.get("policy") == "Default")

    async def enable_account(self, arguments: Arguments) -> None:
        await self._admin.enable_account(needed(arguments, "name"), arguments.get("on") == "yes")

    async def rotate(self, arguments: Arguments) -> Row:
        secret = new_secret()
        return await _with_secret(secret, self._admin.rotate_secret(needed(arguments, "name"), secret))

    async def finish_rotation(self, arguments: Arguments) -> None:
        await self._admin.finish_rotation(needed(arguments, "name"), force=bool(arguments.get("force")))

    async def remove_account(self, arguments: Arguments) -> None:
        await self._admin.delete_account(needed(arguments, "name"))


async def _with_secret(secret: str, change: Awaitable[object]) -> Row:
    """Apply `change` and return the secret, even after a partial failure: some replica groups already require it."""
    try:
        await change
    except ChangeFailed as failure:
        if all(each.error for each in failure.outcomes):
            raise
        return {"secret": secret, "failed": [str(failure)]}
    return {"secret": secret, "failed": []}


def _rights(arguments: Arguments) -> list[tuple[str, str]]:
    """Build rights from the space-separated names in `send`, `read`, `use` and `configure`, and the flag `look`."""
    words = ("send", "read", "use", "configure")
    send, read, use, configure = (arguments.get(word, "").replace(",", " ").split() for word in words)
    return rights_of(send, read, use, bool(arguments.get("look")), configure)

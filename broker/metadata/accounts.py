"""The accounts of a replica group and their audit trail, derived from ops 37 to 39.

They are stored in the log, so all replicas apply the changes in the same order, and a new leader has every change that
its predecessor had. Each change is written in one entry with its line of the audit trail (`Audited`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

from broker.accounts import Account, Policy, Secret
from broker.metadata.op_fields import (
    Encodable,
    Raw,
    boolean,
    integer,
    text,
)

__all__ = ["TRAIL_MAX", "AccountDel", "AccountPut", "Accounts", "Audited", "Done"]

TRAIL_MAX: Final = 10_000
"""The number of audit lines to keep. Older ones are dropped."""


@dataclass(frozen=True, slots=True)
class AccountPut:
    """Create an account, or replace it entirely. Quotas need level 7."""

    code: ClassVar[int] = 37
    account: Account

    def fields(self) -> list[Raw]:
        account = self.account
        return [
            account.name,
            [[secret.text, secret.since_ms] for secret in account.secrets],
            account.admin,
            account.disabled,
            [
                [each.resource, list(each.actions), list(each.addresses), each.allow, each.fallback]
                for each in account.policies
            ],
            *map(list, account.quotas),
        ]

    @classmethod
    def read(cls, raw: Iterable[Raw]) -> AccountPut:
        name, secrets, admin, disabled, policies, *quotas = raw
        account = Account(
            text(name),
            tuple(Secret(text(secret), integer(since)) for secret, since in secrets),
            boolean(admin),
            boolean(disabled),
            tuple(
                Policy(text(resource), _texts(actions), _texts(addresses), boolean(allow), boolean(fallback))
                for resource, actions, addresses, allow, fallback in policies
            ),
            tuple((text(quota), integer(limit)) for quota, limit in quotas),
        )
        return cls(account)


class AccountDel(Encodable, frozen=True):
    """Delete an account with its policies."""

    code: ClassVar[int] = 38
    name: str


class Audited(Encodable, frozen=True):
    """Record an administrative action, at the time of its entry."""

    code: ClassVar[int] = 39
    account: str
    """Empty if no accounts existed at the time."""
    address: str
    what: str
    """A description of the action, without secrets."""


def _texts(raw: Iterable[Raw]) -> tuple[str, ...]:
    return tuple(text(each) for each in raw)


class Done(NamedTuple):
    """A line of the audit trail."""

    at_ms: int
    account: str
    address: str
    what: str


class Accounts:
    """Accounts by name, and the audit trail."""

    __slots__ = ("by_name", "trail")

    def __init__(self, by_name: MutableMapping[str, Account] | None = None) -> None:
        self.by_name: MutableMapping[str, Account] = {} if by_name is None else by_name
        self.trail: deque[Done] = deque(maxlen=TRAIL_MAX)

    def apply(self, op: AccountPut | AccountDel | Audited, log_time: int) -> None:
        match op:
            case AccountPut(account=account):
                self.by_name[account.name] = account
            case AccountDel(name=name):
                self.by_name.pop(name, None)
            case Audited(account=who, address=address, what=what):
                self.trail.append(Done(log_time, who, address, what))

    def flat(self) -> dict[str, Any]:
        return {"accounts": list(self.by_name.values()), "trail": list(self.trail)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "accounts": [AccountPut(each).fields() for each in flat["accounts"]],
            "trail": [list(each) for each in flat["trail"]],
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self.by_name.clear()
        self.trail.clear()
        for each in data["accounts"]:
            self.apply(AccountPut.read(each), 0)
        self.trail.extend(Done(*each) for each in data["trail"])

"""Accounts: who may log in, and what each of them may do. A function of its arguments; the table of accounts is in
`broker.metadata.accounts`, and what each request needs in `broker.auth.rights`.

The model is that of RocketMQ's ACL 2.0, so that its tools show what is there: an account has *policies*, each with a
resource, actions, addresses and a decision. Of the policies that match, the one with the most exact resource counts,
and between equals the one that denies. Policies marked `fallback` (`Default` in RocketMQ) count when no other matches.
Without any match the answer is no. An admin may do everything. Only admins change the cluster or its accounts.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

__all__ = [
    "ALL",
    "CLUSTER",
    "CREATE",
    "DELETE",
    "GET",
    "GROUP",
    "MANAGE",
    "NAMESPACE",
    "PUB",
    "SEE",
    "SUB",
    "TOPIC",
    "UPDATE",
    "Account",
    "Login",
    "Policy",
    "Secret",
    "merged",
]

TOPIC: Final = "Topic"
GROUP: Final = "Group"
CLUSTER: Final = "Cluster"
NAMESPACE: Final = "Namespace"
"""As a resource: the topics and consumer groups named `NAMESPACE%...`."""

ALL: Final = "All"
PUB: Final = "Pub"
SUB: Final = "Sub"
GET: Final = "Get"
LIST: Final = "List"
CREATE: Final = "Create"
UPDATE: Final = "Update"
DELETE: Final = "Delete"
MANAGE: Final = (CREATE, UPDATE, DELETE)
"""A policy has to name these to allow them. Stored policies with `All` were written when only admins had them."""
ACTIONS: Final = (ALL, PUB, SUB, GET, LIST, *MANAGE)
SEE: Final = (PUB, SUB, GET, LIST)
"""Who may do one of these may see that there is such a topic or group, and how far it is."""

_RESOURCE: Final = re.compile(r"\*|(Topic|Group|Cluster|Namespace):([%|\w.-]*\*?)", re.ASCII)


@dataclass(frozen=True, slots=True)
class Secret:
    """What an account signs with. Signatures are made from the secret itself, so a digest of it would not do."""

    text: str = field(repr=False)
    since_ms: int = 0


@dataclass(frozen=True, slots=True)
class Login:
    """The account and secret that signed a request. It is valid for as long as the account has that secret."""

    name: str
    secret: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Policy:
    """`actions` on `resource` from `addresses` are allowed, or denied."""

    resource: str
    """`*`, or `Topic:`, `Group:`, `Namespace:` or `Cluster:` with a name, `prefix*` or `*`."""
    actions: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    """Addresses and networks; none: from anywhere."""
    allow: bool = True
    fallback: bool = False

    def __str__(self) -> str:
        where = f" from {', '.join(self.addresses)}" if self.addresses else ""
        return f"{'may' if self.allow else 'may not'} {'|'.join(self.actions)} {self.resource}{where}"

    def check(self) -> Policy:
        """Return self. Raises `ValueError` naming what is wrong."""
        found = _RESOURCE.fullmatch(self.resource)
        if found is None or (found[1] and not found[2]):
            raise ValueError(
                f"{self.resource[:200]!r} is no resource: use Topic:, Group:, Namespace: or Cluster: with a name or"
                " PREFIX*"
            )
        if found[1] == NAMESPACE and "%" in found[2]:
            raise ValueError(f"{self.resource[:200]!r} is no resource: a namespace cannot contain %")
        for action in self.actions:
            if action in MANAGE and found[1] == CLUSTER and self.allow:
                raise ValueError(f"{action} on a cluster needs an admin (mqadmin updateUser -t Super)")
            if action not in ACTIONS:
                raise ValueError(f"{action[:40]!r} is no action: {', '.join(ACTIONS)} are")
        if not self.actions:
            raise ValueError(f"the policy for {self.resource} names no action")
        for address in self.addresses:
            ipaddress.ip_network(address, strict=False)  # a ValueError that says what is wrong
        return self

    def exactness(self, kind: str, name: str) -> int:
        """How exactly the resource means this one; -1: not at all."""
        if self.resource == "*":
            return 0
        mine, _, pattern = self.resource.partition(":")
        if mine == NAMESPACE and kind in (TOPIC, GROUP):
            namespace, separator, _ = name.partition("%")
            if not (namespace and separator):
                return -1
            pattern = pattern if pattern.endswith("*") else f"{pattern}%*"
        elif mine != kind:
            return -1
        if pattern.endswith("*"):
            return len(pattern) if name.startswith(pattern[:-1]) else -1
        return 1_000 if name == pattern else -1

    def covers(self, action: str, address: str) -> bool:
        implied = ALL in self.actions and not (self.allow and action in MANAGE)
        if action not in self.actions and not implied:
            return False
        return not self.addresses or any(_within(address, each) for each in self.addresses)


@lru_cache(maxsize=4_096)
def _within(address: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(network, strict=False)
    except ValueError:
        return False


@dataclass(frozen=True, slots=True)
class Account:
    """One account."""

    name: str
    secrets: tuple[Secret, ...]
    """The newest first. Two while it is changed: clients that still have the old one are not refused."""
    admin: bool = False
    disabled: bool = False
    policies: tuple[Policy, ...] = ()

    def deciding(self, kind: str, name: str, action: str, address: str = "") -> Policy | None:
        """The policy that decides, None when no policy matches."""
        for fallback in (False, True):
            best, exactness = None, -1
            for policy in self.policies:
                if policy.fallback is not fallback or not policy.covers(action, address):
                    continue
                exact = policy.exactness(kind, name)
                if exact > exactness or (exact == exactness and exact >= 0 and not policy.allow):
                    best, exactness = policy, exact
            if best is not None:
                return best
        return None

    def may(self, kind: str, name: str, actions: Iterable[str], address: str = "") -> bool:
        """Whether the account may do one of `actions` there."""
        if self.disabled:
            return False
        if self.admin:
            return True
        found = (self.deciding(kind, name, action, address) for action in actions)
        return any(policy is not None and policy.allow for policy in found)


def merged(old: Sequence[Policy], new: Sequence[Policy]) -> tuple[Policy, ...]:
    """`new` policies take the place of old ones for the same resource; the others stay."""
    replaced = {(policy.resource, policy.fallback) for policy in new}
    return (*(policy for policy in old if (policy.resource, policy.fallback) not in replaced), *new)

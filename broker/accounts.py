"""Accounts and their authorization policies.

This module is pure. The account table is in `broker.metadata.accounts`, and the rights that each request needs are in
`broker.auth.rights`.

The model is RocketMQ's ACL 2.0, so RocketMQ's tools can display it. An account has *policies*, each with a resource,
actions, source addresses and a decision. Among the matching policies, the one with the most specific resource wins, and
deny wins a tie. Policies marked `fallback` (`Default` in RocketMQ) apply only if no other policy matches. If none
matches, access is denied. An admin may do everything, and only admins may change the cluster or its accounts.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from trimq.message.names import is_percent_encoded
from trimq.wire.body.account import encoded_names_of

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
    "check_resource",
    "merged",
]

TOPIC: Final = "Topic"
GROUP: Final = "Group"
CLUSTER: Final = "Cluster"
NAMESPACE: Final = "Namespace"
"""The resource kind that covers the topics and consumer groups named `NAMESPACE%...`."""

ALL: Final = "All"
PUB: Final = "Pub"
SUB: Final = "Sub"
GET: Final = "Get"
LIST: Final = "List"
CREATE: Final = "Create"
UPDATE: Final = "Update"
DELETE: Final = "Delete"
MANAGE: Final = (CREATE, UPDATE, DELETE)
"""Actions that a policy must allow explicitly.

`All` does not grant them, because stored policies that use it may predate these actions for non-admins.
"""
ACTIONS: Final = (ALL, PUB, SUB, GET, LIST, *MANAGE)
SEE: Final = (PUB, SUB, GET, LIST)
"""Any of these actions also allows seeing that the topic or consumer group exists, and its offsets."""

_RESOURCE: Final = re.compile(r"\*|(Topic|Group|Cluster|Namespace):([%|\w.-]*\*?)", re.ASCII)


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret with which an account signs requests.

    It is stored in full, not as a hash, because verifying a signature requires the secret itself.
    """

    text: str = field(repr=False)
    since_ms: int = 0


@dataclass(frozen=True, slots=True)
class Login:
    """The account and secret that signed a request. A login is valid while the account has that secret."""

    name: str
    secret: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Policy:
    """A rule that allows or denies `actions` on `resource` from `addresses`."""

    resource: str
    """Either `*`, or `Topic:`, `Group:`, `Namespace:` or `Cluster:` followed by a name, `prefix*` or `*`."""
    actions: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    """The source addresses and networks to which the policy applies. Empty means any address."""
    allow: bool = True
    fallback: bool = False

    def __str__(self) -> str:
        where = f" from {', '.join(self.addresses)}" if self.addresses else ""
        return f"{'may' if self.allow else 'may not'} {'|'.join(self.actions)} {self.resource}{where}"

    @property
    def grants_namespace(self) -> bool:
        return self.allow and self.resource.startswith(NAMESPACE)

    def check(self) -> Policy:
        """Validate the policy and return it. Raises `ValueError` if it is invalid."""
        kind = check_resource(self.resource).partition(":")[0]
        for action in self.actions:
            if action in MANAGE and kind == CLUSTER and self.allow:
                raise ValueError(f"{action} on a cluster requires an admin account (mqadmin updateUser -t Super)")
            if action not in ACTIONS:
                raise ValueError(f"invalid action {action[:40]!r}: must be one of {', '.join(ACTIONS)}")
        if not self.actions:
            raise ValueError(f"the policy for {self.resource} has no actions")
        for address in self.addresses:
            ipaddress.ip_network(address, strict=False)  # raises a descriptive ValueError
        return self

    def exactness(self, kind: str, name: str) -> int:
        """Return how specifically the policy matches a resource (higher is more specific), or -1 for no match."""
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
    """A named principal with its secrets and policies."""

    name: str
    secrets: tuple[Secret, ...]
    """The secrets, newest first. During a rotation there are two, so clients with the old one keep working."""
    admin: bool = False
    disabled: bool = False
    policies: tuple[Policy, ...] = ()
    quotas: tuple[tuple[str, int], ...] = ()
    """The limits by the name of their quota, sorted."""

    @property
    def has_quotas(self) -> bool:
        return bool(self.quotas) and not self.admin

    def limit(self, quota: str) -> int | None:
        return dict(self.quotas).get(quota) if self.has_quotas else None

    def deciding(self, kind: str, name: str, action: str, address: str = "") -> Policy | None:
        """Return the policy that decides the action, or None if no policy matches."""
        for fallback in (False, True):
            best, exactness = None, -1
            for policy in self.policies:
                if (
                    policy.fallback is not fallback
                    or not policy.covers(action, address)
                    or self._excludes(policy, name)
                ):
                    continue
                exact = policy.exactness(kind, name)
                if exact > exactness or (exact == exactness and exact >= 0 and not policy.allow):
                    best, exactness = policy, exact
            if best is not None:
                return best
        return None

    def _excludes(self, policy: Policy, name: str) -> bool:
        """Return whether `policy` grants a namespace without its encoded names, and this is one."""
        if not (policy.grants_namespace and is_percent_encoded(name)):
            return False
        return any(other.resource == encoded_names_of(policy.resource) and not other.allow for other in self.policies)

    def at_best(self) -> Account:
        """Return the account as if it were enabled, with every right that it has from any address."""
        policies = [replace(policy, addresses=()) for policy in self.policies if policy.allow or not policy.addresses]
        return replace(self, disabled=False, policies=tuple(policies))

    def may(self, kind: str, name: str, actions: Iterable[str], address: str = "") -> bool:
        """Return whether the account may perform at least one of `actions` on the resource."""
        if self.disabled:
            return False
        if self.admin:
            return True
        found = (self.deciding(kind, name, action, address) for action in actions)
        return any(policy is not None and policy.allow for policy in found)


def check_resource(resource: str) -> str:
    """Validate a policy's resource and return it. Raises `ValueError`."""
    found = _RESOURCE.fullmatch(resource)
    if found is None or (found[1] and not found[2]):
        raise ValueError(
            f"invalid resource {resource[:200]!r}: use Topic:, Group:, Namespace: or Cluster: followed "
            "by a name or PREFIX*"
        )
    if found[1] == NAMESPACE and "%" in found[2]:
        raise ValueError(f"invalid resource {resource[:200]!r}: a namespace cannot contain %")
    return resource


def merged(old: Sequence[Policy], new: Sequence[Policy], *, verbatim: bool = False) -> tuple[Policy, ...]:
    """Merge two policy lists. A `new` policy replaces the `old` ones for the same resource.

    Unless `verbatim`, the first grant of a namespace leaves out the encoded names that begin like it.
    """
    known = {policy.resource for policy in old if policy.allow}
    first = [policy.resource for policy in new if policy.grants_namespace and policy.resource not in known]
    excluded = set(map(encoded_names_of, first)) - {policy.resource for policy in new}
    if not verbatim:
        new = [*new, *(Policy(resource, (ALL,), allow=False) for resource in sorted(excluded))]
    replaced = {(policy.resource, policy.fallback) for policy in new}
    return (*(policy for policy in old if (policy.resource, policy.fallback) not in replaced), *new)

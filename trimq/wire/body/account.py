"""Bodies for accounts (3001 to 3005) and their policies (3006 to 3010), as in RocketMQ's ACL 2.0.

`rotate`, `finish`, `force` and `secrets` are trimq extensions for rotating a secret without rejecting any request.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from trimq.wire.body.base import I64, UNSET, Body, Optional, encode_body

__all__ = [
    "IN_USE_S",
    "REPLACES",
    "AclInfo",
    "AuditLine",
    "PolicyEntry",
    "PolicyInfo",
    "SecretInfo",
    "UserInfo",
    "encoded_names_of",
    "policies_digest",
]

REPLACES: Final = "replaces"
"""The header field of a change of policies that has the `policies_digest` which its sender has read for `resource`."""

IN_USE_S = 3_600.0
"""An older secret counts as in use for this long after a request that was signed with it."""


class SecretInfo(Body, frozen=True, kw_only=True):
    """The metadata of a valid secret, without the secret itself."""

    sinceMs: I64
    unusedMs: I64 = -1
    """For an older secret, the time since the leader last saw it used, or -1 if not since it became leader."""


class UserInfo(Body, frozen=True, kw_only=True):
    """An account. Responses omit the password."""

    username: str | None = None
    password: Optional[str] = UNSET
    userType: str | None = None
    """`Super` or `Normal`."""
    userStatus: str | None = None
    """`enable` or `disable`."""
    rotate: Optional[bool] = UNSET
    """Keep the previous secret valid alongside `password`."""
    finish: Optional[bool] = UNSET
    """Finish a rotation by revoking all but the newest secret."""
    force: Optional[bool] = UNSET
    """Revoke an older secret even if it is still in use."""
    secrets: Optional[list[SecretInfo]] = UNSET


class PolicyEntry(Body, frozen=True, kw_only=True):
    resource: str
    actions: list[str] | None = None
    sourceIps: list[str] | None = None
    decision: str | None = None
    """`Allow` or `Deny`."""


class PolicyInfo(Body, frozen=True, kw_only=True):
    policyType: str | None = None
    """`Custom`, or `Default` for a policy that applies only if no other matches."""
    entries: list[PolicyEntry] | None = None


class AclInfo(Body, frozen=True, kw_only=True):
    """The policies of one account."""

    subject: str | None = None
    """`User:NAME`."""
    policies: list[PolicyInfo] | None = None


class AuditLine(Body, frozen=True, kw_only=True):
    """One record of the audit trail, in the response to 9009."""

    atMs: I64
    account: str = ""
    address: str = ""
    what: str = ""


def policies_digest(acl: AclInfo | None, resource: str) -> str:
    """Return a digest of an account's policies for one resource."""
    fields = [
        (policy.policyType, entry.decision, entry.actions, entry.sourceIps)
        for policy in (acl and acl.policies) or ()
        for entry in policy.entries or ()
        if entry.resource == resource
    ]
    return blake2b(encode_body(fields), digest_size=16).hexdigest()


def encoded_names_of(namespace: str) -> str:
    """Return the resource whose denial keeps percent-encoded names out of a `Namespace:` resource.

    No name contains a dot, so it matches nothing itself, and earlier releases store it without effect.
    """
    return f"{namespace.removesuffix('*')}.*"

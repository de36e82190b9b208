"""Cluster-wide changes to accounts: their versions, and what another replica group's copy changes here.

An account's generation is odd after a cluster-wide creation and even after a deletion. A tool makes its change in every
replica group, so they agree on that even if they have counted differently.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from msgspec import structs

from broker.accounts import Account, Policy, Secret
from broker.metadata.accounts import AccountDel, AccountPut, Audited
from broker.metadata.catalog_versions import VERSIONS, Fields, Version, changed_fields, digest_of
from broker.metadata.ops import LEVEL_7, LEVEL_8, Op
from broker.metadata.tables import Tables
from broker.server.request import Refused
from trimq.wire.body.catalog import ACCOUNT
from trimq.wire.body.quotas import LEVEL_8_QUOTAS
from trimq.wire.codes import ResponseCode

__all__ = ["adoption_ops", "copy_ops", "export", "is_outdated", "require_admin_remains", "rule_fields", "version_op"]

_RULE = "rule "
_QUOTA = "quota "
_LATER_QUOTA = "limit "
"""The prefix for the quotas of level 8. Release 0.4 would store every field that has the other."""


def version_op(tables: Tables, name: str, account: Account | None, withdrawn: Collection[str] = ()) -> Op:
    """Return the op that makes a change cluster-wide. `account` is its result, or None for a deletion.

    `withdrawn` are the fields by which it takes access away, whether or not the account had that access here.
    """
    version, before = _own(tables, name)
    if account is None:
        version = Version(version.generation + 2 - version.generation % 2)
    elif before is None:
        version = Version(version.generation + 1 + version.generation % 2, digest_of(account.secrets[0].text))
    else:
        after = _fields(account)
        version = version.edited(before, after).withdrawn(after, withdrawn)
    return VERSIONS.put((ACCOUNT, name), version)


def rule_fields(policy: Policy) -> list[str]:
    """Each action of a policy is a field, so that a grant does not undo a concurrent revocation."""
    rule = [policy.resource, policy.addresses, policy.allow, policy.fallback]
    return [_RULE + json.dumps([*rule, action]) for action in policy.actions]


def copy_ops(tables: Tables, name: str, version: Version) -> list[Op]:
    """Return the ops that give a copied account its version, so that older changes are not applied to it again."""
    return [] if _own(tables, name)[0].supersedes(version) else [VERSIONS.put((ACCOUNT, name), version)]


def export(tables: Tables, name: str) -> tuple[Version, Fields | None]:
    """Return what other replica groups get. They learn nothing of an account that was deleted only here."""
    version, fields = _own(tables, name)
    if fields is None:
        return Version(version.generation - version.generation % 2), None
    return version, fields


def is_outdated(tables: Tables, name: str, version: Version, fields: Fields | None) -> bool:
    """Return whether another replica group's copy would change the account."""
    return _merged(tables, name, version, fields)[1] != _own(tables, name)[1]


def adoption_ops(
    tables: Tables, name: str, version: Version, fields: Fields | None, source: str, now_ms: int
) -> list[Op]:
    """Return the ops that apply what is newer in the copy of replica group `source`. Raises `Refused`."""
    known, before = _own(tables, name)
    version, after = _merged(tables, name, version, fields)
    if version == known:
        return []
    ops: list[Op] = [VERSIONS.put((ACCOUNT, name), version)]
    if after == before:
        return ops
    if after is None:
        if len(tables.accounts.by_name) == 1:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"deleting {name} would turn off authentication")
        require_admin_remains(tables, name, None)
        return [*ops, AccountDel(name), Audited("", source, f"deleted {name}, as in {source}")]
    account = _account(name, after, tables.accounts.by_name.get(name), now_ms)
    require_admin_remains(tables, name, account)
    what = f"created {name}"
    if before is not None:
        parts = {field.partition(" ")[0] for field in changed_fields(before, after)}
        what = f"changed {name} ({', '.join(sorted(parts))})"
    return [*ops, AccountPut(account), Audited("", source, f"{what}, as in {source}")]


def require_admin_remains(tables: Tables, name: str, account: Account | None) -> None:
    """Raise `Refused` if replacing or deleting an account would leave accounts, but no enabled admin to manage them."""
    accounts = tables.accounts.by_name
    if _manages(account) or not _manages(accounts.get(name)):
        return
    others = [other for other in accounts.values() if other.name != name]
    if (others or account is not None) and not any(map(_manages, others)):
        raise Refused(ResponseCode.INVALID_PARAMETER, f"{name} is the last admin: create another admin first")


def _manages(account: Account | None) -> bool:
    return account is not None and account.admin and not account.disabled


def _own(tables: Tables, name: str) -> tuple[Version, Fields | None]:
    version, account = tables.rows.get(VERSIONS, (ACCOUNT, name)) or Version(), tables.accounts.by_name.get(name)
    if account is None:
        return version, None
    return version, _fields(account)


def _merged(tables: Tables, name: str, version: Version, fields: Fields | None) -> tuple[Version, Fields | None]:
    known, own = _own(tables, name)
    level = tables.settings.feature_level
    if fields is not None and level < LEVEL_8:  # quotas wait for their level, and hold up nothing else
        waiting = (_QUOTA, _LATER_QUOTA) if level < LEVEL_7 else _LATER_QUOTA
        fields = {field: value for field, value in fields.items() if not field.startswith(waiting)}
        stamps = {field: stamp for field, stamp in version.stamps.items() if not field.startswith(waiting)}
        version = structs.replace(version, stamps=stamps)
    if version.supersedes(known):
        if version.generation % 2 == 0:
            return Version(version.generation), None  # whatever has this name there was created there alone
        return version, fields
    if known.supersedes(version) or own is None or fields is None:
        return known, own
    return known.merged(own, version, fields)


def _fields(account: Account) -> Fields:
    fields: dict[str, int | str] = {
        "secrets": json.dumps([secret.text for secret in account.secrets]),
        "admin": int(account.admin),
        "disabled": int(account.disabled),
    }
    for policy in account.policies:
        fields |= dict.fromkeys(rule_fields(policy), 1)
    for quota, limit in account.quotas:
        prefix = _LATER_QUOTA if quota in LEVEL_8_QUOTAS else _QUOTA
        fields[prefix + quota] = limit
    return fields


def _account(name: str, fields: Fields, known: Account | None, now_ms: int) -> Account:
    rules: dict[tuple[str, tuple[str, ...], bool, bool], list[str]] = {}
    for field in fields:
        if field.startswith(_RULE):
            resource, addresses, allow, fallback, action = json.loads(field.removeprefix(_RULE))
            rules.setdefault((resource, tuple(addresses), allow, fallback), []).append(action)
    policies = [
        Policy(resource, tuple(sorted(actions)), addresses, allow, fallback)
        for (resource, addresses, allow, fallback), actions in rules.items()
    ]
    kept = {secret.text: secret for secret in known.secrets} if known is not None else {}
    secrets = [kept.get(text) or Secret(text, now_ms) for text in json.loads(str(fields["secrets"]))]
    limits = [field for field in fields if field.startswith((_QUOTA, _LATER_QUOTA))]
    quotas = sorted((field.partition(" ")[2], int(fields[field])) for field in limits)
    admin, disabled = bool(fields["admin"]), bool(fields["disabled"])
    return Account(name, tuple(secrets), admin, disabled, tuple(policies), tuple(quotas))

"""Conversion of RocketMQ's ACL 1.0 (`plain_acl.yml` and its permission names) to trimq accounts and policies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from broker.accounts import ALL, GROUP, PUB, SUB, TOPIC, Account, Policy, Secret, merged
from trimq.message.names import group_of_retry
from trimq.plain_acl import parse_list, parse_permission, read_accounts

__all__ = ["Imported", "plain_files", "read_plain_acl", "read_plain_files", "updated_policies"]


def updated_policies(old: Sequence[Policy], fields: Mapping[str, str]) -> tuple[Policy, ...]:
    """Return `old` updated with the fields of an ACL 1.0 account, whose lists are comma-separated.

    As in RocketMQ, a given list or default replaces the old one, and an omitted field changes nothing. Raises
    `ValueError` for an invalid field.
    """
    policies = tuple(old)
    listed: dict[str, frozenset[str]] = {}
    for kind in (GROUP, TOPIC):
        if (entries := fields.get(f"{kind.lower()}Perms")) is not None:
            policies = tuple(each for each in policies if each.fallback or not each.resource.startswith(f"{kind}:"))
            for name, allowed in parse_list(entries, kind).items():
                group = group_of_retry(name) if kind == TOPIC else None
                listed[f"{GROUP}:{group}" if group else f"{kind}:{name}"] = allowed
        default, anything = fields.get(f"default{kind}Perm", "").strip(), f"{kind}:*"
        has_default = any(each.fallback and each.resource == anything for each in policies)
        if default or (not has_default and (entries is not None or not old)):
            allowed = parse_permission(default or "DENY", anything)
            policies = merged(policies, _policies(anything, allowed, fallback=True))
    return merged(policies, [each for resource, allowed in listed.items() for each in _policies(resource, allowed)])


def _policies(resource: str, allowed: frozenset[str], *, fallback: bool = False) -> list[Policy]:
    """Return policies that allow these actions and deny the rest, so that no default or broader rule adds to them."""
    if not allowed:
        return [Policy(resource, (ALL,), allow=False, fallback=fallback).check()]
    return [
        Policy(resource, actions, allow=allow, fallback=fallback).check()
        for allow in (True, False)
        if (actions := tuple(action for action in (PUB, SUB) if (action.upper() in allowed) is allow))
    ]


@dataclass
class Imported:
    """The accounts read from ACL files."""

    accounts: list[Account] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    """One note for each skipped item, with the reason."""


def plain_files(path: Path) -> list[Path]:
    """Return the ACL files at `path`.

    For a directory, these are the files that RocketMQ reads in its `conf`: `plain_acl.yml` and all YAML files under
    `acl`.
    """
    if not path.is_dir():
        return [path]
    below = sorted(each for each in (path / "acl").rglob("*") if each.suffix in (".yml", ".yaml"))
    return [each for each in (path / "plain_acl.yml", *below) if each.is_file()]


def read_plain_files(path: Path, now_ms: int = 0) -> Imported:
    """Read the accounts of all ACL files at `path`. If several files define an account, the first one wins.

    Raises `OSError`, or `ValueError` with the file and line of the error.
    """
    found = Imported()
    for file in plain_files(path):
        try:
            each = read_plain_acl(file.read_bytes(), now_ms)
        except ValueError as problem:
            raise ValueError(f"{file}: {problem}") from None
        known = {account.name for account in found.accounts}
        found.accounts += [account for account in each.accounts if account.name not in known]
        each.notices += [
            f"{it.name} is skipped: an earlier file defines it" for it in each.accounts if it.name in known
        ]
        found.notices += [f"{file}: {notice}" for notice in each.notices]
    return found


def read_plain_acl(text: str | bytes, now_ms: int = 0) -> Imported:
    """Parse the accounts of a `plain_acl.yml`. Raises `ValueError` with the line of the error."""
    entries, notices = read_accounts(text)
    accounts = [
        Account(
            fields["accessKey"],
            (Secret(fields["secretKey"], now_ms),),
            admin=fields["admin"] == "true",
            policies=updated_policies((), fields),
        )
        for fields in entries
    ]
    return Imported(accounts, notices)

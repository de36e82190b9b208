"""Copying of accounts, with their secrets and policies, between running trimq or RocketMQ (ACL 2.0) clusters."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import anyio.to_thread
import msgspec

import trimq
from trimq.admin.accounts import acl_of, put_account, users_at
from trimq.admin.catalog import catalog_at
from trimq.admin.replica_groups import is_trimq
from trimq.backup.catalog import read_accounts
from trimq.backup.cluster import replica_groups
from trimq.backup.tracks import load_tracks, write_tracks
from trimq.errors import BadRequest, BrokerError
from trimq.wire.body.account import AclInfo, UserInfo
from trimq.wire.body.base import convert_body
from trimq.wire.body.catalog import ACCOUNT, AccountRecord

__all__ = ["CopiedAccounts", "copy_accounts", "mirror_accounts"]

_Account = tuple[UserInfo, AclInfo | None, dict[str, int]]
"""An account, its policies and its quotas."""


@dataclass(frozen=True, slots=True)
class CopiedAccounts:
    created: list[str]
    kept: list[str]
    """Accounts that already existed at the destination and were not changed."""
    deleted: list[str] = field(default_factory=list)
    """Accounts that the destination has deleted since an earlier run, and that were not created again."""


async def copy_accounts(source: trimq.Client, target: trimq.Client) -> CopiedAccounts:
    """Create the source's accounts on each target broker that lacks them. Both clients must be admins.

    If the target rejects some accounts, raises `BadRequest` after copying the others.
    """
    return await _copy(source, target, {})


async def mirror_accounts(source: trimq.Client, target: trimq.Client, file: Path) -> CopiedAccounts:
    """Like `copy_accounts`, but record them in a mirror's state file, so that a deleted one stays deleted."""
    tracks = await anyio.to_thread.run_sync(load_tracks, file)
    try:
        return await _copy(source, target, tracks.accounts)
    finally:
        with anyio.CancelScope(shield=True):  # waits for the disk only
            await anyio.to_thread.run_sync(write_tracks, file, msgspec.json.encode(tracks))


async def _copy(source: trimq.Client, target: trimq.Client, seen: dict[str, set[str]]) -> CopiedAccounts:
    """Copy the accounts. `seen` has those that each target broker has had, and is updated."""
    accounts, session = await _read(source), target.admin.session
    own = session.credentials.user if session.credentials else None
    created: set[str] = set()
    refused: dict[str, str] = {}
    groups = [group.name for group in await replica_groups(target)]
    deleted = {name for group in groups if group in seen for name in await _deleted(target, group, seen[group])}
    deleted &= accounts.keys()
    for group in groups:
        present = await _names(target, group)
        seen.setdefault(group, set()).update(present)
        # The first account enables authentication, so it must be the one that signs our requests.
        for name in sorted(accounts.keys() - present - deleted, key=lambda name: (name != own, name)):
            try:
                await put_account(session, group, *accounts[name])
                created.add(name)
                seen[group].add(name)
            except BrokerError as error:
                refused[name] = f"{name} ({error.remark})"
    if refused:
        raise BadRequest(
            f"the destination rejected these accounts: {', '.join(refused.values())}",
            advice="change them at the source or create them at the destination, then run the command again",
        )
    return CopiedAccounts(sorted(created), sorted(accounts.keys() - created - deleted), sorted(deleted))


async def _deleted(mq: trimq.Client, group: str, seen: set[str]) -> set[str]:
    """Return which of these accounts a broker has deleted. A new cluster with the same broker name only lacks them."""
    catalog = await catalog_at(mq.admin.session, group)
    if catalog is not None:
        return seen & {entry.name for entry in catalog if entry.kind == ACCOUNT and entry.value is None}
    present = await _names(mq, group)
    return seen - present if present else set()


async def _names(mq: trimq.Client, group: str) -> set[str]:
    return {user.username or "" for user in await users_at(mq.admin.session, group)}


async def _read(mq: trimq.Client) -> dict[str, _Account]:
    """Read the source's accounts, and raise `BadRequest` if one differs between brokers.

    Each RocketMQ broker has its own accounts, and copying one of two versions would lock clients out.
    """
    session = mq.admin.session
    accounts: dict[str, _Account] = {}
    for group in await replica_groups(mq):
        records = {}
        if await is_trimq(session, group.name):
            entries = [each for each in await read_accounts(mq, [group.name]) if each.value is not None]
            records = {each.name: convert_body(each.value, AccountRecord) for each in entries}
        for listed in await users_at(session, group.name):
            name = listed.username or ""
            record = records.get(name)
            user = UserInfo(
                username=name,
                password=record.secrets[0][0] if record else listed.password,
                userType=listed.userType,
                userStatus=listed.userStatus,
            )
            acl = await acl_of(session, group.name, name)
            first_user, first_acl, _ = accounts.setdefault(name, (user, acl, record.all_quotas if record else {}))
            if first_user != user or _policies(first_acl) != _policies(acl):
                raise BadRequest(
                    f"account {name} differs between the source's brokers",
                    advice="give it the same secret and policies on all of them",
                )
    return accounts


def _policies(acl: AclInfo | None) -> set[object]:
    return {
        (policy.policyType, it.resource, it.decision, frozenset(it.actions or ()), frozenset(it.sourceIps or ()))
        for policy in (acl.policies or () if acl else ())
        for it in policy.entries or ()
    }

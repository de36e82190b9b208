"""Accounts and their rights. Each replica group keeps its own copy, so a change goes to all of them.

One that misses it gets it from the others, possibly before the request arrives. So every step must be safe to repeat.
"""

from __future__ import annotations

import random
import string
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal, TypeVar

import anyio
from msgspec.structs import replace

from trimq.admin.base import AdminBase
from trimq.admin.catalog import catalog_at
from trimq.admin.rules import Rule, group_overlaps
from trimq.admin.session import ELECTION_S, POLL_S, ChangeFailed, Changes, Outcome, Session
from trimq.errors import BadRequest, BrokerError, ConnectFailed, Denied, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.wire.body.account import (
    IN_USE_S,
    REPLACES,
    AclInfo,
    AuditLine,
    PolicyEntry,
    PolicyInfo,
    UserInfo,
    encoded_names_of,
    policies_digest,
)
from trimq.wire.body.base import convert_body, decode_body, encode_body
from trimq.wire.body.catalog import ACCOUNT, REVOKED, AccountRecord, CatalogEntry, combine, scope
from trimq.wire.body.quotas import LEVEL_8_QUOTAS
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.reasons import Reason

__all__ = [
    "RIGHTS",
    "Access",
    "Account",
    "AccountAdmin",
    "AccountChange",
    "AuditEntry",
    "Rights",
    "RotationUnconfirmed",
    "Rule",
    "Secret",
    "accounts_at",
    "change_rights",
    "current_secret",
    "may_be_applied",
    "new_secret",
    "rights_of",
    "rights_text",
    "rules_in_force",
]

log = library_log(__name__)

T = TypeVar("T")

SECRET_LENGTH: Final = 32
CONFLICTS_MAX: Final = 20
"""How often a change of rights is repeated because another came first, beyond once for each right."""
_EVERYWHERE: Final = scope(None)
RIGHTS: Final = {
    "send": ("Topic", "Pub"),
    "read": ("Topic", "Sub"),
    "use": ("Group", "Sub"),
    "look": ("Cluster", "Get"),
    "configure": ("Group", "Create"),
    "create": ("Topic", "Create"),
}

Rights = list[tuple[str, str]]
"""A list of (resource, action) pairs."""


@dataclass(frozen=True, slots=True)
class Secret:
    """The age and last use of one of an account's valid secrets."""

    since_ms: int
    unused_ms: int
    """For an older secret, the time since its last use, or -1 if the current leader has not seen it used."""


@dataclass(frozen=True, slots=True)
class Account:
    """An account as reported by the first replica group that has it, with the rules from all replica groups."""

    name: str
    admin: bool
    enabled: bool
    secrets: Sequence[Secret]
    """Newest first. Empty for Apache RocketMQ brokers, which do not report secrets."""
    rules: Sequence[Rule]
    brokers: Sequence[str]
    missing: Sequence[str]
    """The replica groups that do not have the account."""


@dataclass(frozen=True, slots=True)
class Access:
    """One replica group's authorization decision, and the reason for it."""

    broker: str
    allowed: bool
    reason: str


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """An administrative change in one replica group."""

    at_ms: int
    account: str
    address: str
    broker: str
    what: str


@dataclass(frozen=True, slots=True)
class AccountChange:
    """One step of `Admin.plan_accounts`."""

    broker: str
    name: str
    action: Literal["create", "set admin", "grant", "revoke"]
    admin: bool = False
    rights: Sequence[tuple[str, str]] = ()


class RotationUnconfirmed(ChangeFailed):
    """Every replica group may get the new secret. Repeat with `secret`, since another would revoke the old one."""

    def __init__(self, outcomes: Sequence[Outcome], secret: str) -> None:
        super().__init__(outcomes)
        self.secret = secret
        self.advice = "the rotation may be complete: repeat it with this error's secret, never with a new one"


class AccountAdmin(AdminBase):
    """The account methods of `Admin`."""

    async def accounts(self, *, broker: str | None = None) -> list[Account]:
        """Return all accounts, sorted by name. With `broker`, read only that replica group."""
        return await accounts_at(self.session, await self._selected(None, broker))

    async def account(self, name: str, *, broker: str | None = None) -> Account | None:
        """Return an account, or None if it does not exist."""

        async def read(target: str) -> tuple[UserInfo | None, AclInfo | None]:
            user = await _user_at(self.session, target, name)
            return user, await acl_of(self.session, target, name) if user else None

        found = await self.session.read_each(read, await self._selected(None, broker))
        copies = {group: user for group, (user, _) in found.items() if user is not None}
        rules = [rule for _, acl in found.values() if acl is not None for rule in _rules(acl)]
        return _account(copies, rules, found) if copies else None

    async def create_account(
        self,
        name: str,
        *,
        rights: Rights | None = None,
        admin: bool = False,
        secret: str | None = None,
        broker: str | None = None,
        log_in: bool = True,
    ) -> str:
        """Create an account and return its secret.

            from trimq.admin.accounts import rights_of

            root_secret = await mq.admin.create_account("root", admin=True)  # save it: nobody else is an admin
            secret = await mq.admin.create_account("shop", rights=rights_of(send=["orders"]))

        The first account must be an admin, and enables authentication. A client that has no credentials then logs in as
        that admin, unless `log_in` is false.

        Repeating a call that reached only some replica groups completes it, and returns the secret that they have.
        """
        targets = await self._selected(None, broker)
        holders = {group: targets[group] for group in await _users(self.session, name, targets)}
        begun = await self._unfinished_creation(name, rights or [], admin, holders, targets) if holders else None
        resumes = begun is not None and secret in (None, "", begun)
        chosen = secret or begun or new_secret()
        created = {self.session.target(group, address) for group, address in holders.items()} if resumes else set()

        async def is_own(target: str) -> bool:
            if self.session.logged_in or not (admin and log_in):
                return await self._newest_secret(target, name) == chosen
            async with self.session.as_account(name, chosen) as first_admin:
                users = await _users(first_admin, name, {target: target})
            if is_stored := any(user.userType == "Super" for user in users.values()):
                self.session.log_in(name, chosen)
            return is_stored

        async def create(target: str) -> None:
            if target not in created:
                try:
                    await self._create(target, name, chosen, admin=admin, log_in=log_in, broker=broker)
                except BrokerError:  # a request that was resent after a timeout meets its own account
                    if (holders and not resumes) or not await is_own(target):
                        raise
            if rights:
                await change_rights(self.session, target, name, rights, broker=broker)

        # If the name is taken, a replica group that has it refuses before any other is changed.
        await self._in_turn(create, targets if resumes else holders or targets, stop_early=True, new_secret=True)
        await self._warn_of_overlaps(name, rights or [], broker)
        return chosen

    async def _warn_of_overlaps(self, name: str, rights: Sequence[tuple[str, str]], broker: str | None = None) -> None:
        """Log a warning if new rights make an account share consumer groups with another by a default grant."""
        if not any(resource.startswith(f"Group:{name}") for resource, _ in rights):
            return
        try:
            overlaps = group_overlaps(rules_in_force(await self.accounts(broker=broker)))
        except TrimqError as error:
            log.warning("warning: cannot compare the rights of %s with others, run trimq doctor: %s", name, error)
            return
        for overlap in overlaps:
            if name in overlap.accounts:
                log.warning("warning: %s: %s. To fix it, %s", overlap.what, overlap.why, overlap.remedy)

    async def _unfinished_creation(
        self, name: str, rights: Rights, admin: bool, holders: Mapping[str, str], targets: Mapping[str, str]
    ) -> str | None:
        """Return the account's secret if it is as an interrupted creation with these arguments leaves it."""
        granted: list[set[tuple[str, str]]] = []
        for group, address in holders.items():
            granted.append(_allowed(await acl_of(self.session, self.session.target(group, address), name)))
        if len(holders) == len(targets) and all(found == granted[0] for found in granted):
            return None
        records = list((await _records(self.session, name, targets)).values())
        if len(records) != len(holders) or not all(found <= set(rights) for found in granted):
            return None
        secrets = {secret for record in records for secret, _ in record.secrets}
        unchanged = all(record.admin == admin and not _is_restricted(record) for record in records)
        return secrets.pop() if unchanged and len(secrets) == 1 else None

    async def _create(
        self, target: str, name: str, secret: str, *, admin: bool, log_in: bool = True, broker: str | None = None
    ) -> None:
        user = UserInfo(username=name, password=secret, userType="Super" if admin else "Normal")
        ext = {"username": name, **scope(broker)}
        await self.session.request(target, RequestCode.AUTH_CREATE_USER, ext, user.to_json())
        if admin and log_in and not self.session.logged_in:
            self.session.log_in(name, secret)

    async def delete_account(self, name: str) -> list[Outcome]:
        """Delete an account and its rights."""
        ext = {"username": name, **_EVERYWHERE}
        return await self._withdraw(
            name, lambda target: self.session.request(target, RequestCode.AUTH_DELETE_USER, ext)
        )

    async def grant(self, name: str, rights: Rights) -> list[Outcome]:
        """Grant rights to an account. Use `rights_of` to build them.

        For example:

            from trimq.admin.accounts import rights_of

            await mq.admin.grant("shop", rights_of(read=["orders"], use=["billing"]))
        """
        outcomes = await self._in_turn(partial(change_rights, self.session, name=name, rights=_some(rights)))
        await self._warn_of_overlaps(name, rights)
        return outcomes

    async def revoke(self, name: str, rights: Rights) -> list[Outcome]:
        """Revoke rights from an account.

        An action that another pattern allows stays allowed. Each outcome's `changes` lists the rights that were
        actually removed.
        """
        wanted, taken = _some(rights), dict[str, Changes]()

        async def take(target: str) -> None:
            had = await change_rights(self.session, target, name, wanted, take=True)
            taken[target] = {rights_text([right]): (True, False) for right in had}

        return [
            Outcome(done.broker, done.address, taken.get(self.session.target(done.broker, done.address), {}))
            for done in await self._withdraw(name, take)
        ]

    async def delete_rule(self, name: str, resource: str, *, default: bool = False) -> list[Outcome]:
        """Delete an account's rules for a resource, whether they allow or deny."""
        if not resource:
            raise BadRequest("a rule's resource cannot be empty")
        ext = {"subject": f"User:{name}", "resource": resource, "policyType": "Default" if default else "Custom"}
        ext |= _EVERYWHERE
        return await self._withdraw(name, lambda target: self.session.request(target, RequestCode.AUTH_DELETE_ACL, ext))

    async def enable_account(self, name: str, enabled: bool = True) -> list[Outcome]:
        """Enable or disable an account. This also affects open connections."""
        user = UserInfo(username=name, userStatus="enable" if enabled else "disable")
        change = partial(self._update, user)
        return await (self._in_turn(change) if enabled else self._withdraw(name, change))

    async def rotate_secret(self, name: str, secret: str | None = None) -> str:
        """Add a second secret to an account and return it. The older one stays valid until `finish_rotation`.

            secret = await mq.admin.rotate_secret("shop")  # deploy it, and then call finish_rotation

        An account has at most two secrets, so a further call revokes the oldest. Repeating a call that reached only
        some replica groups completes it, and returns the secret that they added. With `secret`, any repeat is safe.

        A call that was cancelled may have completed, so pass `secret` if you cancel and repeat calls.
        Raises `RotationUnconfirmed` if only some replica groups may have the secret, since the others then get it too.
        """
        targets = await self._selected(None, None)
        users = await _users(self.session, name, targets)
        rotating = any(len(user.secrets or ()) > 1 for user in users.values())
        records = await _records(self.session, name, targets) if rotating else {}
        present = {
            self.session.target(group, targets[group]): [text for text, _ in record.secrets]
            for group, record in records.items()
        }
        newest = {secrets[0] for secrets in present.values()}
        ahead = {target: secrets for target, secrets in present.items() if set(secrets[1:]) & (newest - {secrets[0]})}
        chosen = secret or next((secrets[0] for secrets in ahead.values()), None) or new_secret()
        if not ahead and chosen not in newest and any(map(_uses_older_secret, users.values())):
            log.warning("this rotation revokes the oldest secret, which is still in use", extra={"account": name})

        async def rotate(target: str) -> None:
            if present.get(target, [])[:1] == [chosen]:
                return
            if target in ahead:  # rotating again would drop the secret that clients still use
                await self._update(UserInfo(username=name, password=ahead[target][1]), target)
            await self._update(UserInfo(username=name, password=chosen, rotate=True), target)

        try:
            await self._in_turn(rotate, targets, stop_early=True, new_secret=True)
        except ChangeFailed as error:
            last, *untried = (outcome.broker for outcome in error.outcomes if outcome.error is not None)
            is_unknown = may_be_applied(error.cause)
            if not is_unknown and all(outcome.error is not None for outcome in error.outcomes):
                raise
            if untried or not (is_unknown and await self._has_added(last, name, chosen)):
                raise RotationUnconfirmed(error.outcomes, chosen) from error.cause
        return chosen

    async def _has_added(self, group: str, name: str, secret: str) -> bool:
        """Return whether a replica group is seen to have a new secret. Waits for an election."""
        with anyio.move_on_after(ELECTION_S):
            while True:
                if newest := await self._newest_secret(group, name):
                    return newest == secret
                await anyio.sleep(POLL_S)
        return False

    async def _newest_secret(self, target: str, name: str) -> str | None:
        """Return an account's newest secret in one replica group, or None if it cannot be read."""
        with suppress(ChangeFailed):
            if records := await _records(self.session, name, {target: target}):
                return records[target].secrets[0][0]
        return None

    async def finish_rotation(self, name: str, *, force: bool = False) -> list[Outcome]:
        """Invalidate the older secret. Without `force`, brokers refuse if it was used within the last hour."""

        async def is_finished(target: str) -> bool:
            user = await _user_at(self.session, target, name)
            return user is None or len(user.secrets or ()) == 1

        async def finish(target: str) -> None:
            records = await _records(self.session, name, {target: target})  # it may have been unavailable before
            newest.update(record.secrets[0][0] for record in records.values())
            if len(newest - {None}) > 1:
                raise BadRequest(
                    f"only some replica groups have the new secret of {name}", advice="repeat the rotation first"
                )
            await self._update(UserInfo(username=name, finish=True, force=force), target)

        targets = await self._selected(None, None)
        # An outage must not delay revoking a secret in the other replica groups.
        seen = {group: await self._newest_secret(self.session.target(group, at), name) for group, at in targets.items()}
        newest = set(seen.values())
        targets = dict(sorted(targets.items(), key=lambda target: seen[target[0]] is None))
        return await self._in_turn(finish, targets, is_done=is_finished, stop_early=True)

    async def _update(self, user: UserInfo, target: str) -> None:
        ext = {"username": user.username or "", **_EVERYWHERE}
        await self.session.request(target, RequestCode.AUTH_UPDATE_USER, ext, user.to_json())

    async def check_access(self, name: str, action: str, resource: str = "*", *, address: str = "") -> list[Access]:
        """Check whether an account has a right, such as `send` or `use`, when it connects from here or `address`."""
        if action not in RIGHTS:
            raise BadRequest(f"unknown right {action!r}", advice=f"valid rights: {', '.join(RIGHTS)}")
        kind, verb = RIGHTS[action]
        ext = {"subject": f"User:{name}", "action": verb, "resource": f"{kind}:{resource}", "address": address}
        found = await self.session.read_each(lambda target: self.session.request(target, RequestCode.AUTH_GET_ACL, ext))
        return [
            Access(group, each.ext.get("allowed") == "true", each.ext.get("why", "account does not exist"))
            for group, each in found.items()
        ]

    async def audit(self, account: str = "") -> list[AuditEntry]:
        """Return recent administrative changes, newest first, optionally only those made by `account`."""
        ext = {"account": account} if account else {}
        found = await self.session.read_each(lambda target: self.session.request(target, RequestCode.LIST_AUDIT, ext))
        entries = [
            AuditEntry(line.atMs, line.account, line.address, group, line.what)
            for group, response in found.items()
            for line in decode_body(response.body, list[AuditLine])
        ]
        return sorted(entries, key=lambda each: -each.at_ms)

    async def plan_accounts(self, wanted: Mapping[str, tuple[bool, Rights]]) -> list[AccountChange]:
        """Return the steps that give each account exactly the wanted admin flag and rights.

        Apply the steps with `change_account`.
        """
        steps = []
        for group, address in (await self.session.leaders()).items():
            target = self.session.target(group, address)
            for name, (admin, rights) in sorted(wanted.items(), key=lambda item: not item[1][0]):
                user = await _user_at(self.session, target, name)
                if user is None or (user.userType == "Super") != admin:
                    steps.append(AccountChange(group, name, "set admin" if user else "create", admin))
                present = _allowed(await acl_of(self.session, target, name) if user else None)
                if missing := [right for right in rights if right not in present]:
                    steps.append(AccountChange(group, name, "grant", rights=missing))
                if surplus := sorted(present - set(rights)):
                    steps.append(AccountChange(group, name, "revoke", rights=surplus))
        return steps

    async def change_account(self, step: AccountChange, secret: str) -> None:
        """Apply one step of a plan.

        `secret` is used if the step creates the account. Pass the same one for every replica group.
        """
        if step.action == "create":
            try:
                await self._create(step.broker, step.name, secret, admin=step.admin)
            except BrokerError:
                if await self._newest_secret(step.broker, step.name) != secret:
                    raise
        elif step.action == "set admin":
            await self._update(UserInfo(username=step.name, userType="Super" if step.admin else "Normal"), step.broker)
        else:
            take = step.action == "revoke"
            await change_rights(self.session, step.broker, step.name, list(step.rights), take=take, exact=True)
            await self._warn_of_overlaps(step.name, step.rights, step.broker)

    async def import_accounts(self, accounts: Sequence[Mapping[str, str]]) -> list[str]:
        """Create or replace the accounts returned by `trimq.plain_acl.read_accounts`.

        Returns the names of the cluster's other accounts.
        """
        session, code = self.session, RequestCode.UPDATE_AND_CREATE_ACL_CONFIG
        ordered = [{**account, **_EVERYWHERE} for account in accounts]
        ordered.sort(key=lambda each: each["admin"] != "true")  # the first account must be an admin
        own = session.credentials.user if session.credentials else None
        others: set[str] = set()

        async def put(target: str) -> None:
            users = decode_body((await session.request(target, RequestCode.AUTH_LIST_USER)).body, list[UserInfo])
            others.update({user.username or "" for user in users} - {each["accessKey"] for each in accounts})
            if users:  # update our own account last: the file may change its secret or remove its rights
                for each in sorted(ordered, key=lambda each: each["accessKey"] == own):
                    await session.request(target, code, each)
                return
            admin, *rest = ordered
            await session.request(target, code, admin)
            if not session.logged_in:
                session.log_in(admin["accessKey"], admin["secretKey"])
            async with session.as_account(admin["accessKey"], admin["secretKey"]) as as_admin:
                for each in rest:  # this replica group has no other account yet
                    await as_admin.request(target, code, each)

        if accounts:
            await self._in_turn(put, stop_early=True)
        return sorted(others)

    async def _withdraw(self, name: str, change: Callable[[str], Awaitable[object]]) -> list[Outcome]:
        """Take access away from an account. A replica group that lacks the account has nothing to take."""

        async def is_absent(target: str) -> bool:
            return await _user_at(self.session, target, name) is None

        return await self._in_turn(change, is_done=is_absent)

    async def _in_turn(
        self,
        change: Callable[[str], Awaitable[object]],
        targets: Mapping[str, str] | None = None,
        *,
        is_done: Callable[[str], Awaitable[bool]] | None = None,
        stop_early: bool = False,
        new_secret: bool = False,
    ) -> list[Outcome]:
        """Apply a change to one replica group at a time. With `stop_early`, stop at the first failure.

        A refusal is no failure if `is_done` finds that the replica group needs no change, unless that is true of all.

        Replica groups without a leader go last, so that an outage does not leave an account active in the others. With
        `new_secret` they go first, because the caller receives the secret only on success.
        """
        leaders = targets or await self._selected(None, None)
        order = sorted(leaders, key=lambda name: (leaders[name] == name) != new_secret)
        errors: dict[str, TrimqError] = {}
        needless: dict[str, TrimqError] = {}
        for number, name in enumerate(order):
            target = self.session.target(name, leaders[name])
            try:
                await change(target)
            except TrimqError as error:
                with suppress(TrimqError):
                    if is_done is not None and isinstance(error, BrokerError) and await is_done(target):
                        needless[name] = error
                        continue
                errors[name] = error
                if stop_early:
                    errors |= dict.fromkeys(order[number:], error)
                    break
        if len(needless) == len(order):
            errors = needless
        elif errors:  # those have stored nothing that the others could get from them
            errors |= dict.fromkeys(needless, next(iter(errors.values())))
        outcomes = [Outcome(name, leaders[name], error=errors.get(name)) for name in order]
        if errors:
            raise ChangeFailed(outcomes) from next(iter(errors.values()))
        return outcomes


async def accounts_at(session: Session, targets: Mapping[str, str]) -> list[Account]:
    """Return the accounts of these replica groups, sorted by name."""

    async def read(target: str) -> tuple[list[UserInfo], list[AclInfo]]:
        users = await session.request(target, RequestCode.AUTH_LIST_USER)
        acls = await session.request(target, RequestCode.AUTH_LIST_ACL)
        return decode_body(users.body or b"[]", list[UserInfo]), decode_body(acls.body or b"[]", list[AclInfo])

    found = await session.read_each(read, targets)
    copies: dict[str, dict[str, UserInfo]] = {}
    rules: dict[str | None, list[Rule]] = {}
    for group, (users, acls) in found.items():
        for user in users:
            copies.setdefault(user.username or "", {})[group] = user
        for acl in acls:
            rules.setdefault(acl.subject, []).extend(_rules(acl))
    return [_account(each, rules.get(f"User:{name}", ()), found) for name, each in sorted(copies.items())]


def rules_in_force(accounts: Iterable[Account]) -> dict[str, Sequence[Rule]]:
    """Return the rules by account, without admins, to whom none apply."""
    return {account.name: account.rules for account in accounts if not account.admin}


def may_be_applied(error: TrimqError) -> bool:
    """Return whether a change that failed with this error may still have been stored."""
    if isinstance(error, BrokerError):
        return error.code in (ResponseCode.OUTCOME_UNKNOWN, *STORED_CODES)
    return isinstance(error, Disconnected) and not isinstance(error, ConnectFailed)


def _uses_older_secret(user: UserInfo) -> bool:
    return any(0 <= older.unusedMs < IN_USE_S * 1000 for older in (user.secrets or [])[1:])


def _some(rights: Rights) -> Rights:
    if not rights:
        raise BadRequest("no rights specified", advice="specify a topic or a consumer group")
    return rights


async def _user_at(session: Session, leader: str, name: str) -> UserInfo | None:
    response = await session.request(leader, RequestCode.AUTH_GET_USER, {"username": name})
    return UserInfo.from_json(response.body) if response.body else None


async def _copies(
    session: Session, targets: Mapping[str, str], read: Callable[[str], Awaitable[T | None]]
) -> dict[str, T]:
    """Return what each replica group has, before a change. One that refuses the reader will refuse the change too.

    Raises `ChangeFailed` after any other error: that group might recover in time for a change that ignores its state.
    """
    found = {}
    for group, address in targets.items():
        try:
            if (value := await read(session.target(group, address))) is not None:
                found[group] = value
        except TrimqError as error:
            if not _refuses_reader(error):
                raise ChangeFailed([Outcome(name, at, error=error) for name, at in targets.items()]) from error
    return found


def _refuses_reader(error: TrimqError) -> bool:
    if isinstance(error, BrokerError):
        final = (ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, ResponseCode.SYSTEM_ERROR)
        return error.code in final or error.reason == Reason.AWAITING_ACCOUNTS
    return isinstance(error, Denied)


async def _users(session: Session, name: str, targets: Mapping[str, str]) -> dict[str, UserInfo]:
    """Return an account by replica group. Raises as `_copies` does."""
    return await _copies(session, targets, partial(_user_at, session, name=name))


async def _records(session: Session, name: str, targets: Mapping[str, str]) -> dict[str, AccountRecord]:
    """Like `_users`, with the secrets. Empty for Apache RocketMQ, and if a replica group has deleted the account."""

    async def read(target: str) -> CatalogEntry | None:
        catalog = await catalog_at(session, target, challenge=new_secret())
        return next((entry for entry in catalog or () if (entry.kind, entry.name) == (ACCOUNT, name)), None)

    entries = await _copies(session, targets, read)
    if not combine(entries.values()):
        return {}
    return {group: convert_body(entry.value, AccountRecord) for group, entry in entries.items() if entry.value}


async def current_secret(session: Session, name: str) -> str | None:
    """Return the newest secret of an account that some replica group has, for creating it in the others."""
    records = await _records(session, name, await session.leaders())
    return next((record.secrets[0][0] for record in records.values()), None)


def _is_restricted(record: AccountRecord) -> bool:
    """Return whether an account has a restriction that `create_account` cannot have given it."""
    implied = {encoded_names_of(policy.resource) for policy in record.policies if policy.allow}
    rules = [policy for policy in record.policies if policy.resource not in implied]
    has_rule = any(policy.addresses or policy.fallback or not policy.allow for policy in rules)
    return has_rule or record.disabled or bool(record.all_quotas)


def _allowed(acl: AclInfo | None) -> set[tuple[str, str]]:
    return {(resource, action) for resource, actions in allowed_actions(acl).items() for action in actions}


def _rules(acl: AclInfo) -> list[Rule]:
    return [
        Rule(
            entry.resource,
            tuple(entry.actions or ()),
            entry.decision == "Allow",
            tuple(entry.sourceIps or ()),
            policy.policyType == "Default",
        )
        for policy in acl.policies or ()
        for entry in policy.entries or ()
    ]


def _account(copies: Mapping[str, UserInfo], rules: Iterable[Rule], groups: Iterable[str]) -> Account:
    user = next(iter(copies.values()))
    return Account(
        user.username or "",
        user.userType == "Super",
        user.userStatus != "disable",
        [Secret(each.sinceMs, each.unusedMs) for each in user.secrets or ()],
        list(dict.fromkeys(rules)),
        list(copies),
        [group for group in groups if group not in copies],
    )


def rights_text(rights: Iterable[tuple[str, str]]) -> str:
    return ", ".join(f"{action} {resource}" for resource, action in rights)


def rights_of(
    send: Sequence[str] = (),
    read: Sequence[str] = (),
    use: Sequence[str] = (),
    look: bool = False,
    configure: Sequence[str] = (),
    create: Sequence[str] = (),
) -> Rights:
    """Build the rights to send to, read and create topics, use and configure consumer groups, and view the cluster.

        from trimq.admin.accounts import rights_of

        rights = rights_of(send=["bills"], read=["orders"], use=["billing-*"])

    Names may end in `*`.
    """
    named = {
        "send": send,
        "read": read,
        "use": use,
        "look": ("*",) if look else (),
        "configure": configure,
        "create": create,
    }
    return [(f"{RIGHTS[word][0]}:{name}", RIGHTS[word][1]) for word, names in named.items() for name in names]


def new_secret() -> str:
    return "".join(random.SystemRandom().choices(string.ascii_letters + string.digits, k=SECRET_LENGTH))


async def change_rights(
    session: Session,
    leader: str,
    name: str,
    rights: Rights,
    *,
    take: bool = False,
    broker: str | None = None,
    exact: bool = False,
) -> Rights:
    """Add rights to an account's policies, or remove them if `take` is true.

    Returns those of `rights` that the account had before. With `broker`, the change stays in that replica group.
    With `exact`, the resources lose their grants by address.
    """

    async def replace_policies(acl: AclInfo | None, resource: str) -> None:
        named = {action for each, action in rights if each == resource}
        known = allowed_actions(acl).get(resource, set())
        actions = sorted(known - named if take else known | named)
        # The broker replaces all policies of a resource, so the unchanged ones must be sent again.
        entries = _restrictions(acl, resource, lifted=set() if take else named)
        if not exact:
            entries += _grants_by_address(acl, resource, revoked=named if take else set())
        if actions:
            entries.insert(0, PolicyEntry(resource=resource, actions=actions, sourceIps=[], decision="Allow"))
        ext = {"subject": f"User:{name}", "resource": resource, REPLACES: policies_digest(acl, resource)}
        ext |= scope(broker)
        if take:
            ext[REVOKED] = ",".join(sorted(named))
        if entries:
            changed = AclInfo(subject=ext["subject"], policies=[PolicyInfo(policyType="Custom", entries=entries)])
            await session.request(leader, RequestCode.AUTH_UPDATE_ACL, ext, changed.to_json())
        else:
            await session.request(leader, RequestCode.AUTH_DELETE_ACL, ext)

    acl = await acl_of(session, leader, name)
    had, conflicts = _granted(acl, rights), 0
    resources = deque(dict.fromkeys(resource for resource, _ in rights))
    while resources:
        try:
            await replace_policies(acl, resources[0])
        except BrokerError as error:
            conflicts += 1
            if error.reason != Reason.POLICIES_CHANGED or conflicts > len(rights) + CONFLICTS_MAX:
                raise
            acl = await acl_of(session, leader, name)
            had |= _granted(acl, [right for right in rights if right[0] in resources])
        else:
            resources.popleft()
    return [right for right in rights if right in had]


def _granted(acl: AclInfo | None, rights: Rights) -> set[tuple[str, str]]:
    """Return those of `rights` that a custom policy grants, from any address."""
    rules = [rule for rule in (_rules(acl) if acl else ()) if rule.allow and not rule.default]
    named = {(rule.resource, action) for rule in rules for action in rule.actions}
    whole = {
        each.resource for each in _custom_entries(acl, "Allow") if each.sourceIps and "All" in (each.actions or ())
    }
    return {right for right in rights if right in named or right[0] in whole}


def _custom_entries(acl: AclInfo | None, decision: str) -> list[PolicyEntry]:
    policies = acl.policies or () if acl is not None else ()
    entries = [entry for policy in policies if policy.policyType != "Default" for entry in policy.entries or ()]
    return [entry for entry in entries if entry.decision == decision]


def _restrictions(acl: AclInfo | None, resource: str, lifted: set[str]) -> list[PolicyEntry]:
    """Return the policies that deny actions on a resource, minus the `lifted` actions."""
    found = []
    for entry in _custom_entries(acl, "Deny"):
        denied = entry.actions or []
        if lifted and "All" in denied:
            denied = ["Pub", "Sub", "Get", "List", "Create", "Update", "Delete"]
        if entry.resource == resource and (left := [action for action in denied if action not in lifted]):
            found.append(replace(entry, actions=left))
    return found


def _grants_by_address(acl: AclInfo | None, resource: str, revoked: set[str]) -> list[PolicyEntry]:
    """Return the policies that allow actions on a resource from some addresses, minus the `revoked` actions.

    `All` is revoked as a whole. Its other actions would be new grants, and undo another replica group's revocation.
    """
    found = []
    for entry in _custom_entries(acl, "Allow"):
        if entry.resource != resource or not entry.sourceIps:
            continue
        actions = entry.actions or []
        if revoked and "All" in (*revoked, *actions):
            log.warning("revoking a whole rule", extra={"resource": resource, "addresses": ",".join(entry.sourceIps)})
        elif left := [action for action in actions if action not in revoked]:
            found.append(replace(entry, actions=left))
    return found


async def acl_of(session: Session, leader: str, name: str) -> AclInfo | None:
    response = await session.request(leader, RequestCode.AUTH_GET_ACL, {"subject": f"User:{name}"})
    return AclInfo.from_json(response.body) if response.body else None


def allowed_actions(acl: AclInfo | None) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for entry in _custom_entries(acl, "Allow"):
        if not entry.sourceIps:
            found.setdefault(entry.resource, set()).update(entry.actions or ())
    return found


async def users_at(session: Session, broker: str) -> list[UserInfo]:
    """Return one broker's accounts. Apache RocketMQ brokers include the secrets."""
    return decode_body((await session.request(broker, RequestCode.AUTH_LIST_USER)).body or b"[]", list[UserInfo])


async def put_account(
    session: Session, broker: str, user: UserInfo, acl: AclInfo | None, quotas: Mapping[str, int] | None = None
) -> None:
    """Create an account with its policies and quotas. If they are rejected, delete the account again.

    On a broker that does not support quotas, create it without them and log a warning.
    """
    named = {"username": user.username or ""}
    await session.request(broker, RequestCode.AUTH_CREATE_USER, named, user.to_json())
    try:
        if acl is not None and (policies := [policy for policy in acl.policies or () if policy.entries]):
            subject = {"subject": f"User:{user.username}", "verbatim": "true"}
            body = replace(acl, policies=policies).to_json()
            await session.request(broker, RequestCode.AUTH_CREATE_ACL, subject, body)
        for is_later in False, True:  # a broker below feature level 8 still gets the others
            part = {quota: limit for quota, limit in (quotas or {}).items() if (quota in LEVEL_8_QUOTAS) is is_later}
            if part:
                await _put_quotas(session, broker, user.username or "", part)
    except BrokerError:
        await session.request(broker, RequestCode.AUTH_DELETE_USER, named)
        raise


async def _put_quotas(session: Session, broker: str, name: str, quotas: Mapping[str, int]) -> None:
    try:
        await session.request(broker, RequestCode.SET_QUOTAS, {"username": name}, encode_body(quotas))
    except BrokerError as error:
        if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED and error.reason != Reason.LEVEL_TOO_LOW:
            raise
        log.warning(
            "warning: account %s was created without its quotas (%s), because %s does not support them: %s",
            name,
            ", ".join(f"{quota} {limit}" for quota, limit in quotas.items()),
            broker,
            error.remark,
        )

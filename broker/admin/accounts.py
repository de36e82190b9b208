"""Account administration: RocketMQ's ACL 2.0 and ACL 1.0 requests, and the audit trail.

Both ACL versions change the same records in the log (`broker.metadata.accounts`). Responses never contain a secret.

Creating the first account turns authentication on, so it must be an admin. It is created from the broker's own machine,
like any configuration change, or by `initAuthenticationUser`. It raises the replica group's feature level, and is
therefore rejected until every replica has reported that it supports accounts.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from broker.accounts import ACTIONS, Account, Policy, Secret, check_resource, merged
from broker.admin.audit_words import in_words
from broker.auth.plain_acl import read_plain_files, updated_policies
from broker.auth.rights import LOGIN
from broker.cluster.shared_accounts import require_admin_remains, rule_fields, version_op
from broker.config import BrokerConfig
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.accounts import AccountDel, AccountPut, Audited
from broker.metadata.ops import ACCOUNTS_LEVEL, Op
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.replication.base import Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.store.fs import offload
from broker.store.message_store import MessageStore
from trimq.env import Clock
from trimq.remoting.listening import host_of
from trimq.wire.body.account import (
    IN_USE_S,
    REPLACES,
    AclInfo,
    AuditLine,
    PolicyEntry,
    PolicyInfo,
    SecretInfo,
    UserInfo,
    policies_digest,
)
from trimq.wire.body.base import encode_body
from trimq.wire.body.catalog import CLUSTER_WIDE, REVOKED
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode
from trimq.wire.headers.base import Header
from trimq.wire.paging import Page
from trimq.wire.reasons import Reason
from trimq.wire.signature import check_name, check_secret

__all__ = ["AccountAdmin"]

log = logging.getLogger(__name__)

INSPECT_POLICY = Policy("Cluster:*", ("Get",))
"""The rights that `trimq account create --look` grants."""
CREATE_RETRY_S = 1.0


class ListAuditHeader(Header, frozen=True, kw_only=True):
    account: str = ""
    since_ms: int = 0


class AccountAdmin(Component):
    """Administers the accounts of one replica group."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        access: Access,
        peers: Peers,
        accounts_copied: Callable[[], Awaitable[None]],
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._access = access
        self._accounts_copied = accounts_copied
        self._peers = peers

    # --- users

    @route(RequestCode.AUTH_CREATE_USER, destructive=True)
    async def create_user(self, request: Request) -> bytes:
        """Create a user."""
        user = UserInfo.from_json(request.command.body)
        name = _valid(check_name, request.ext.get("username") or user.username or "")
        if not isinstance(user.password, str) or not user.password:
            raise _bad(
                f"user {name} needs a password (responses never contain passwords, so a copied user needs a new one)"
            )
        secret = Secret(_valid(check_secret, user.password), self._clock.wall_ms())
        admin = _is_admin(user) or False
        account = Account(name, (secret,), admin=admin, disabled=_is_disabled(user) or False)
        known = self._find(name)
        if known is not None:
            if _goes_to_every_replica(request) and _same_login(known, account):
                return await self._already_done(request)
            raise _bad(f"user {name} already exists")
        await self.put(account, request, f"created {name}{' as an admin' if admin else ''}")
        return request.success()

    @route(RequestCode.AUTH_UPDATE_USER, destructive=True)
    async def update_user(self, request: Request) -> bytes:
        """Update the fields of a user that the request sets."""
        user = UserInfo.from_json(request.command.body)
        old = self.existing(request.ext.get("username") or user.username or "")
        new, words = old, list[str]()
        if user.rotate is True and [user.password] == [each.text for each in old.secrets[:1]]:
            words.append("secret unchanged")  # a repeated rotation must not revoke the older secret
        elif isinstance(user.password, str) and user.password:
            secret = Secret(_valid(check_secret, user.password), self._clock.wall_ms())
            keep = old.secrets[:1] if user.rotate is True else ()
            new = replace(new, secrets=(secret, *keep))
            words.append("second secret added" if keep else "secret replaced")
        if user.finish is True and len(new.secrets) > 1:
            self._unused(old, forced=user.force is True)
            new = replace(new, secrets=new.secrets[:1])
            words.append("old secret revoked")
        if (admin := _is_admin(user)) is not None:
            new = replace(new, admin=admin)
            words.append("made admin" if admin else "no longer admin")
        if (disabled := _is_disabled(user)) is not None:
            new = replace(new, disabled=disabled)
            words.append("disabled" if new.disabled else "enabled")
        if not words:
            why = f"{old.name} has only one secret" if user.finish is True else "set password, userType or userStatus"
            raise _bad(f"nothing to change: {why}")
        withdrawn = ["admin"] if admin is False else []
        if disabled:
            withdrawn.append("disabled")
        await self.put(new, request, f"changed {old.name}: {', '.join(words)}", withdrawn)
        return request.success()

    @route(RequestCode.AUTH_DELETE_USER, destructive=True)
    async def delete_user(self, request: Request) -> bytes:
        """Delete a user and its policies."""
        return await self._delete(request, request.ext.get("username", ""))

    @route(RequestCode.AUTH_GET_USER, right=LOGIN, destructive=True)
    async def get_user(self, request: Request) -> bytes:
        """Return a user, or an empty body if it does not exist."""
        name = self.own_or_admin(request, request.ext.get("username", ""))
        account = self._state.accounts.by_name.get(name)
        return request.success(body=encode_body(self._user(account)) if account is not None else b"")

    @route(RequestCode.AUTH_LIST_USER, destructive=True)
    async def list_users(self, request: Request) -> bytes:
        """List the users whose names contain `filter`."""
        part = request.ext.get("filter", "")
        page, accounts = Page(request.ext), sorted(self._state.accounts.by_name.items())
        found = page.encoded((name, self._user(each)) for name, each in accounts if part in name)
        return request.success(page.ext, body=encode_body(list(found.values())))

    # --- policies

    @route(RequestCode.AUTH_CREATE_ACL, RequestCode.AUTH_UPDATE_ACL, destructive=True)
    async def put_policies(self, request: Request) -> bytes:
        """Add policies to an account, replacing any existing policy for the same resource."""
        user = AclInfo.from_json(request.command.body)
        account = self._subject(request.ext.get("subject") or user.subject or "")
        await self._require_unchanged(account, request)
        try:
            new = [policy.check() for policy in _policies(user)]
        except ValueError as problem:
            raise _bad(str(problem)) from None
        if not new:
            raise _bad("the request body contains no policy")
        changed = replace(account, policies=merged(account.policies, new, verbatim="verbatim" in request.ext))
        await self.put(changed, request, f"changed {account.name}: {'; '.join(map(str, new))}", _revoked(request))
        return request.success()

    @route(RequestCode.AUTH_DELETE_ACL, destructive=True)
    async def delete_policies(self, request: Request) -> bytes:
        """Delete an account's policies for one resource, or all of them."""
        account = self._subject(request.ext.get("subject", ""))
        await self._require_unchanged(account, request)
        resource, fallback = request.ext.get("resource", ""), _is_fallback(request.ext.get("policyType"))
        named = [policy for policy in account.policies if resource in ("", policy.resource)]
        if resource and not named and REVOKED not in request.ext:  # a revocation reports what it did not find
            _valid(check_resource, resource)
        if fallback is not None:
            named = [policy for policy in named if policy.fallback is fallback]
        elif resource:  # a deletion that does not name the default policies must not lift their denials
            named = [policy for policy in named if policy.allow or not policy.fallback]
        deleted = set(named)
        left = tuple(policy for policy in account.policies if policy not in deleted)
        what = f"changed {account.name}: no policy for {resource or 'any resource'}"
        await self.put(replace(account, policies=left), request, what, _revoked(request, ACTIONS))
        return request.success()

    async def _require_unchanged(self, account: Account, request: Request) -> None:
        """Refuse to replace other policies than the sender has read. Otherwise return without a checkpoint."""
        if REPLACES not in request.ext:
            return
        if request.ext[REPLACES] != policies_digest(_acl(account), request.ext.get("resource", "")):
            await self._admission.settle()  # so that its next read has that change
            text = f"the rights of {account.name} have changed meanwhile: repeat the command"
            raise Refused(ResponseCode.SYSTEM_ERROR, text, Reason.POLICIES_CHANGED.ext)

    @route(RequestCode.AUTH_GET_ACL, right=LOGIN, destructive=True)
    async def get_policies(self, request: Request) -> bytes:
        """Return an account's policies.

        As a trimq extension, if `action` and `resource` are given, return the broker's authorization decision for a
        client at `address`, and the reason.
        """
        subject = request.ext.get("subject", "")
        name = self.own_or_admin(request, subject.removeprefix("User:"))
        account = self._state.accounts.by_name.get(name)
        if account is not None and (action := request.ext.get("action")):
            return request.success(self._decision(account, action, request))
        found = account is not None and account.policies
        return request.success(body=encode_body(_acl(account)) if account is not None and found else b"")

    @route(RequestCode.AUTH_LIST_ACL, destructive=True)
    async def list_policies(self, request: Request) -> bytes:
        """List the policies of the accounts that match the subject and resource filters."""
        subject, resource = request.ext.get("subjectFilter", ""), request.ext.get("resourceFilter", "")
        page = Page(request.ext)
        found = page.encoded(
            (name, _acl(each))
            for name, each in sorted(self._state.accounts.by_name.items())
            if subject in f"User:{name}" and any(resource in policy.resource for policy in each.policies)
        )
        return request.success(page.ext, body=encode_body(list(found.values())))

    # --- ACL 1.0

    @route(RequestCode.UPDATE_AND_CREATE_ACL_CONFIG, destructive=True)
    async def put_plain(self, request: Request) -> bytes:
        """Create an account, or update the given fields. Fields are as in plain_acl.yml, with comma-separated lists."""
        ext = request.ext
        name = _valid(check_name, ext.get("accessKey", ""))
        old = self._find(name)
        if old is None and not ext.get("secretKey"):
            raise _bad(f"account {name} does not exist: pass a secretKey to create it")
        new = old or Account(name, ())
        if secret := ext.get("secretKey"):
            new = replace(new, secrets=(Secret(_valid(check_secret, secret), self._clock.wall_ms()),))
        if "admin" in ext:
            new = replace(new, admin=ext["admin"].lower() == "true")
        try:
            policies = updated_policies(new.policies, ext)
        except ValueError as problem:
            raise _bad(str(problem)) from None
        added = [str(each) for each in policies if each not in new.policies]
        removed = [f"removed: {each}" for each in new.policies if each not in policies]
        changes = "; ".join(added + removed) or "secret or account type"
        new = replace(new, policies=policies)
        await self.put(new, request, f"{'changed' if old else 'created'} {name}: {changes}")
        return request.success()

    @route(RequestCode.DELETE_ACL_CONFIG, destructive=True)
    async def delete_plain(self, request: Request) -> bytes:
        """Delete the account with the given `accessKey`."""
        return await self._delete(request, request.ext.get("accessKey", ""))

    @route(RequestCode.GET_BROKER_CLUSTER_ACL_INFO, destructive=True)
    async def plain_version(self, request: Request) -> bytes:
        """Return the accounts' version in the form of an ACL file version, which tools compare between brokers."""
        trail = self._state.accounts.trail
        version = encode_body({"counter": len(trail), "timestamp": trail[-1].at_ms if trail else 0}).decode()
        return request.success(
            {
                "version": version,
                "allAclFileVersion": "{}",
                "brokerName": self._config.broker_name,
                "brokerAddr": self._replicator.leader.addr,
                "clusterName": self._config.cluster_name,
            }
        )

    @route(RequestCode.UPDATE_GLOBAL_WHITE_ADDRS_CONFIG, destructive=True)
    async def white_addresses(self, request: Request) -> bytes:
        """Reject a global address allowlist, which trimq does not support."""
        raise Refused(
            ResponseCode.BROKER_NOT_EXIST,  # the code that RocketMQ 4.9's tools expect for this failure
            "addresses cannot be exempted from authentication: create an account for the clients instead",
        )

    # --- the audit trail

    @route(RequestCode.LIST_AUDIT, destructive=True)
    async def list_audit(self, request: Request) -> bytes:
        """Return up to 1,000 audit records, newest first, filtered by `account` and `sinceMs`."""
        wanted = ListAuditHeader.from_ext(request.ext)
        found = [
            AuditLine(atMs=each.at_ms, account=each.account, address=each.address, what=in_words(each.what))
            for each in reversed(self._state.accounts.trail)
            if each.at_ms >= wanted.since_ms and wanted.account in ("", each.account)
        ]
        return request.success(body=encode_body(found[:1_000]))

    # --- changing accounts

    async def put(self, account: Account, request: Request | None, what: str, withdrawn: Collection[str] = ()) -> None:
        """Store the account and an audit record. Raises `Refused`, `NotLeading` or `Overloaded`."""
        known = self._find(account.name)
        if account.admin and account.quotas and not (known and known.admin and known.quotas):
            raise _bad(f"{account.name} cannot be an admin and have quotas: give the application its own account")
        if not self._admission.view.tables.accounts.by_name:
            if not account.admin or account.disabled:
                raise _bad("the first account must be an enabled admin, because creating it turns on authentication")
            await self._peers.raise_level(ACCOUNTS_LEVEL, "accounts")
        await self._apply(account.name, account, request, what, withdrawn)

    @leader_task
    async def first(self) -> None:
        """Create the configured accounts that do not exist yet."""
        await self._accounts_copied()
        config, now = self._config, self._clock.wall_ms()
        named = {
            each.user: (Account(each.user, (Secret(each.secret, now),), admin=True), "from the configuration")
            for each in (config.first_account, config.inner_account)
            if each is not None
        }
        if (login := config.monitoring_account) is not None:
            monitoring = Account(login.user, (Secret(login.secret, now),), policies=(INSPECT_POLICY,))
            named[login.user] = monitoring, "from the configuration"
        if config.acl and config.acl_file:
            named = {**await self._import_acl_file(config.acl_file, has_admin=bool(named)), **named}
        while missing := [each for name, each in named.items() if self._find(name) is None]:
            try:
                await self._make(missing)
            except (Refused, Overloaded) as error:
                log.info("cannot create the configured accounts yet", extra={"reason": str(error)})
                await trio.sleep(CREATE_RETRY_S)

    async def _make(self, new: Sequence[tuple[Account, str]]) -> None:
        """Create the accounts in one entry, so that a failover cannot leave a file half imported."""
        await self._peers.raise_level(ACCOUNTS_LEVEL, "accounts")
        ops: list[Op] = []
        for account, why in new:
            what = f"created {account.name}{' as an admin' if account.admin else ''}, {why}"
            ops += [AccountPut(account), Audited("", self._config.node_id, what)]
        await self._admission.apply(ops)
        log.info("accounts created", extra={"accounts": ", ".join(account.name for account, _ in new)})

    async def _import_acl_file(self, path: str, *, has_admin: bool) -> dict[str, tuple[Account, str]]:
        if self._admission.view.tables.accounts.by_name:
            log.info(
                "accounts already exist, ignoring the ACL file: run `trimq account import FILE` to import changes",
                extra={"file": path},
            )
            return {}
        try:
            found = await offload(self._store.fs, partial(read_plain_files, Path(path), self._clock.wall_ms()))
        except (OSError, ValueError) as error:
            log.error("cannot import accounts from the ACL file", extra={"error": str(error)})
            return {}
        for notice in found.notices:
            log.warning("%s", notice)
        if not has_admin and not any(account.admin for account in found.accounts):
            why = "the file has no admin: make one of its accounts an admin, or set initAuthenticationUser"
            log.error("cannot import accounts from the ACL file", extra={"file": path, "error": why})
            return {}
        return {account.name: (account, f"from {path}") for account in found.accounts}

    async def _delete(self, request: Request, name: str) -> bytes:
        if self._find(name) is None and _goes_to_every_replica(request):
            return await self._already_done(request)
        account = self.existing(name)
        await self._apply(account.name, None, request, f"deleted {account.name}")
        return request.success()

    async def _already_done(self, request: Request) -> bytes:
        """Confirm a change that an earlier request has made, once that is committed."""
        await self._admission.settle()
        return request.success()

    async def _apply(
        self, name: str, account: Account | None, request: Request | None, what: str, withdrawn: Collection[str] = ()
    ) -> None:
        """Store an account, or delete it if `account` is None."""
        tables = self._admission.view.tables
        require_admin_remains(tables, name, account)
        ops: list[Op] = [AccountDel(name) if account is None else AccountPut(account)]
        if request is not None and CLUSTER_WIDE in request.ext:
            ops.append(version_op(tables, name, account, withdrawn))
        who = self._access.account_of(request.command) if request else None
        address = request.reply.peer if request else self._config.node_id
        await self._admission.apply([*ops, Audited(who.name if who else "", address, what)])
        log.info("accounts changed", extra={"by": who.name if who else "", "peer": address, "what": what})

    def _unused(self, account: Account, *, forced: bool) -> None:
        for secret in account.secrets[1:]:
            used = self._access.last_use(account.name, secret.since_ms)
            if used is not None and not forced and (ago := trio.current_time() - used) < IN_USE_S:
                raise _bad(
                    f"the older secret of {account.name} was used {ago:.0f} s ago: switch its clients to the new "
                    "secret, or force the change"
                )

    # --- lookup and formatting

    def _find(self, name: str) -> Account | None:
        return self._admission.view.tables.accounts.by_name.get(name)

    def existing(self, name: str) -> Account:
        account = self._find(name)
        if account is None:
            raise _bad(f"user {name[:64]!r} does not exist")
        return account

    def _subject(self, subject: str) -> Account:
        kind, colon, name = subject.partition(":")
        if not colon or kind != "User":
            raise _bad(f"subject must have the form User:NAME, got {subject[:80]!r}")
        return self.existing(name)

    def own_or_admin(self, request: Request, name: str) -> str:
        who = self._access.account_of(request.command)
        if who is not None and not who.admin and who.name != name:
            raise Refused(ResponseCode.NO_PERMISSION, f"{who.name} is not an admin and may only query its own account")
        return name

    def _decision(self, account: Account, action: str, request: Request) -> dict[str, str]:
        kind, _, name = request.ext.get("resource", "").partition(":")
        address = request.ext.get("address") or host_of(request.reply.peer)
        allowed, reason, _ = self._access.decide(account, kind, name, (action,), address)
        return {"allowed": str(allowed).lower(), "why": reason}

    def _user(self, account: Account) -> UserInfo:
        now = trio.current_time()
        secrets = []
        for secret in account.secrets:
            used = self._access.last_use(account.name, secret.since_ms)
            secrets.append(
                SecretInfo(sinceMs=secret.since_ms, unusedMs=-1 if used is None else int(1000 * (now - used)))
            )
        return UserInfo(
            username=account.name,
            userType="Super" if account.admin else "Normal",
            userStatus="disable" if account.disabled else "enable",
            secrets=secrets,
        )


def _bad(text: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, text)


def _goes_to_every_replica(request: Request) -> bool:
    """Return whether the leader gets this request once through each replica, so that a repeat is no mistake.

    Each of Apache's brokers has its own accounts. So RocketMQ's tools send a change to all, and stop at an error.
    """
    return request.command.language != LanguageCode.PYTHON


def _same_login(known: Account, new: Account) -> bool:
    same_secrets = [each.text for each in known.secrets] == [each.text for each in new.secrets]
    return same_secrets and (known.admin, known.disabled) == (new.admin, new.disabled)


def _revoked(request: Request, default: Sequence[str] = ()) -> list[str]:
    """Return the fields of the rights that a request revokes. `default` are their actions if it lists none."""
    ext = request.ext
    named = ext[REVOKED].split(",") if REVOKED in ext else default
    actions = tuple(action for action in ACTIONS if action in named and ext.get("resource"))
    return rule_fields(Policy(ext.get("resource", ""), actions, fallback=_is_fallback(ext.get("policyType")) or False))


def _valid(check: Callable[[str], str], value: str) -> str:
    try:
        return check(value)
    except ValueError as problem:
        raise _bad(str(problem)) from None


def _either(field: str, value: str | None, yes: str, no: str) -> bool | None:
    """Return whether a field has the first of its two values, or None if it is unset. RocketMQ ignores their case."""
    if not value:
        return None
    if value.lower() not in (yes.lower(), no.lower()):
        raise _bad(f"{field} must be {yes} or {no}, got {value[:40]!r}")
    return value.lower() == yes.lower()


def _is_admin(user: UserInfo) -> bool | None:
    return _either("userType", user.userType, "Super", "Normal")


def _is_disabled(user: UserInfo) -> bool | None:
    status = user.userStatus or ""
    if status.lower() in ("enabled", "disabled"):  # earlier releases accepted these
        status = status[:-1]
    return _either("userStatus", status, "disable", "enable")


def _is_fallback(policy_type: str | None) -> bool | None:
    return _either("policyType", policy_type, "Default", "Custom")


def _policies(user: AclInfo) -> list[Policy]:
    return [
        Policy(
            entry.resource,
            tuple(entry.actions or ()),
            tuple(filter(None, entry.sourceIps or ())),
            allow=_allows(entry.decision),
            fallback=_is_fallback(info.policyType) or False,
        )
        for info in user.policies or ()
        for entry in info.entries or ()
    ]


def _allows(decision: str | None) -> bool:
    if decision not in ("Allow", "Deny"):
        raise ValueError(f"decision must be Allow or Deny, got {decision!r:.40}")
    return decision == "Allow"


def _acl(account: Account) -> AclInfo:
    kinds = (("Custom", False), ("Default", True))
    return AclInfo(
        subject=f"User:{account.name}",
        policies=[
            PolicyInfo(policyType=kind, entries=entries)
            for kind, fallback in kinds
            if (entries := _entries([each for each in account.policies if each.fallback is fallback]))
        ],
    )


def _entries(policies: Sequence[Policy]) -> list[PolicyEntry]:
    return [
        PolicyEntry(
            resource=each.resource,
            actions=list(each.actions),
            sourceIps=list(each.addresses),
            decision="Allow" if each.allow else "Deny",
        )
        for each in policies
    ]

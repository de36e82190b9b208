"""Authenticates and authorizes every request before it is served or forwarded.

Accounts are enabled while the replica group has any, or the configuration requires them. Every request must then be
signed. A connection is never trusted because of an earlier request, or one account could act as another, and a deleted
account could keep working. Authorization decisions are cached until an account changes.

A request is checked on the replica to which its client is connected, and again on the leader that serves it, with the
same rules and table. So a handler may trust the `AccessKey` field of its request (`Access.account_of`), and can check a
right that is known only once the message is found (`Access.require`).

A starting replica has the tables of its last snapshot, and already serves reads while it applies the committed entries
to them. It must know before then whether accounts exist (`scan_ahead`), or it would serve unauthenticated clients. The
log's marks record this as of about a second before the end of the log, and the later entries are scanned.
"""

from __future__ import annotations

import hmac
import logging
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import trio

from broker.accounts import CLUSTER, CREATE, DELETE, GET, GROUP, MANAGE, PUB, SEE, SUB, TOPIC, Account, Login
from broker.auth.decisions import Decider
from broker.auth.rights import ADMIN, INSPECT, OPEN, SEND, SEND_ALL, SET_UP_CODES, TO_CLIENTS, Need, Right
from broker.log.requests import Refused
from broker.metadata.accounts import AccountPut
from broker.metadata.ops import decode_payload
from broker.metadata.tables import Tables
from broker.server.throttle import Throttle
from broker.store.entry import EntryKind
from broker.store.errors import StoreError
from trimq.errors import ProtocolError, RecordError
from trimq.logs import ThrottledLog
from trimq.message.names import ANONYMOUS
from trimq.remoting.listening import host_of
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import RequestCode, ResponseCode, code_name
from trimq.wire.command import Command, decode, encode_response
from trimq.wire.reasons import Reason
from trimq.wire.requests import peek_code
from trimq.wire.signature import ACCESS_KEY, SIGNATURE, is_signed

if TYPE_CHECKING:
    from broker.server.request import Request
    from broker.store.commit_log import CommitLog
    from broker.store.message_store import MessageStore

try:
    from broker.auth import fast_login
except ImportError:  # installed without a compiler
    COMPILED = False
else:
    COMPILED = True
    key_of = lru_cache(maxsize=1_024)(fast_login.Key)

__all__ = ["OWN", "Access", "scan_ahead"]

log = logging.getLogger(__name__)

OWN: Final = "0.0.0.0:0"
"""The peer address of requests that replicas send to their leader on their own behalf. No client has it."""
CACHED_MAX: Final = 65_536
_UNPAID: Final = nullcontext()
_OLD_MARK: Final = "accounts"
"""A marker file with which earlier versions recorded that accounts exist. It is never deleted."""

_NAMING: Final = frozenset({"topic", "b", "consumerGroup", "group"})
"""The fields that name a resource and that `read_signed` also extracts."""


_Query = tuple[str, str, str, Sequence[str], str]


class Access:
    """One replica's access control. `accounts` is the applied table; call `changed` after it changes."""

    def __init__(
        self,
        accounts: Mapping[str, Account],
        *,
        cluster: str = "",
        required: bool = False,
        trace_topic: str = "",
        before_login: Callable[[str, str], None] | None = None,
        tables: Tables | None = None,
    ) -> None:
        self.on = False
        """Whether requests are checked at all."""
        self.expected = False
        """Whether the log has accounts that may not be applied to the table yet."""
        self.locked = False
        """Whether the cluster has accounts but this group has none yet (`broker.cluster.account_lock`)."""
        self.neighbour: Callable[[], Access | None] = lambda: None
        """Returns another replica in this process that has the cluster's accounts, if any."""
        self.is_suspended: Callable[[str], bool] = lambda name: False
        """Returns whether another replica group has a change to this account that is still to be applied here."""
        self.has_leader: Callable[[], bool] = lambda: True
        """Returns whether this replica knows a leader, and so hears of changes to accounts."""
        self.on_refused_send: Callable[[str], None] = lambda remark: None
        self.refused = 0
        self._accounts = accounts
        self.throttle = Throttle(accounts)
        self._cluster = cluster
        self._required = required
        self._before_login = before_login
        """Lets extensions check the account and client address of every request. Raises `Refused`."""
        decider = Decider(cluster, trace_topic, tables)
        self.decide, self.is_stable = decider.decide, decider.is_stable
        self._is_exempt = decider.is_exempt
        self._at_best: dict[str, Account] = {}
        self._decisions: dict[_Query, bool] = {}
        self._known: dict[str, dict[bytes, fast_login.Key]] = {}
        """Client address → `read_signed` key of an admitted request → the account's newest secret."""
        self._known_count = 0
        """Number of insertions into `_known`, for all addresses. A repeated insertion counts again."""
        self._used: dict[tuple[str, int], float] = {}
        self._refusal_log = ThrottledLog(log)
        self.changed()

    def changed(self) -> None:
        """Clear the caches after an account or a consumer group was created, changed or deleted."""
        self.on = self._required or self.locked or self.has_accounts()
        self._at_best.clear()
        self._decisions.clear()
        self._known.clear()
        self._known_count = 0

    def has_accounts(self) -> bool:
        return self.expected or bool(self._accounts)

    @property
    def trusts_by_address(self) -> bool:
        """Whether operators' requests are authorized by address, because there is no account to check them against."""
        return not self.on or (self.locked and self.neighbour() is None)

    # --- all requests

    def admitted(self, reply: ReplyTo, frames: Sequence[bytes], rights: Mapping[int, Right]) -> Sequence[bytes]:
        """Return the frames that may be served, given the right for each request code, and reject the others.

        Raises `ProtocolError` for a malformed frame.
        """
        if reply.peer == OWN:
            return frames
        known = self._known.get(host_of(reply.peer))
        if known is None:
            return [frame for frame in frames if self._admits(reply, frame, rights)]
        is_known = fast_login.is_known
        return [frame for frame in frames if is_known(known, frame) or self._admits(reply, frame, rights)]

    def _admits(self, reply: ReplyTo, frame: bytes, rights: Mapping[int, Right]) -> bool:
        command = decode(frame)
        if command.is_response:
            return True
        code = command.code
        if peek_code(frame) != code:
            raise ProtocolError(f"request {code} has an unusual header")
        right = rights.get(code, ADMIN)
        refusal = self._refusal(command, len(frame), reply, right)
        if refusal is None and right is not OPEN and self._before_login is None and self._is_cacheable(command, right):
            self._cache(command, frame, host_of(reply.peer))
        if refusal is not None:
            if refusal.ext != Reason.OVER_QUOTA.ext:
                self.refused += 1
                if right is SEND or right is SEND_ALL:
                    self.on_refused_send(refusal.remark)
            if refusal.code == ResponseCode.NO_PERMISSION and not self.has_leader() and _is_clients(command, right):
                remark = f"this replica has no leader, and its accounts may be outdated: {refusal.remark}"
                refusal = Refused(ResponseCode.SERVICE_NOT_AVAILABLE, remark)
            self._refusal_log.warning("request refused", reply.peer, request=code_name(code), reason=refusal.remark)
            if not command.is_oneway:
                reply.send(
                    encode_response(command.opaque, command.serialize, refusal.code, refusal.ext, refusal.remark)
                )
            return False
        return True

    def _is_cacheable(self, command: Command, right: Right) -> bool:
        """Return whether all requests that name the same resources are also allowed, until `changed` is called."""
        if (account := self.account_of(command)) is not None and account.has_quotas:
            return False
        group = command.ext.get("consumerGroup", "")
        return all(
            (need.by_fields(command) if callable(need.names) else _NAMING.issuperset(need.names))
            and all(self.is_stable(need.kind, name, group) for name in _names(need, command))
            for need in right
        )

    def _cache(self, command: Command, frame: bytes, address: str) -> None:
        """Cache the decision, so that the next equivalent request needs only a signature check."""
        account = self._accounts.get(command.ext.get(ACCESS_KEY, ""))
        read = fast_login.read_signed(frame) if COMPILED else None
        if account is not None and read is not None:
            self._known_count += 1
            if self._known_count > CACHED_MAX:
                self._known.clear()
                self._known_count = 1
            # A request that is signed with an older secret takes the slow path, which records its use.
            self._known.setdefault(address, {})[read[0]] = key_of(account.secrets[0].text)

    def _refusal(self, command: Command, size: int, reply: ReplyTo, right: Right) -> Refused | None:
        try:
            self.check(command, reply.peer, right)
            if right is not OPEN and (account := self.account_of(command)) is not None and account.has_quotas:
                self.throttle.admit(account, command, size, reply)
        except Refused as refusal:
            return refusal.with_traceback(None)  # otherwise a reference cycle keeps the request alive until a GC run
        except ProtocolError as error:
            return Refused(ResponseCode.SYSTEM_ERROR, f"bad header or body: {error}")
        return None

    def check(self, command: Command, peer: str, right: Right) -> None:
        """Raise `Refused` unless the request is signed by an account that has the right."""
        if right is OPEN:
            return
        if self.locked:
            self._check_locked(command, peer, right)
            return
        account = self._login(command)
        if self._before_login is not None:
            try:
                self._before_login(account.name, host_of(peer))
            except Refused as refusal:
                raise Refused(refusal.code, refusal.remark, Reason.LOGIN_FAILED.ext) from None
        if account.admin:
            return
        if right is ADMIN:
            raise _refused(f"{account.name} is not authorized: {code_name(command.code)} needs an admin")
        address = host_of(peer)
        for need in right:
            self._require_need(account, need, command, address)

    def _check_locked(self, command: Command, peer: str, right: Right) -> None:
        """Admit only the requests that set up a group. Without a neighbour, check them as if accounts were disabled."""
        if command.code in SET_UP_CODES:
            if (neighbour := self.neighbour()) is not None:
                neighbour.check(command, peer, INSPECT if right is INSPECT else ADMIN)
                return
            if not self._required or command.code == RequestCode.GROUP_STATUS:
                return
        if not command.ext.get(ACCESS_KEY):
            self._login(command)
        raise Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE,
            "this replica group has no accounts yet and rejects requests until it has them: if this persists, "
            "start all its replicas and run `trimq broker sync` as an admin on one of their machines",
            Reason.AWAITING_ACCOUNTS.ext,
        )

    def _login(self, command: Command) -> Account:
        ext = command.ext
        name = ext.get(ACCESS_KEY)
        if not name or not ext.get(SIGNATURE):
            raise _refused(
                "the request is not signed, but accounts are enabled: give the client an access key and secret "
                "(Java: AclClientRPCHook; trimq: user and secret, or TRIMQ_USER and TRIMQ_SECRET)"
            )
        if self.is_suspended(name):
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this replica is catching up on accounts: try again")
        account = self._accounts.get(name)
        if account is not None and not account.disabled:
            for number, secret in enumerate(account.secrets):
                if is_signed(secret.text, ext, command.body):
                    if number:
                        self._used[name, secret.since_ms] = trio.current_time()
                    return account
        if not self._accounts:
            raise _refused(
                "accounts are enabled, but none has been created: set initAuthenticationUser, or import accounts"
            )
        raise Refused(
            ResponseCode.NO_PERMISSION,
            f"authentication failed for {name[:64]!r}: unknown account, wrong secret, or disabled",
            Reason.LOGIN_FAILED.ext,
        )

    def _require_need(self, account: Account, need: Need, command: Command, address: str) -> None:
        names, group = _names(need, command), command.ext.get("consumerGroup", "")
        if need.kind == CLUSTER:
            names = (self._cluster,)
        elif not names and not need.optional:
            names = ("*",)  # no name means all resources, which only a wildcard pattern matches
        for name in names:
            if self._is_exempt(account, command.code, need.kind, name):
                continue
            if not self._may(account, need.kind, name, need.actions, address, group):
                decision = self.decide(account, need.kind, name, need.actions, address, group)
                if decision.conflict:
                    raise _refused(
                        f"{account.name} is not authorized: {decision.reason}. Choose another name for the "
                        "consumer group, or grant the rights on that one too"
                    )
                if set(need.actions).issubset(MANAGE):
                    grant = f"; {_remedy(account)} --configure {shlex.quote(name)}"
                    raise _lacks_right(
                        f"{account.name} may not {need.actions[0].lower()} {need.kind.lower()} {name}"
                        f" ({decision.reason}): that needs an admin, or a policy that names {need.actions[0]}"
                        + (grant if (need.kind, need.actions[0]) == (GROUP, CREATE) else "")
                    )
                raise _lacks_right(_explain(account, need, name, address))

    # --- connected clients

    def login_of(self, command: Command) -> Login | None:
        """Return a request's login, or None if accounts are disabled. Raises `Refused` if it is no longer valid."""
        if not self.on:
            return None
        account = self._login(command)
        *newer, oldest = account.secrets
        secret = next((each for each in newer if is_signed(each.text, command.ext, command.body)), oldest)
        return Login(account.name, secret.text)

    def _account(self, login: Login | None) -> Account | None:
        account = self._accounts.get(login.name) if login is not None else None
        if login is None or account is None or account.disabled:
            return None
        return account if any(each.text == login.secret for each in account.secrets) else None

    def may_receive(self, login: Login | None, peer: str, command: Command) -> bool:
        """Return whether the broker may send this request to a client with this login."""
        if not self.on:
            return True
        account, right = self._account(login), TO_CLIENTS.get(command.code, ADMIN)
        if account is None or right is ADMIN:
            return account is not None and account.admin
        try:
            for need in right:
                self._require_need(account, need, command, host_of(peer))
        except (Refused, ProtocolError, RecordError):
            return False
        return True

    def may_stay(self, login: Login | None, peer: str, group: str = "", topics: Iterable[str] = ()) -> bool:
        """Return whether a login is still valid and, for a consumer, still has the rights on its group and topics."""
        if not self.on:
            return True
        account, address = self._account(login), host_of(peer)
        return (
            account is not None
            and (not group or self._may(account, GROUP, group, (SUB,), address, ""))
            and all(self._may(account, TOPIC, topic, (SUB,), address, "") for topic in topics)
        )

    # --- individual rights

    def account_of(self, command: Command) -> Account | None:
        """Return the account that sent an admitted request, or None if accounts are disabled."""
        return self._accounts.get(command.ext.get(ACCESS_KEY, "")) if self.on else None

    def paying(self, command: Callable[[], Command], reply: ReplyTo) -> AbstractContextManager[None]:
        """Return the block in which to serve an admitted request. `command` is called if it creates something."""
        if not self.on:
            return _UNPAID
        return self.throttle.payer(lambda: self.account_of(command()), reply)

    def sees(self, request: Request, kind: str, name: str, actions: Sequence[str] = SEE) -> bool:
        """Return whether a listing for this request may include the topic or consumer group."""
        if not self.on:
            return True
        account = self.account_of(request.command)
        return account is not None and self._may(account, kind, name, actions, host_of(request.reply.peer), "")

    def sees_reader(self, request: Request, topic: str, group: str) -> bool:
        """Return whether a listing of a topic's readers may include a group. Whoever manages the topic sees all."""
        return self.sees(request, TOPIC, topic, MANAGE) or self.sees(request, GROUP, group)

    def could_read(self, names: Iterable[str], topic: str) -> bool:
        """Return whether any of these accounts may read a topic from some address, even if it is disabled now.

        If none of them exists, their successor is unknown, and might.
        """
        existing = [name for name in names if name in self._accounts]
        return not existing or any(self._could_read(name, topic) for name in existing)

    def _could_read(self, name: str, topic: str) -> bool:
        if name not in self._at_best:
            self._at_best[name] = self._accounts[name].at_best()
        return self.decide(self._at_best[name], TOPIC, topic, (SUB,), "").allowed

    def require(self, request: Request, action: str, topic: str) -> None:
        """Raise `Refused` unless the sender of an admitted request may do `PUB`, `SUB` or `DELETE` on the topic."""
        peer = request.reply.peer
        if not self.on or peer == OWN:
            return
        account = self.account_of(request.command)
        group = request.ext.get("group", "")
        if account is None or not self._may(account, TOPIC, topic, (action,), host_of(peer), group):
            name = account.name if account else "nobody"
            verb = {PUB: "send to", SUB: "read", DELETE: "delete messages of"}[action]
            raise _lacks_right(f"{name} may not {verb} topic {topic}")

    def may_inspect(self, user: str, secret: str, peer: str) -> bool:
        """Return whether `secret`, in plain text, is valid for `user` and the account may view the cluster's state."""
        account = self._accounts.get(user)
        if account is None or self.is_suspended(user):
            return False
        known = any(hmac.compare_digest(each.text.encode(), secret.encode()) for each in account.secrets)
        if known and self._before_login is not None:
            try:
                self._before_login(user, host_of(peer))
            except Refused:
                return False
        return known and account.may(CLUSTER, self._cluster, (GET,), host_of(peer))

    def admin_secret(self, name: str, peer: str, is_proven: Callable[[str], object]) -> str:
        """Return the secret of an admin that a request proves to know, without a signature. Raises `Refused`."""
        if self.locked or self.is_suspended(name):
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this replica is catching up on accounts: try again")
        account = self._accounts.get(name)
        for secret in account.secrets if account is not None and account.admin and not account.disabled else ():
            if is_proven(secret.text):
                if self._before_login is not None:
                    self._before_login(name, host_of(peer))
                return secret.text
        remark = f"authentication failed for {name[:64]!r}: no such admin, wrong secret, or disabled"
        if name:
            self._refusal_log.warning("request refused", peer, request=RequestCode.POLL_DIRECTORY.name, reason=remark)
        raise Refused(ResponseCode.NO_PERMISSION, remark, Reason.LOGIN_FAILED.ext)

    def last_use(self, name: str, since_ms: int) -> float | None:
        """Return the `trio.current_time()` at which the account last used this older secret here, or None."""
        return self._used.get((name, since_ms))

    def _may(self, account: Account, kind: str, name: str, actions: Sequence[str], address: str, group: str) -> bool:
        if account.admin:
            return not account.disabled
        requested = (account.name, kind, name, actions, f"{address} {group}")
        known = self._decisions.get(requested)
        if known is None:
            if len(self._decisions) >= CACHED_MAX:
                self._decisions.clear()
            known = self.decide(account, kind, name, actions, address, group).allowed
            if self.is_stable(kind, name, group):
                self._decisions[requested] = known
        return known


def _names(need: Need, command: Command) -> Iterable[str]:
    if callable(need.names):
        return need.names(command)
    return [command.ext[field] for field in need.names if command.ext.get(field)]


def _is_clients(command: Command, right: Right) -> bool:
    """Return whether this is a signed request of a producer or consumer, which can try another replica."""
    return bool(command.ext.get(SIGNATURE)) and right is not ADMIN and right is not INSPECT


def _refused(text: str) -> Refused:
    return Refused(ResponseCode.NO_PERMISSION, text)


def _lacks_right(text: str) -> Refused:
    return Refused(ResponseCode.NO_PERMISSION, text, Reason.MISSING_RIGHT.ext)


_WORDS: Final[Mapping[tuple[str, ...], tuple[str, str]]] = {
    (TOPIC, PUB): ("send to topic", "--send"),
    (TOPIC, SUB): ("read topic", "--read"),
    (TOPIC, SUB, CREATE): ("read topic", "--read"),
    (GROUP, SUB): ("use group", "--use"),
}


def _remedy(account: Account) -> str:
    return f"to allow it, run as an admin: trimq account grant {shlex.quote(account.name)}"


def _explain(account: Account, need: Need, name: str, address: str) -> str:
    remedy = _remedy(account)
    if need.kind == CLUSTER:
        return f"{account.name} may not see the state of the cluster; {remedy} --look"
    if (need.kind, name) == (GROUP, ANONYMOUS):
        return f"{name} is reserved for reading without a consumer group: use another group"
    word, option = _WORDS.get((need.kind, *need.actions), (f"see {need.kind.lower()}", "--look"))
    more = "" if option == "--look" else f" {shlex.quote(name)}"
    return f"{account.name} may not {word} {name} from {address}; {remedy} {option}{more}"


async def scan_ahead(
    store: MessageStore, access: Access, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Enable checks if the log has accounts, until their entry is applied to the table or has been truncated."""
    entries, marks = store.log, store.log.marks.values
    if marks.accounts or _OLD_MARK in await store.fs.listdir(""):
        found: int | None = min(marks.dispatched, entries.last.index)
    else:
        found = await _first_account(entries, marks.floor.index + 1)
    access.expected = found is not None
    access.changed()
    task_status.started()
    if found is not None:
        await store.wait_dispatched(found)
        access.expected = False
        access.changed()


async def _first_account(entries: CommitLog, begin: int) -> int | None:
    """Return the index of the first entry that adds an account, or None.

    Also return None if an entry is corrupt or truncated during the scan, because the group will replace it.
    """
    for index in range(max(begin, entries.first_index), entries.last.index + 1):
        try:
            entry = await entries.load(index)
        except (LookupError, StoreError, OSError):
            return None
        if entry.kind != EntryKind.MEMBERSHIP and entry.control:
            _, changes = decode_payload(entry.control)
            if any(isinstance(change, AccountPut) for change in changes):
                return index
    return None

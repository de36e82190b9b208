"""Charges new objects to the account whose request creates them, and enforces its quotas on their number.

Many requests create something on first use, so this looks at the ops, where they all meet. What the broker writes on
its own behalf is not charged, and is never refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

from broker.accounts import Account
from broker.log.requests import Refused
from broker.metadata.charges import CHARGES, Charge, amounts_of
from broker.metadata.groups import KEPT_GROUPS_COUNT
from broker.metadata.ops import LEVEL_7, GroupDel, GroupPut, Op, ProgressDel, ProgressPut, TopicPut
from broker.metadata.row_kinds import SCHEDULES
from broker.metadata.subscriptions import SUBSCRIPTIONS
from broker.metadata.tables import Tables
from trimq.message import names
from trimq.message.imports import REDRIVE_PREFIX
from trimq.message.trace import TRACE_TOPIC
from trimq.wire.body.quotas import Quota
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = [
    "OverQuota",
    "Payer",
    "charged_to",
    "copy_charges",
    "current_payer",
    "lacks_room",
    "lite_charges",
    "on_behalf_of",
    "over_quota",
    "paid_alike",
    "payer_of_group",
    "payer_of_topic",
    "paying_account",
    "require_room",
    "schedule_charges",
    "unpaid",
    "with_charges",
]

_QUOTA_OF_ROW: Final = {SUBSCRIPTIONS.name: Quota.SUBSCRIPTIONS, SCHEDULES.name: Quota.SCHEDULES}
_REMEDIES: Final[Mapping[str, str]] = {
    Quota.KEPT_BYTES: "let consumers finish what its topics keep until done, purge their dead letters",
    Quota.IDEMPOTENCY_KEYS: "wait until some expire, shorten its topics' idempotency window",
}


class OverQuota(Refused):
    """An account has as many of something as its quota allows."""

    def __init__(self, account: Account, quota: str) -> None:
        remark = (
            f"account {account.name} would exceed its quota of {account.limit(quota)} {quota}: "
            f"{_REMEDIES.get(quota, 'remove some')}, or raise it with "
            f"trimq account quota {account.name} --{quota.replace('_', '-')}"
        )
        if quota in (Quota.GROUPS, Quota.SUBSCRIPTIONS):
            remark += f". {KEPT_GROUPS_COUNT}"
        super().__init__(ResponseCode.NO_PERMISSION, remark, Reason.OVER_QUOTA.ext)
        self.quota = quota


class Payer:
    """A block that serves one request. Tasks that it starts inherit it, and pay nothing once it has ended."""

    __slots__ = ("_token", "account", "is_active", "refused", "scanned")

    def __init__(
        self,
        account: Callable[[], Account | None],
        refused: Callable[[str, str], None],
        scanned: Callable[[Account | None, int], bool],
    ) -> None:
        self.account = account
        self.refused = refused
        """Called with the account and quota that refuse the request."""
        self.scanned = scanned
        """Counts the bytes that a filter has skipped for an account. Returns whether that has used up its read rate."""
        self.is_active = False

    def __enter__(self) -> None:
        self.is_active = True
        self._token = _payer.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_active = False
        _payer.reset(self._token)


_payer: ContextVar[Payer | None] = ContextVar("payer", default=None)


@contextmanager
def unpaid() -> Iterator[None]:
    """Return a block in which the broker writes on its own behalf, although a request waits for it."""
    token = _payer.set(None)
    try:
        yield
    finally:
        _payer.reset(token)


def charged_to(account: Account | None) -> Payer:
    """Return a block in which the broker writes for an account, whose request went to another replica group."""
    return Payer(lambda: account, lambda _name, _quota: None, lambda _account, _size: False)


def with_charges(tables: Tables, ops: Sequence[Op]) -> Sequence[Op]:
    """Return the ops, followed by those that record their charges. Raises `OverQuota`."""
    if tables.settings.feature_level < LEVEL_7:
        return ops
    charges = [charge for op in ops for charge in _charges(tables, op, ops)]
    if not charges:
        return ops
    _require_room_for(tables, charges)
    return [*ops, *charges]


def schedule_charges(tables: Tables, key: tuple[int, str], send_rate: int) -> list[Op]:
    """Return the ops that charge a schedule, with its bytes per second, to whoever declares it. Raises `OverQuota`."""
    kind, account = CHARGES[Quota.SCHEDULES], paying_account()
    if tables.settings.feature_level < LEVEL_7 or (not account and tables.rows.get(kind, key) is None):
        return []
    charge = kind.put(key, Charge(account, send_rate=send_rate)) if account else kind.delete(key)
    _require_room_for(tables, [charge])
    return [charge]


def lite_charges(tables: Tables, gid: int, counts: Mapping[str, tuple[int, int]]) -> Sequence[Op]:
    """Return the ops that charge clients' lite subscriptions, given their numbers before and after a change.

    A client counts for the account that last added to them. Raises `OverQuota`.
    """
    if tables.settings.feature_level < LEVEL_7:
        return []
    kind, charges = CHARGES[Quota.LITE_SUBSCRIPTIONS], list[ProgressPut | ProgressDel]()
    for client_id, (before, after) in counts.items():
        known = tables.rows.get(kind, (gid, client_id))
        account = known.account if known else ""
        if after > before:
            account = paying_account() or account
        if account and after != before:
            key = gid, client_id
            count = min(after, (known.objects if known else 0) + after - before)  # the others count for nobody
            if count > 0 or known:
                charges.append(kind.put(key, Charge(account, objects=count)) if count > 0 else kind.delete(key))
    _require_room_for(tables, charges)
    return charges


def copy_charges(tables: Tables, name: str, account: str) -> list[Op]:
    """Return the ops that charge a copied consumer group to the account that pays for it in another replica group.

    No quota refuses a copy, because the replica groups would then disagree.
    """
    if tables.settings.feature_level < LEVEL_7:
        return []
    group = tables.groups.get(name)
    if group is None or not account or payer_of_group(tables, name):
        return []
    return [CHARGES[Quota.GROUPS].put(group.gid, Charge(account))]


def payer_of_group(tables: Tables, name: str) -> str:
    """Return the account for which a consumer group counts, or ""."""
    group = tables.groups.get(name)
    charge = None if group is None else tables.rows.get(CHARGES[Quota.GROUPS], group.gid)
    return charge.account if charge else ""


def payer_of_topic(tables: Tables, tid: int) -> str:
    """Return the account for which a topic counts, or ""."""
    charge = tables.rows.get(CHARGES[Quota.TOPICS], tid)
    return charge.account if charge else ""


def over_quota(account: Account, quota: str) -> OverQuota:
    """Count a refusal of the current request, and return it."""
    if (payer := _payer.get()) is not None:
        payer.refused(account.name, quota)
    return OverQuota(account, quota)


def _require_room_for(tables: Tables, charges: Sequence[ProgressPut | ProgressDel]) -> None:
    if paying_account():
        added = Counter[tuple[str, str]]()
        for charge in charges:
            if isinstance(charge, ProgressPut):
                added.update(amounts_of(charge.kind, charge.value))
            added.subtract(amounts_of(charge.kind, tables.progress.get(charge.kind, charge.key)))
        for (name, quota), count in added.items():
            _require_room(tables, name, quota, count)


def current_payer() -> Payer | None:
    return _payer.get()


def paid_alike(work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
    """Return `work` such that the current request's account pays for it, although another task runs it later."""
    payer = _payer.get()

    async def paid() -> None:
        with nullcontext() if payer is None else Payer(payer.account, payer.refused, payer.scanned):
            await work()

    return paid


@contextmanager
def on_behalf_of(account: Account | None) -> Iterator[None]:
    """Return a block for which `account` pays, if an admin has passed its request on.

    The sender's connection serves other accounts too, so it is left to the sender to count a refusal and pause.
    """
    payer = _payer.get()
    if account is None or payer is None or paying_account():
        yield
        return
    with Payer(lambda: account, lambda _name, _quota: None, payer.scanned):
        yield


def require_room(tables: Tables, quota: Quota, count: int) -> None:
    """Raise `OverQuota` unless the current request may create this many more."""
    _require_room(tables, paying_account(), quota, count)


def _require_room(tables: Tables, name: str, quota: str, count: int) -> None:
    account = tables.accounts.by_name.get(name)
    if account is None or count <= 0 or (limit := account.limit(quota)) is None:
        return
    if tables.progress.total((name, quota)) + count > limit:
        raise over_quota(account, quota)


def lacks_room(tables: Tables, quota: str, count: int) -> bool:
    """Return whether this many more objects would exceed the quota of the request's account. It counts no refusal."""
    account = tables.accounts.by_name.get(paying_account())
    limit = None if account is None else account.limit(quota)
    return account is not None and limit is not None and tables.progress.total((account.name, quota)) + count > limit


def paying_account() -> str:
    """Return the name of the account that made the current request, or "" for an admin or the broker itself."""
    payer = _payer.get()
    account = payer.account() if payer is not None and payer.is_active else None
    return "" if account is None or account.admin else account.name


def _charges(tables: Tables, op: Op, entry: Sequence[Op]) -> Sequence[ProgressPut | ProgressDel]:
    match op:
        case TopicPut() if charge := _topic_charge(tables, op, entry):
            return [charge]
        case GroupPut(gid=gid, name=name) if gid not in tables.groups.by_id and GroupDel(gid, True) not in entry:
            return _group_charges(tables, gid, "" if _is_bookkeeping(tables, name) else paying_account())
        case ProgressPut(kind=SUBSCRIPTIONS.name as kind, key=key):
            if tables.progress.get(kind, key) is None and (account := paying_account()):
                return [CHARGES[Quota.SUBSCRIPTIONS].put(key, Charge(account))]
        case ProgressDel(kind=kind, key=key) if kind in _QUOTA_OF_ROW:
            return [CHARGES[_QUOTA_OF_ROW[kind]].delete(key)]
    return ()


def _group_charges(tables: Tables, gid: int, account: str) -> Sequence[ProgressPut | ProgressDel]:
    """A new group counts for its creator, who also takes over the charges that a deleted one has kept."""
    groups, subscriptions = CHARGES[Quota.GROUPS], CHARGES[Quota.SUBSCRIPTIONS]
    kept = list(tables.rows.keys_of_group(subscriptions, gid))
    if account:
        return [groups.put(gid, Charge(account)), *(subscriptions.put(key, Charge(account)) for key in kept)]
    if not kept and tables.rows.get(groups, gid) is None:
        return ()
    return [groups.delete(gid), *map(subscriptions.delete, kept)]


def _is_bookkeeping(tables: Tables, group: str) -> bool:
    """Return whether clients use this group for reads without a group, or to track another group's redrives."""
    owner = group.removeprefix(REDRIVE_PREFIX)
    if owner == group:
        return group == names.ANONYMOUS
    return not owner.startswith(REDRIVE_PREFIX) and tables.groups.get(owner) is not None


def _topic_charge(tables: Tables, op: TopicPut, entry: Sequence[Op]) -> ProgressPut | None:
    """A topic counts for the account that created it, or that last added queues."""
    kind, queues = CHARGES[Quota.TOPICS], max(op.read_queues, op.write_queues)
    known, charge = tables.topics.by_id.get(op.tid), tables.rows.get(kind, op.tid)
    account = charge.account if charge else ""
    grows = known is None or queues > max(known.read_queues, known.write_queues)
    is_free = queues == 1 and (op.name == TRACE_TOPIC or _serves_a_group(tables, op.name, entry))
    if grows and not is_free and not names.is_reserved(op.name):
        account = paying_account() or account
    return kind.put(op.tid, Charge(account, queues)) if account else None


def _serves_a_group(tables: Tables, topic: str, entry: Sequence[Op]) -> bool:
    """Return whether a topic holds a group's retries or dead letters, which no quota may keep from being stored."""
    group = names.owned_by(topic)
    if not group:
        return False
    _, plus, origin = topic.partition("+")
    if plus and ("+" in origin or tables.topics.get(origin.encode()) is None):
        return False
    is_new = any(isinstance(op, GroupPut) and op.name == group for op in entry)
    return is_new or group == names.QUARANTINE_GROUP or tables.groups.get(group) is not None

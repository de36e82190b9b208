"""How reports and cluster-wide changes alter a record, and what an order alters in a replica group.

A share says what its replica group has, except that the home may *order* some of its fields. The replica group carries
an order out once, and reports whatever still differs. So a change for one broker lasts until the next order for that
field, and an order that cannot be carried out is corrected by a report.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from msgspec import structs

from broker.directory.messages import Report, TopicChange
from broker.log.requests import Refused
from broker.metadata.directory import CREATED, Member, Record, Share, auto_queues
from broker.metadata.topic_rules import change_conflict
from broker.metadata.topics import op_for, topic_of
from trimq.message.permissions import PERM_READ_WRITE
from trimq.wire.body.catalog import kind_conflict
from trimq.wire.codes import ResponseCode

__all__ = ["after_change", "after_orders", "after_report", "require_one_kind"]

FIELDS: Final = ("read_queues", "write_queues", "perm", "filter_type", "sys_flag", "order")
_ATTRIBUTE: Final = "+"
"""Starts the name of an attribute among the ordered fields."""


def after_report(record: Record, group: str, report: Report, members: Mapping[str, Member], now_ms: int) -> Record:
    """Return a record with a replica group's part. A topic that a send has created spreads as if it had been asked for.

    A report that precedes an order is void. The replica group reports again when it has carried that out.
    """
    if record.ordered_ms(group) > report.seen_ms:
        return record
    if report.is_auto_created and isinstance(report.part, Share) and not record.parts:
        others = {name: member for name, member in members.items() if name != group}
        record = _auto_created(report.part, others, report.payer, now_ms)
    return record.with_part(group, report.part)


def after_change(record: Record, change: TopicChange, members: Mapping[str, Member], now_ms: int) -> Record:
    """Return a topic's record after a cluster-wide change. It is equal if nothing changes. Raises `Refused`."""
    if change.is_auto:
        return record if record.parts else _auto_created(change.wanted, members, change.payer, now_ms)
    before = record.shares
    named = [*(FIELDS if change.only is None else change.only)]
    named += [_ATTRIBUTE + key for key in (*change.wanted.attributes, *change.unset)]
    shares, orders = dict(before), dict(record.orders)
    groups = _groups(before, change, members)
    for group in [group for group in groups if group in before]:
        shares[group] = _changed(change.topic, before[group], change.wanted, named)
        if shares[group] != before[group]:
            orders[group] = {**orders.get(group, {}), **dict.fromkeys(named, now_ms)}
    for group in [group for group in groups if group not in before and change.only is None]:
        require_one_kind(change.topic, change.wanted, shares)
        shares[group] = structs.replace(change.wanted, pins_keys=change.wanted.is_compacted)
        orders[group] = {CREATED: now_ms}
    return record if shares == before else Record(shares, orders, change.payer)


def require_one_kind(topic: str, new: Share, others: Mapping[str, Share]) -> None:
    """Raise `Refused` if a new share is of another kind than the others."""
    if problem := kind_conflict(topic, new.kind, {group: share.kind for group, share in others.items()}):
        raise Refused(ResponseCode.INVALID_PARAMETER, problem)


def after_orders(own: Share | None, record: Record, group: str, seen_ms: int) -> Share | None:
    """Return what a replica group's share of a topic becomes by the orders that are later than `seen_ms`."""
    named = {field for field, time_ms in record.orders.get(group, {}).items() if time_ms > seen_ms}
    if not named:
        return own
    wanted = record.shares[group]
    if CREATED in named:
        if own is None:
            return wanted
        named.update(FIELDS, (_ATTRIBUTE + key for key in wanted.attributes))
    return None if own is None else _edited(own, wanted, named)


def _groups(shares: Mapping[str, Share], change: TopicChange, members: Mapping[str, Member]) -> list[str]:
    if change.groups is not None:
        return [group for group in change.groups if group in members]
    if any(each.keeps_its_groups for each in shares.values()):
        return list(shares)
    return [name for name, member in members.items() if not member.is_draining] or list(members)


def _changed(topic: str, share: Share, wanted: Share, named: Collection[str]) -> Share:
    edited = _edited(share, wanted, named)
    known = topic_of(op_for(None, share.put(topic)))
    if edited != share and (problem := change_conflict(known, topic_of(op_for(known, edited.put(topic))))):
        raise Refused(ResponseCode.INVALID_PARAMETER, problem)
    return edited


def _edited(share: Share, wanted: Share, named: Collection[str]) -> Share:
    """No order removes queues, which may have unread messages. Each replica group checks that, on its own request."""
    fields = {field: getattr(wanted, field) for field in FIELDS if field in named}
    if share.renumbers or fields.get("read_queues", share.read_queues) < share.read_queues:
        fields |= {"read_queues": share.read_queues, "write_queues": share.write_queues}
    attributes = {key: value for key, value in share.attributes.items() if _ATTRIBUTE + key not in named}
    attributes |= {key: value for key, value in wanted.attributes.items() if _ATTRIBUTE + key in named}
    return structs.replace(share, attributes=attributes, **fields)


def _auto_created(wanted: Share, members: Mapping[str, Member], payer: str, now_ms: int) -> Record:
    counts = auto_queues(wanted, members)
    shares = {
        group: Share(count, count, PERM_READ_WRITE, sys_flag=wanted.sys_flag, attributes=wanted.attributes)
        for group, count in counts.items()
    }
    return Record(shares, {group: {CREATED: now_ms} for group in shares}, payer) if shares else Record()

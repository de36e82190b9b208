"""How reports and cluster-wide changes alter a record, and what an order alters in a replica group.

A share says what its replica group has, except that the home may *order* some of its fields. The replica group carries
an order out once, and reports whatever still differs. So a change for one broker lasts until the next order for that
field, and an order that cannot be carried out is corrected by a report.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from msgspec import structs

from broker.directory.messages import Report, TopicChange
from broker.log.requests import Refused
from broker.metadata.directory import CREATED, Member, Record, Share, first_shares
from broker.metadata.retention_limits import limit_attributes
from broker.metadata.topic_rules import change_conflict
from broker.metadata.topics import Origin, op_for, topic_of
from trimq.message.lite import EXPIRATION
from trimq.wire.body.catalog import kind_conflict
from trimq.wire.body.topic_config import KEEP_FOR_GROUP, KEEP_UNTIL_DONE
from trimq.wire.codes import ResponseCode

__all__ = ["after_change", "after_orders", "after_report", "deleting_attributes", "require_one_kind"]

QUEUES: Final = ("read_queues", "write_queues")
FIELDS: Final = (*QUEUES, "perm", "filter_type", "sys_flag", "order")
_ATTRIBUTE: Final = "+"
"""Starts the name of an attribute among the ordered fields."""


def after_report(record: Record, group: str, report: Report, members: Mapping[str, Member], stamp: int) -> Record:
    """Return a record with a replica group's part. A topic with an origin spreads as if the home had created it.

    If the home has created it too, the home's settings hold, but the higher number of queues, as no order removes any.
    A report that precedes an order is void. The replica group reports again when it has carried that out.
    """
    if record.last_order(group) > report.seen:
        return record
    if report.origin and isinstance(report.part, Share):
        others = {name: member for name, member in members.items() if name != group}
        if record.parts.keys() <= {group}:
            record = _created(first_shares(report.part, report.origin, others), report.payer, stamp)
        elif report.origin == Origin.TOOL:
            change = TopicChange(topic=report.name[1], wanted=report.part, only=QUEUES, payer=record.payer)
            with suppress(Refused):
                record = after_change(record, change, others, stamp)
    return record.with_part(group, report.part)


def after_change(record: Record, change: TopicChange, members: Mapping[str, Member], stamp: int) -> Record:
    """Return a topic's record after a cluster-wide change. It is equal if nothing changes. Raises `Refused`."""
    if change.is_auto:
        shares = first_shares(change.wanted, Origin.SEND, members)
        return record if record.parts else _created(shares, change.payer, stamp)
    before = record.shares
    named = [*(FIELDS if change.only is None else change.only)]
    named += [_ATTRIBUTE + key for key in (*change.wanted.attributes, *change.unset)]
    shares, orders = dict(before), dict(record.orders)
    groups = _groups(before, change, members)
    for group in [group for group in groups if group in before]:
        shares[group] = _changed(change.topic, before[group], change.wanted, named)
        if shares[group] != before[group]:
            orders[group] = {**orders.get(group, {}), **dict.fromkeys(named, stamp)}
    # Only a replica group's own request finds out whether a compacted topic has keys, which a new share would move.
    may_grow = change.only is None and not any(each.is_compacted for each in before.values())
    for group in [group for group in groups if may_grow and group not in before]:
        require_one_kind(change.topic, change.wanted, shares)
        shares[group] = structs.replace(change.wanted, pins_keys=change.wanted.is_compacted)
        orders[group] = {CREATED: stamp}
    return record if shares == before else Record(shares, orders, change.payer)


def deleting_attributes(before: Mapping[str, str], after: Mapping[str, str]) -> set[str]:
    """Return the attributes by which a change may delete messages: limits, an expiration, and the end of keeping."""
    keeping = (KEEP_UNTIL_DONE, KEEP_FOR_GROUP) if KEEP_UNTIL_DONE in before else ()
    released = {key for key in keeping if key in before and before[key] != after.get(key)}
    expiring = {EXPIRATION} if after.get(EXPIRATION, "-1") not in ("-1", "0") else set()
    return released | expiring | limit_attributes(after).keys()


def require_one_kind(topic: str, new: Share, others: Mapping[str, Share]) -> None:
    """Raise `Refused` if a new share is of another kind than the others."""
    if problem := kind_conflict(topic, new.kind, {group: share.kind for group, share in others.items()}):
        raise Refused(ResponseCode.INVALID_PARAMETER, problem)


def after_orders(own: Share | None, record: Record, group: str, seen: int) -> Share | None:
    """Return what a replica group's share of a topic becomes by the orders that are later than `seen`."""
    named = {field for field, stamp in record.orders.get(group, {}).items() if stamp > seen}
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
    """No order hides or deletes messages. Each replica group checks such a change, on a request of its own."""
    edited = structs.replace(share, **{field: getattr(wanted, field) for field in FIELDS if field in named})
    if share.renumbers or edited.read_queues < max(share.read_queues, edited.write_queues):
        edited = structs.replace(edited, read_queues=share.read_queues, write_queues=share.write_queues)
    keys = {key for key in (*share.attributes, *wanted.attributes) if _ATTRIBUTE + key in named}
    keys -= deleting_attributes(share.attributes, wanted.attributes)
    attributes = {key: value for key, value in share.attributes.items() if key not in keys}
    return structs.replace(edited, attributes=attributes | {k: v for k, v in wanted.attributes.items() if k in keys})


def _created(shares: Mapping[str, Share], payer: str, stamp: int) -> Record:
    return Record(shares, {group: {CREATED: stamp} for group in shares}, payer) if shares else Record()

"""What leaders tell each other. Each long-polls all others, and believes only the responses to its own requests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import structs

from broker.metadata.directory import Header, Member, Name, Part, Record, Share, Subscribed, Versioned, shifted
from broker.metadata.topics import Origin

__all__ = ["PAGE_BYTES", "PAGE_ITEMS", "Decision", "News", "Poll", "Report", "TopicChange"]

PAGE_ITEMS: Final = 256
PAGE_BYTES: Final = 256 << 10
"""A page of records or reports ends at either limit."""


class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """A replica group's part of a record, as it is now. None means that it does not have the object."""

    name: Name
    part: Part | None
    seen: int = 0
    """It has carried out the orders up to this `Header.stamp`."""
    origin: Origin | None = None
    """For a new topic that the other replica groups are to get."""
    payer: str = ""
    """The account that pays for that."""


class TopicChange(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A cluster-wide creation or change of a topic."""

    topic: str
    wanted: Share
    """Its attributes are those to set."""
    unset: tuple[str, ...] = ()
    """The attributes to remove."""
    only: tuple[str, ...] | None = None
    """If given, no share is created, and only these fields of `wanted` count beside the attributes."""
    groups: tuple[str, ...] | None = None
    """By default, all replica groups that are not drained."""
    is_auto: bool = False
    """Create it as a first send would, unless some replica group has it."""
    payer: str = ""


class Decision(msgspec.Struct, frozen=True, omit_defaults=True):
    """The home's response to a `TopicChange`."""

    stamp: int = 0
    """A copy with this stamp has the change."""
    refusal: str = ""


class Poll(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A request for news. It is held until there are some."""

    group: str
    receiver: str
    """The cluster and the replica group that are asked, since another may have taken over their address."""
    header: Header | None = None
    """That of the sender's copy."""
    seen: str = ""
    """The `mark` of the last response."""
    reports_after: str = ""
    records_after: str = ""
    """The `next_records` of the last response. Then the response has only the next page of records."""
    accounts_after: str | None = None
    """If given, the response has only the next page of the receiver's own accounts, as `reports`."""


class News(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The response to a `Poll`."""

    mark: str = ""
    member: Member = Member()
    """The replica group that responds."""
    header: Header | None = None
    records: tuple[tuple[Name, Record], ...] = ()
    """If `header` is newer than the poll's, a page of the records that may differ."""
    is_whole: bool = False
    """Whether the pages list all records."""
    next_records: str = ""
    reports: tuple[Report, ...] = ()
    next_reports: str = ""
    changes: Mapping[str, TopicChange] = msgspec.field(default_factory=dict)
    """By id, the changes for which it awaits the home's decision."""
    decisions: Mapping[str, Decision] = msgspec.field(default_factory=dict)
    """From the home, its decisions on the changes of the poll's sender."""
    now_ms: int = 0
    held_ms: int = 0

    def in_own_time(self, sent_ms: int, received_ms: int) -> News:
        """Convert the parts' times to the receiver's clock. They come out a little early, which skips no message."""
        earliest_ms = min(sent_ms + self.held_ms, received_ms)
        if earliest_ms - 1 <= self.now_ms <= received_ms:
            return self
        skew_ms = earliest_ms - 1 - self.now_ms
        records = tuple(
            (
                name,
                structs.replace(record, parts={group: _later(part, skew_ms) for group, part in record.parts.items()}),
            )
            for name, record in self.records
        )
        reports = tuple(structs.replace(each, part=each.part and _later(each.part, skew_ms)) for each in self.reports)
        return structs.replace(self, records=records, reports=reports)


def _later(part: Part, skew_ms: int) -> Part:
    match part:
        case Versioned(version=version):
            return structs.replace(part, version=structs.replace(version, since_ms=shifted(version.since_ms, skew_ms)))
        case Subscribed(subscription=subscription):
            subscription = structs.replace(subscription, sinceMs=shifted(subscription.sinceMs, skew_ms))
            return structs.replace(part, subscription=subscription, time_ms=shifted(part.time_ms, skew_ms))
    return part

"""A replica group's copy of the directory (`broker.directory`), stored as rows.

A record describes one object, such as a topic, and has a *part* for each replica group that has it. Release 0.4 stores
these rows and ignores them, so they need no feature level.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

import msgspec
from msgspec import structs

from broker.metadata.catalog_versions import Fields, Version
from broker.metadata.ops import TopicPut
from broker.metadata.rows import NUMBER, RowKind, Rows, SingleRow, packed
from broker.metadata.rows import Part as KeyPart
from broker.metadata.topics import Origin
from trimq.message.permissions import PERM_READ_WRITE, PERM_WRITE
from trimq.wire.body.catalog import TOPIC, topic_kind
from trimq.wire.body.subscriptions import SubscriptionRecord
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, STRICT_ORDER

__all__ = [
    "BINDING",
    "CREATED",
    "HEADER",
    "OWNER",
    "RECORDS",
    "UNRECORDED",
    "Bound",
    "Header",
    "Member",
    "Name",
    "Part",
    "Record",
    "Share",
    "Subscribed",
    "Versioned",
    "first_shares",
    "shares_elsewhere",
    "shifted",
]

BINDING: Final = "binding"
CREATED: Final = ""
"""The key in `Record.orders` for the creation of a share."""

Name: TypeAlias = tuple[str, str]
"""A record's kind and name. That of a subscription is its consumer group and its topic, with a space between them."""


class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    """A replica group of the cluster."""

    address: str = ""
    is_foreign: bool = False
    """Whether it has no part in the directory, like a broker of Apache's or of release 0.4."""
    is_draining: bool = False
    is_writable: bool = True
    auto_queues: int = 0
    """The most queues that it gives a topic which is created automatically, or 0 if it creates none."""


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a whole copy. Its times are those of the home's clock, and are only compared."""

    home: str
    generation: int
    """Rises whenever another replica group becomes the home."""
    since_ms: int
    """When the generation began."""
    epoch: str = ""
    """Names the changes of one leader of the home, whose successor may lack the last of them."""
    previous: tuple[str, int] = ("", 0)
    """The epoch and the revision that this epoch continues."""
    revision: int = 0
    stamp: int = 0
    """Rises with every revision. It has the generation in its high bits, and the home's time in the others."""
    groups: Mapping[str, Member] = msgspec.field(default_factory=dict)

    @property
    def members(self) -> dict[str, Member]:
        return {name: each for name, each in self.groups.items() if not each.is_foreign}

    def addresses(self, own: str) -> dict[str, str]:
        """Return an address of each other replica group that has had one."""
        return {name: each.address for name, each in self.groups.items() if each.address and name != own}

    def is_newer_than(self, other: Header | None) -> bool:
        """Of two homes with one generation, the earlier stays. Otherwise a new replica group could take over."""
        return other is None or self._rank > other._rank

    @property
    def _rank(self) -> tuple[int, int, str, int, str]:
        return self.generation, -self.since_ms, self.home, self.stamp, self.epoch

    def continues(self, other: Header) -> bool:
        """Return whether this copy is known to have every change that an older one has."""
        epoch, last = self.previous
        return other.epoch == self.epoch or (other.epoch == epoch and other.revision <= last)


class Share(msgspec.Struct, frozen=True, omit_defaults=True, tag="share"):
    """A topic in one replica group."""

    read_queues: int
    write_queues: int
    perm: int
    filter_type: int = 0
    sys_flag: int = 0
    order: bool = False
    attributes: Mapping[str, str] = msgspec.field(default_factory=dict)
    renumbers: bool = False
    """Whether it has logical queues."""
    pins_keys: bool = False

    @property
    def kind(self) -> str:
        return topic_kind(self.attributes, logical=self.renumbers)

    @property
    def is_compacted(self) -> bool:
        return self.attributes.get(CLEANUP_POLICY) == COMPACTION

    @property
    def keeps_its_groups(self) -> bool:
        """Whether the topic gets further replica groups only if they are named, because that moves its keys."""
        return self.is_compacted or self.attributes.get(STRICT_ORDER) == "true"

    def key_queues(self, member: Member) -> int:
        """Return the number of its queues in the topic's key map."""
        return self.write_queues if self.pins_keys or (self.perm & PERM_WRITE and member.is_writable) else 0

    def put(self, name: str) -> TopicPut:
        """Return these settings as an op, without an id."""
        counts = self.read_queues, self.write_queues
        return TopicPut(0, name, *counts, self.perm, self.filter_type, self.sys_flag, self.order, dict(self.attributes))


class Versioned(msgspec.Struct, frozen=True, omit_defaults=True, tag="versioned"):
    """An account or a consumer group in one replica group."""

    version: Version
    fields: Fields | None = None
    payer: str = ""
    """The account for whose quota a consumer group counts."""
    is_deleted: bool = False
    """Whether the version is all that is left of a consumer group."""


class Subscribed(msgspec.Struct, frozen=True, omit_defaults=True, tag="subscribed"):
    """A subscription in one replica group."""

    subscription: SubscriptionRecord
    time_ms: int
    """Its creation, or a time after the consumer group's last deletion if that is unknown."""
    generation: int = 0
    """That of its consumer group."""
    payer: str = ""


class Bound(msgspec.Struct, frozen=True, omit_defaults=True, tag="bound"):
    """A consumer group's binding to the lite topics of a parent, in one replica group."""

    parent: str
    generation: int = 0


Part: TypeAlias = Share | Versioned | Subscribed | Bound


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """One object. A record without parts is not stored."""

    parts: Mapping[str, Part] = msgspec.field(default_factory=dict)
    orders: Mapping[str, Mapping[str, int]] = msgspec.field(default_factory=dict)
    """For a topic: replica group → field of its share → the `Header.stamp` at which the home last set that."""
    payer: str = ""
    """The account that pays for the queues of the last order."""

    @property
    def shares(self) -> dict[str, Share]:
        return {group: part for group, part in self.parts.items() if isinstance(part, Share)}

    def last_order(self, group: str) -> int:
        """Return the stamp of the last order to a replica group, or 0."""
        return max(self.orders.get(group, {}).values(), default=0)

    def with_part(self, group: str, part: Part | None) -> Record:
        if part is not None:
            return structs.replace(self, parts={**self.parts, group: part})
        parts = {name: each for name, each in self.parts.items() if name != group}
        orders = {name: each for name, each in self.orders.items() if name != group}
        return Record(parts, orders, self.payer) if parts else Record()


RECORDS: Final = RowKind[Name, Record]("directory", (KeyPart.TEXT, KeyPart.TEXT), packed(Record), separator=":")
HEADER: Final = SingleRow("directory header", "header", packed(Header))
UNRECORDED: Final = RowKind[int, int]("unrecorded topic", (KeyPart.TOPIC,), NUMBER)
"""What `Topics.spreading` has while the home is slow to record it, for the next leader."""
OWNER: Final = SingleRow("directory header", "owner", packed(str))
"""The name of the replica group whose copy this is."""


def first_shares(wanted: Share, origin: Origin, members: Mapping[str, Member]) -> dict[str, Share]:
    """Return a new topic's shares. A send's has the default queues, unless it is a task's, which has attributes."""
    active = {name: each.auto_queues for name, each in sorted(members.items()) if not each.is_draining}
    if origin == Origin.TOOL:
        return dict.fromkeys(active, wanted)
    count = wanted.write_queues
    counts = {name: count if wanted.attributes else min(count, most) for name, most in active.items() if most}
    return {
        name: Share(queues, queues, PERM_READ_WRITE, sys_flag=wanted.sys_flag, attributes=wanted.attributes)
        for name, queues in counts.items()
    }


def shares_elsewhere(rows: Rows, topic: str) -> dict[str, Share]:
    """Return a topic's shares in the other replica groups, whether or not those are running."""
    record = rows.get(RECORDS, (TOPIC, topic))
    return {} if record is None else record.with_part(rows.single(OWNER) or "", None).shares


def shifted(time_ms: int, skew_ms: int) -> int:
    """Convert a time of another replica group's clock. 0 stands for no time, and stays 0."""
    return max(1, time_ms + skew_ms) if time_ms else 0

"""Bodies of sends with an idempotency key (code 9099), and of the hand-over of keys between replica groups (9098).

The request of 9099 has the body of an atomic send. Its response is a `StoredOnce`, or with NOT_LEADER_FOR_QUEUE the
topic's `Placement`.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import field

from trimq.wire.body.base import Body

__all__ = [
    "BODIES",
    "DIFFERENT",
    "DIGEST_LENGTH",
    "KEY_MAX",
    "SAME",
    "WINDOW",
    "WINDOW_DEFAULT_MS",
    "WINDOW_MAX_MS",
    "KeyPage",
    "Placement",
    "StoredOnce",
    "StoredRow",
    "digest_of_bodies",
]

KEY_MAX: Final = 256
"""The longest key, in characters."""
DIGEST_LENGTH: Final = 16
WINDOW: Final = "idempotency.window"
"""The topic attribute for how long a key is remembered."""
WINDOW_DEFAULT_MS: Final = 600_000
WINDOW_MAX_MS: Final = 86_400_000
BODIES: Final = "bodies"
"""The field of a response that compares the request's bodies with the stored ones. It is absent if nobody can tell."""
SAME: Final = "same"
DIFFERENT: Final = "different"


def digest_of_bodies(bodies: Iterable[bytes | memoryview]) -> str:
    """Return what a broker remembers of the uncompressed bodies of a send, to compare a repeat with it."""
    digest = sha256()
    for body in bodies:
        digest.update(len(body).to_bytes(4))
        digest.update(body)
    return digest.hexdigest()[:DIGEST_LENGTH]


class Placement(Body, frozen=True, kw_only=True):
    """The queues over which a topic's keys are spread, including those of replica groups that are down."""

    groups: tuple[tuple[str, int], ...] = ()
    """Each replica group with its number of writable queues, sorted."""
    owners: tuple[str, ...] = ()
    """Instead, the owner of each logical queue."""

    @property
    def checksum(self) -> int:
        return crc32(self.to_json())

    @property
    def members(self) -> set[str]:
        return {*self.owners, *(group for group, _ in self.groups)}

    def queues(self) -> list[tuple[str, int]]:
        """Return the replica group and number of each queue, in the order that order keys use."""
        if self.owners:
            return [(group, number) for number, group in enumerate(self.owners)]
        return [(group, number) for group, count in self.groups for number in range(count)]


class StoredRow(NamedTuple):
    """Where one message was stored."""

    id: str
    topic: str
    group: str
    """The replica group, or the name under which clients address logical queues."""
    queue: int
    offset: int
    offset_id: str
    recall_handle: str


class StoredOnce(Body, frozen=True, kw_only=True):
    """The receipts of the first send with a key."""

    rows: tuple[StoredRow, ...]


class KeyPage(Body, frozen=True, kw_only=True):
    """Some of a replica group's keys for one topic."""

    keys: tuple[tuple[str, int, tuple[StoredRow, ...]], ...] = ()
    """Each key's digest, the milliseconds for which it is still remembered, and its receipts."""
    bodies: dict[str, str] = field(default_factory=dict)
    """By a key's digest, that of its bodies."""
    next: int = 0
    """Where the next page starts, or 0 after the last."""

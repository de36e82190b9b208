"""The versions of the accounts and consumer groups that had a cluster-wide change (decision 0027).

An object is a set of *fields*: one for each setting or right. A field that was since changed in this replica group
alone no longer matches the digest in its version, and that value is not passed on.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from hashlib import sha256
from typing import Final, NamedTuple, TypeAlias

import msgspec

from broker.metadata.rows import NUMBER, Part, RowKind, SingleRow, packed

__all__ = ["FORGOTTEN_UNTIL", "VERSIONS", "Fields", "Version", "changed_fields", "digest_of"]

Fields: TypeAlias = Mapping[str, int | str]
"""An object's values by field. A field that is not set is absent."""


class Stamp(NamedTuple):
    """The version of one field. The greater stamp wins, so the digest decides between concurrent changes."""

    changes: int
    digest: str
    value: int | str | None = None
    """Kept for settings, so that they can still be passed on after a local change. Never a secret."""


_UNCHANGED: Final = Stamp(0, "")


class Version(msgspec.Struct, frozen=True, omit_defaults=True):
    """The version of an account or consumer group. It outlives the object, as its tombstone."""

    generation: int = 0
    """Rises when the object is deleted, and when an account is created. Edits of earlier generations are void."""
    identity: str = ""
    """Distinguishes two creations or deletions that did not know of each other."""
    since_ms: int = 0
    """When the generation began, by this replica group's clock. It never decides which version wins."""
    stamps: Mapping[str, Stamp] = msgspec.field(default_factory=dict)
    copied: str = ""
    """The identity of another generation, whose settings this replica group copied before it learned of it."""
    dropped: tuple[int, str] = (0, "")
    """The generation and identity of a consumer group's last deletion that kept no offsets."""

    def supersedes(self, other: Version) -> bool:
        """Return whether this is the version of a later object with the same name."""
        return (self.generation, self.identity) > (other.generation, other.identity)

    def edited(self, before: Fields, after: Fields, named: Collection[str] = ()) -> Version:
        """Return the version after an edit. `named` settings count even if they had that value already."""
        stamps, changed = dict(self.stamps), changed_fields(before, after)
        for field in sorted({*changed, *named}):
            stamp, digest = stamps.get(field, _UNCHANGED), digest_of(after.get(field))
            if field in changed or stamp.digest != digest:
                stamps[field] = Stamp(stamp.changes + 1, digest, after.get(field) if field in named else None)
        return msgspec.structs.replace(self, stamps=stamps)

    def withdrawn(self, after: Fields, fields: Collection[str]) -> Version:
        """Return the version after an edit that takes access away, even if these fields had their value already.

        It adds two changes, and so wins against a grant that this replica group has not seen.
        """
        stamps = dict(self.stamps)
        for field in fields:
            value = after.get(field)
            stamps[field] = Stamp(stamps.get(field, _UNCHANGED).changes + 2, digest_of(value), value)
        return msgspec.structs.replace(self, stamps=stamps)

    def merged(self, fields: Fields, other: Version, other_fields: Fields) -> tuple[Version, Fields]:
        """Return the version and the fields with the newer edits of another copy of the same object."""
        stamps, values = dict(self.stamps), dict(fields)
        for field, stamp in other.stamps.items():
            known, value = stamps.get(field, _UNCHANGED), other_fields.get(field)
            if stamp[:2] <= known[:2]:
                continue
            if stamp.digest != digest_of(value):  # the other copy has had a local change since
                value = stamp.value
                if stamp.digest != digest_of(value):
                    continue
            stamps[field] = stamp
            if value is None:
                values.pop(field, None)
            else:
                values[field] = value
        return msgspec.structs.replace(self, stamps=stamps), values


def changed_fields(before: Fields, after: Fields) -> set[str]:
    return {field for field in {*before, *after} if before.get(field) != after.get(field)}


def digest_of(value: int | str | None) -> str:
    return sha256(msgspec.json.encode(value)).hexdigest()[:16]


VERSIONS: Final = RowKind[tuple[str, str], Version]("version", (Part.TEXT, Part.TEXT), packed(Version), separator=":")
"""By the kind of catalog entry and its name. Earlier releases store these rows, and their changes count as local."""
FORGOTTEN_UNTIL: Final = SingleRow("forgotten versions", "until", NUMBER)
"""The time of the newest deletion of a consumer group whose version is no longer kept."""

"""The rows that remember idempotency keys, and the window of a topic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from broker.metadata.rows import FLAG, NUMBER, Part, RowKind, SingleRow, as_bytes, packed
from trimq import typed_values
from trimq.wire.body.once import WINDOW, WINDOW_DEFAULT_MS, WINDOW_MAX_MS, Placement, StoredRow

__all__ = ["KEYS", "KEYS_ADOPTED", "KEY_TIME", "PLACEMENTS", "KeyPlacement", "RememberedKey", "window_ms"]


class RememberedKey(NamedTuple):
    until_ms: int
    """On the clock of `KEY_TIME`."""
    rows: tuple[StoredRow, ...]
    is_copy: bool = False
    """Whether another replica group has handed it over. It then counts for that one's limit."""
    account: str = ""
    """The account for whose quota it counts. This and `bodies` need `LEVEL_8`."""
    bodies: str = ""
    """The digest of its messages' bodies, if that is known."""

    @property
    def weight(self) -> int:
        return 0 if self.is_copy else len(self.rows)


class KeyPlacement(NamedTuple):
    placement: Placement
    is_ready: bool
    """Whether the other replica groups have handed over their keys, and accept no other placement."""


def _encode_key(key: RememberedKey) -> bytes:
    """Release 0.4 reads only a row of three fields."""
    return msgspec.msgpack.encode(key if key.account or key.bodies else key[:3])


KEYS: Final = RowKind[tuple[int, str], RememberedKey](
    "idempotency key",
    (Part.TOPIC, Part.TEXT),
    as_bytes(_encode_key, msgspec.msgpack.Decoder(RememberedKey).decode),
)
"""By topic, and by a digest of the account and the key."""
KEY_TIME: Final = SingleRow("idempotency", "time", NUMBER)
"""How long leaders have held keys, in milliseconds, as last written. No wall clock affects it."""
PLACEMENTS: Final = RowKind[int, KeyPlacement]("key placement", (Part.TOPIC,), packed(KeyPlacement))
KEYS_ADOPTED: Final = RowKind[int, bool]("keys adopted", (Part.TOPIC,), FLAG)
"""The topics whose keys a drain has handed over, until this replica group is in their placement again."""


def window_ms(attributes: Mapping[str, str]) -> int:
    """Return for how long a topic remembers keys. Raises `ValueError`."""
    if WINDOW not in attributes:
        return WINDOW_DEFAULT_MS
    found = typed_values.milliseconds(attributes[WINDOW])
    if not 1_000 <= found <= WINDOW_MAX_MS:
        raise ValueError(f"{attributes[WINDOW]!r} is not between 1s and 1d")
    return found

"""Rows: typed state that needs no log operation of its own.

A `RowKind` declares a stored name, the parts of its key and the encoding of its value. It builds the ops that change
its rows, and `Rows` reads them. The key's parts also determine which consumer group and topic own a row. From
`LEVEL_7` on, a row is deleted with either of them.

Every kind is listed in `row_kinds.py`, and its rows are stored in the progress table (`progress.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from broker.metadata.groups import Groups
from broker.metadata.ops import ProgressDel, ProgressPut, Scalar, tid_of
from broker.metadata.progress import Key, Owner, Progress
from broker.metadata.topics import Topic, Topics

__all__ = ["FLAG", "NUMBER", "Codec", "Part", "RowKind", "Rows", "SingleRow", "as_bytes", "packed"]

K = TypeVar("K")
V = TypeVar("V")


class Part(Enum):
    """The meaning of one part of a key. All but `NUMBER` and `TEXT` name an owner of the row."""

    GROUP = auto()
    """The id of a consumer group."""
    GROUP_OFFSETS = auto()
    """The id of a consumer group, for a row that a deleted group keeps if it keeps its offsets."""
    TOPIC = auto()
    """The id of a topic."""
    QUEUE = auto()
    """The key of a queue. Its topic owns the row."""
    TOPIC_NAME = auto()
    """The name of a topic that exists."""
    TOPIC_NAME_OR_PATTERN = auto()
    """A pattern, or the name of a topic that need not exist yet."""
    NUMBER = auto()
    TEXT = auto()


_TEXTS: Final = (Part.TOPIC_NAME, Part.TOPIC_NAME_OR_PATTERN, Part.TEXT)


@dataclass(frozen=True)
class Codec(Generic[V]):
    """Converts a value to and from its stored form."""

    encode: Callable[[V], Scalar]
    decode: Callable[[Scalar], V]


NUMBER: Final = Codec[int](int, int)
FLAG: Final = Codec[bool](int, bool)


def as_bytes(encode: Callable[[V], bytes], decode: Callable[[bytes], V]) -> Codec[V]:
    """Return the codec of a value that is stored as bytes."""
    return Codec(encode, cast(Callable[[Scalar], V], decode))


def packed(value_type: type[V]) -> Codec[V]:
    """Return the codec that stores a value as MessagePack. The type must be immutable, because readers share values.

    The cache saves decoding a large value once per queue. It is small, because it keeps the values of deleted rows.
    """
    return as_bytes(msgspec.msgpack.encode, lru_cache(maxsize=256)(msgspec.msgpack.Decoder(value_type).decode))


@dataclass(frozen=True)
class RowKind(Generic[K, V]):
    """A kind of row, with keys of type `K` and values of type `V`.

    A key of one part is a plain number or string. A key of several is a tuple, and is stored as a string in which only
    the last part may contain the separator.
    """

    name: str
    key: tuple[Part, ...]
    value: Codec[V]
    separator: str = " "

    def put(self, key: K, value: V) -> ProgressPut:
        """Return the op that stores a row."""
        return ProgressPut(self.name, self.encode_key(key), self.value.encode(value))

    def delete(self, key: K) -> ProgressDel:
        """Return the op that deletes a row, if it exists. It needs `LEVEL_4`."""
        return ProgressDel(self.name, self.encode_key(key))

    def encode_key(self, key: K) -> Key:
        if isinstance(key, tuple):
            return self.separator.join(map(str, key))
        return cast(Key, key)

    def decode_key(self, stored: Key) -> K:
        if len(self.key) == 1:
            return cast(K, stored)
        return cast(K, self._split(stored))

    def owners(self, stored: Key) -> list[Owner]:
        """Return the owners of the row with this stored key. Raises `ValueError` if the key has another form."""
        owners: list[Owner] = []
        for part, value in zip(self.key, self._split(stored), strict=True):
            if part is Part.QUEUE:
                owners.append((Part.TOPIC, tid_of(int(value))))
            elif part not in (Part.NUMBER, Part.TEXT):
                owners.append((part, value))
        return owners

    def _split(self, stored: Key) -> tuple[Key, ...]:
        texts = str(stored).split(self.separator, len(self.key) - 1)
        return tuple(text if part in _TEXTS else int(text) for part, text in zip(self.key, texts, strict=True))


@dataclass(frozen=True)
class SingleRow(Generic[V]):
    """A row that a replica group has at most once. It has a fixed key and no owner."""

    name: str
    key: str
    value: Codec[V]

    def put(self, value: V) -> ProgressPut:
        """Return the op that stores the row."""
        return ProgressPut(self.name, self.key, self.value.encode(value))


class Rows:
    """Reads the rows of the applied state, or of the leader's view. Listings are copies, and scan no other rows."""

    __slots__ = ("_table",)

    def __init__(self, table: Progress) -> None:
        self._table = table

    def get(self, kind: RowKind[K, V], key: K) -> V | None:
        stored = self._table.get(kind.name, kind.encode_key(key))
        if stored is None:
            return None
        return kind.value.decode(stored)

    def single(self, row: SingleRow[V]) -> V | None:
        stored = self._table.get(row.name, row.key)
        if stored is None:
            return None
        return row.value.decode(stored)

    def all(self, kind: RowKind[K, V]) -> dict[K, V]:
        """Return all rows of a kind."""
        return self._listed(kind, None)

    def of_group(self, kind: RowKind[K, V], gid: int) -> dict[K, V]:
        """Return a consumer group's rows of a kind."""
        return self._listed(kind, _group_owner(kind, gid))

    def keys_of_group(self, kind: RowKind[K, V], gid: int) -> Iterator[K]:
        """Return the keys of `of_group`, decoded one at a time."""
        return map(kind.decode_key, self._table.keys(kind.name, _group_owner(kind, gid)))

    def keys(self, kind: RowKind[K, V]) -> Iterator[K]:
        """Return the keys of `all`, decoded one at a time."""
        return map(kind.decode_key, self._table.keys(kind.name, None))

    def stored_keys_of_topic(self, kind: RowKind[K, V], tid: int) -> list[Key]:
        """Return the keys of `of_topic` without decoding them, which is fast."""
        return self._table.keys(kind.name, (Part.TOPIC, tid))

    def count(self, kind: RowKind[K, V], *, tid: int | None = None) -> int:
        """Return the number of rows in `all`, or in `of_topic`."""
        return len(self._table.keys(kind.name, None if tid is None else (Part.TOPIC, tid)))

    def groups(self) -> list[int]:
        """Return the ids of the consumer groups, existing or not, that have rows of `Part.GROUP`."""
        return [owner[1] for owner in self._table.all_owners() if isinstance(owner, tuple) and owner[0] is Part.GROUP]

    def of_topic(self, kind: RowKind[K, V], tid: int) -> dict[K, V]:
        """Return the rows of a kind whose key has this topic's id, or the key of one of its queues."""
        return self._listed(kind, (Part.TOPIC, tid))

    def of_topic_name(self, kind: RowKind[K, V], name: str) -> dict[K, V]:
        """Return the rows of a kind whose `Part.TOPIC_NAME_OR_PATTERN` is this name."""
        return self._listed(kind, (Part.TOPIC_NAME_OR_PATTERN, name))

    def _listed(self, kind: RowKind[K, V], owner: Owner) -> dict[K, V]:
        table, decode = self._table, kind.value.decode
        return {kind.decode_key(key): decode(table.values[kind.name, key]) for key in table.keys(kind.name, owner)}

    # --- for `Tables.apply`

    def drop(self, kind: RowKind[K, V], key: K) -> None:
        """Delete a row if it exists."""
        self._table.delete(kind.name, kind.encode_key(key))

    def drop_topic(self, topic: Topic) -> None:
        """Delete the rows that a topic owns."""
        self._table.drop_owner((Part.TOPIC, topic.tid))
        self._table.drop_owner((Part.TOPIC_NAME, topic.name))
        self._table.drop_owner((Part.TOPIC_NAME_OR_PATTERN, topic.name))

    def drop_group(self, gid: int, *, drop_offsets: bool, but: Iterable[RowKind[Any, Any]] = ()) -> None:
        """Delete the rows that a consumer group owns, except for the kinds in `but`."""
        self._table.drop_owner((Part.GROUP, gid), {kind.name for kind in but})
        if drop_offsets:
            self._table.drop_owner((Part.GROUP_OFFSETS, gid))

    def drop_orphans(self, topics: Topics, groups: Groups) -> None:
        """Delete the rows of the topics and consumer groups that no longer exist."""
        existing: dict[Part, Container[Key]] = {
            Part.GROUP: groups.by_id,
            Part.GROUP_OFFSETS: {*groups.by_id, *groups.retired.values()},
            Part.TOPIC: topics.by_id,
            Part.TOPIC_NAME: {topic.name for topic in topics.all()},
        }
        for owner in self._table.all_owners():
            match owner:
                case (part, value) if part in existing and value not in existing[part]:
                    self._table.drop_owner(owner)


def _group_owner(kind: RowKind[Any, Any], gid: int) -> Owner:  # Any: only the key's parts matter
    if Part.GROUP in kind.key:
        return Part.GROUP, gid
    return Part.GROUP_OFFSETS, gid

"""Subscription filters: compiles and caches a client's TAG or SQL92 expression.

`parse_filter` turns a tag expression into a set of hashes to match in the index, and a SQL92 condition into a predicate
on each record's property bytes. The work that a client can cause is bounded: see `broker.filter.sql` for expressions
and `broker.store.pulls` for a read.

**Caching** (`FilterCache`). Clients repeat their subscription in every pull, so compiled filters and errors are kept in
an LRU cache. Its size is bounded by the total length of the expressions; a compiled filter is about twenty times the
size of its text. Tag expressions are cheap and are compiled inline. A long SQL92 condition takes milliseconds to
compile, so on a cache miss `known` returns None and the caller compiles it in a separate step.

**Time to live** is an additional predicate (`Unexpired`), applied only to topics that have ever received a message with
a TTL. The leader records such a topic in the log ahead of that message, so reads of other topics inspect no records.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from broker.filter.sql import Condition, Lookup, compile_sql
from trimq.message import properties
from trimq.message.tags import ALL, FilterError, TagFilter, parse_tags, tags_code

__all__ = [
    "ALL",
    "FilterCache",
    "FilterError",
    "Selection",
    "SqlFilter",
    "Unexpired",
    "accepts",
    "expiry_ms",
    "parse_filter",
]


PARSE_FROM = 4
"""With at least this many property lookups, parsing the string once is cheaper than searching it each time."""


@dataclass(frozen=True, slots=True)
class SqlFilter:
    """A compiled SQL92 condition, callable as a predicate on property bytes."""

    expression: str
    condition: Condition

    @property
    def codes(self) -> None:
        """Always None, because tag hashes cannot prefilter a condition."""
        return None

    @property
    def test(self) -> SqlFilter:
        return self

    @property
    def cost(self) -> int:
        """The maximum number of passes over the property bytes per evaluation."""
        return 1 + self.condition.lookups

    def __call__(self, raw: bytes) -> bool:
        """Return whether a message with these properties matches."""
        return self.condition.matches(_lookup(raw, self.condition.lookups))


Selection: TypeAlias = "TagFilter | SqlFilter"
"""A filter. `codes` holds the matching tag hashes (None for all), and `test` is a predicate on properties, or None."""


def accepts(wanted: Selection, raw: bytes) -> bool:
    """Return whether a filter accepts a message with these properties."""
    if wanted.test is not None:
        return wanted.test(raw)
    if wanted.codes is None:
        return True
    tag = properties.get(raw, b"TAGS") or b""
    return tags_code(tag) in wanted.codes and tag.decode("utf-8", "replace") in wanted.tags  # hashes may collide


_EXPIRES: Final = properties.EXPIRES.encode()


def expiry_ms(raw: bytes) -> int | None:
    """Return a message's expiry time in ms, or None if it has none or the value is not a valid timestamp."""
    expires = properties.get(raw, _EXPIRES)
    return int(expires) if expires is not None and expires.isdigit() and 13 <= len(expires) <= 15 else None


@dataclass(slots=True)
class Unexpired:
    """A filter that wraps another and also excludes expired messages. An instance serves one read."""

    wanted: Selection
    now_ms: Callable[[], int]
    count: Callable[[], None]
    """Called for each matching message that has expired."""
    codes = None

    @property
    def test(self) -> Unexpired:
        return self

    @property
    def cost(self) -> int:
        return 1 + (self.wanted.test.cost if self.wanted.test is not None else 0)

    def __call__(self, raw: bytes) -> bool:
        if not accepts(self.wanted, raw):
            return False
        if (expiry := expiry_ms(raw)) is not None and expiry <= self.now_ms():
            self.count()
            return False
        return True


def _lookup(raw: bytes, lookups: int) -> Lookup:
    if lookups < PARSE_FROM:
        return partial(_find, raw)
    return properties.parse(raw).get


def _find(raw: bytes, name: str) -> str | None:
    value = properties.get(raw, name.encode())
    return None if value is None else value.decode("utf-8", "replace")


def parse_filter(expression: str, expression_type: str = "TAG") -> Selection:
    """Compile a subscription's filter. Raises `FilterError`, with line and column for SQL92."""
    if expression_type == "SQL92":
        return SqlFilter(expression, compile_sql(expression))
    return parse_tags(expression, expression_type)


CHARS_MAX: Final = 1 << 20
COUNT_MAX: Final = 4096


class FilterCache:
    """An LRU cache of one replica's compiled filters."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, str], Selection | FilterError] = {}
        self._chars = 0

    def known(self, expression: str, kind: str) -> Selection | None:
        """Return the filter, or None for an uncached SQL92 condition, which needs `compile`. Raises `FilterError`."""
        key = expression, kind
        found = self._found.pop(key, None)
        if found is None:
            return None if kind == "SQL92" else self.compile(expression, kind)
        self._found[key] = found
        if isinstance(found, FilterError):
            raise found
        return found

    def compile(self, expression: str, kind: str) -> Selection:
        """Compile a filter and cache the result. Raises `FilterError`."""
        try:
            found: Selection | FilterError = parse_filter(expression, kind)
        except FilterError as error:
            found = error.with_traceback(None)
        key = expression, kind
        if key not in self._found:
            self._chars += len(expression)
        self._found[key] = found
        while self._chars > CHARS_MAX or len(self._found) > COUNT_MAX:
            oldest = next(iter(self._found))
            del self._found[oldest]
            self._chars -= len(oldest[0])
        if isinstance(found, FilterError):
            raise found
        return found

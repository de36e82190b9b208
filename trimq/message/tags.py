"""Tags, their hashes in the queue index, and tag expressions such as `A || B` or `*`.

The hash is Java's `String.hashCode` over UTF-16 units, sign-extended to 64 bits, or 0 without a tag. It is only a
prefilter. Different tags may collide, so the consumer compares the tag itself, and a collision costs only an extra
message on the wire. The hashes in the heartbeats of RocketMQ's clients are unreliable (C++ sends zeros, Go hashes UTF-8
bytes), so a filter is always built from the expression.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

__all__ = [
    "ALL",
    "EXPRESSION_BYTES_MAX",
    "EXPRESSION_MAX",
    "FilterError",
    "TagFilter",
    "codes_of",
    "java_hash",
    "parse_tags",
    "tags_code",
    "tags_in",
]

EXPRESSION_BYTES_MAX = 63 << 10
"""A filter travels in a request's header of 64 KiB, beside its other fields."""
EXPRESSION_MAX = 32_768
"""The maximum length of a tag expression, in characters."""


def java_hash(text: str) -> int:
    """Return Java's `String.hashCode`, a signed 32-bit integer."""
    h = 0
    if text.isascii():
        for unit in text.encode():
            h = (h * 31 + unit) & 0xFFFFFFFF
    else:
        data = text.encode("utf-16-be", "surrogatepass")
        for i in range(0, len(data), 2):
            h = (h * 31 + ((data[i] << 8) | data[i + 1])) & 0xFFFFFFFF
    return h - 0x1_0000_0000 if h >= 0x8000_0000 else h


@lru_cache(maxsize=4096)
def tags_code(tag: str | bytes | None) -> int:
    """Return the hash of a message's TAGS value, or 0 for none. Cached, since topics usually have few tags."""
    if not tag:
        return 0
    return java_hash(tag if isinstance(tag, str) else tag.decode("utf-8", "replace"))


def tags_in(expression: str) -> tuple[str, ...]:
    """Return the tags of an expression such as `A || B`. Empty means all tags (`*` or a blank expression)."""
    if expression.strip() in ("", "*"):
        return ()
    tags = [tag.strip() for tag in expression.split("||")]
    return tuple(dict.fromkeys(tag for tag in tags if tag))


def codes_of(expression: str) -> frozenset[int] | None:
    """Return the tag hashes that an expression matches, or None if it matches everything."""
    tags = tags_in(expression)
    return frozenset(tags_code(tag) for tag in tags) if tags else None


class FilterError(ValueError):
    """An invalid subscription filter."""


@dataclass(frozen=True, slots=True)
class TagFilter:
    """A compiled tag expression. `codes` is None if it matches everything."""

    expression: str
    tags: tuple[str, ...]
    codes: frozenset[int] | None

    @property
    def test(self) -> None:
        """Always None, because a tag filter does not inspect properties (see `broker.filter.selection`)."""
        return None


ALL = TagFilter("*", (), None)


def parse_tags(expression: str, expression_type: str = "TAG") -> TagFilter:
    """Compile a tag expression. Raises `FilterError` if it is invalid or of another type."""
    if expression_type not in ("", "TAG"):
        raise FilterError(f"unsupported expression type {expression_type}: use TAG or SQL92")
    if len(expression) > EXPRESSION_MAX:
        raise FilterError(f"the tag expression has {len(expression)} characters, over the limit of {EXPRESSION_MAX}")
    if expression.strip() in ("", "*"):
        return ALL
    tags = tags_in(expression)
    if not tags:
        raise FilterError(f"{expression!r} contains no tags: use A || B, or * for all")
    if "*" in tags:
        return ALL
    return TagFilter(expression, tags, codes_of(expression))

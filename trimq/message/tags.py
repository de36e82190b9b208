"""Tags, the hash that an index unit carries for them, and tag expressions: `A || B`, or `*` for everything.

The hash is Java's `String.hashCode` over UTF-16 units, sign-extended to 64 bits; 0 without a tag. It only preselects:
different tags may share it, so a consumer compares the tag itself, and a collision costs a message on the wire and
nothing else. Codes in foreign heartbeats are not to be trusted (C++ sends zeros, Go hashes UTF-8 bytes): a filter is
made from the expression.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

__all__ = [
    "ALL",
    "EXPRESSION_MAX",
    "FilterError",
    "TagFilter",
    "codes_of",
    "java_hash",
    "parse_tags",
    "tags_code",
    "tags_in",
]

EXPRESSION_MAX = 32_768
"""Characters of a tag expression."""


def java_hash(text: str) -> int:
    """`String.hashCode`: a signed 32-bit number."""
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
    """The code of a message's TAGS value; 0 for none. Cached: real topics have few tags."""
    if not tag:
        return 0
    return java_hash(tag if isinstance(tag, str) else tag.decode("utf-8", "replace"))


def tags_in(expression: str) -> tuple[str, ...]:
    """The tags of a subscription expression such as `A || B`; empty means all (`*` or nothing)."""
    if expression.strip() in ("", "*"):
        return ()
    tags = [tag.strip() for tag in expression.split("||")]
    return tuple(dict.fromkeys(tag for tag in tags if tag))


def codes_of(expression: str) -> frozenset[int] | None:
    """The codes that a subscription expression lets through, or None when it lets everything through."""
    tags = tags_in(expression)
    return frozenset(tags_code(tag) for tag in tags) if tags else None


class FilterError(ValueError):
    """A subscription that cannot be evaluated; the text says why."""


@dataclass(frozen=True, slots=True)
class TagFilter:
    """What a consumer wants of a topic. `codes` is None when it wants everything."""

    expression: str
    tags: tuple[str, ...]
    codes: frozenset[int] | None

    @property
    def test(self) -> None:
        """Properties are not looked at (`broker.filter.selection` has a filter that does)."""
        return None


ALL = TagFilter("*", (), None)


def parse_tags(expression: str, expression_type: str = "TAG") -> TagFilter:
    """The filter of a subscription text. Raises `FilterError` for what is not a tag expression."""
    if expression_type not in ("", "TAG"):
        raise FilterError(f"expression type {expression_type} is not supported; TAG and SQL92 are")
    if len(expression) > EXPRESSION_MAX:
        raise FilterError(f"a tag expression of {len(expression)} characters is over the limit of {EXPRESSION_MAX}")
    if expression.strip() in ("", "*"):
        return ALL
    tags = tags_in(expression)
    if not tags:
        raise FilterError(f"{expression!r} names no tag; write A || B, or * for everything")
    if "*" in tags:
        return ALL
    return TagFilter(expression, tags, codes_of(expression))

"""The classes that a broker extension imports (docs/extensions.md)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from types import MappingProxyType

from trimq.message import properties
from trimq.message.compression import decompress
from trimq.message.imports import real_topic

__all__ = ["Message", "Refuse"]


class Refuse(Exception):
    """Raise it to reject a request. The client receives the text."""


class Message:
    """A message as extensions see it. Body and properties are decoded on first use."""

    def __init__(self, topic: str, body: bytes | memoryview, raw: bytes | str = b"", sys_flag: int = 0) -> None:
        self.topic = real_topic(topic, raw if isinstance(raw, bytes) else raw.encode(errors="replace"))
        """As consumers see it: for a retry or a redriven dead letter, the topic that it was first sent to."""
        self._body = body
        self._raw = raw
        self._sys_flag = sys_flag

    @cached_property
    def body(self) -> bytes:
        """Decompressed, if its producer compressed it."""
        return decompress(self._body, self._sys_flag)

    @cached_property
    def properties(self) -> Mapping[str, str]:
        """The user's, and the system's such as `TAGS`, `KEYS` and `UNIQ_KEY`."""
        return MappingProxyType(properties.parse(self._raw))

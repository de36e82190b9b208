"""The classes that a broker extension imports (docs/reference/extensions.md)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from types import MappingProxyType

from trimq.message import properties
from trimq.message.compression import decompress
from trimq.message.imports import real_topic

__all__ = ["Message", "Refuse"]


class Refuse(Exception):
    """Raise this in an extension to reject a request. The client receives the exception's text."""


class Message:
    """A message as extensions see it. Its body and properties are decoded on first use."""

    def __init__(self, topic: str, body: bytes | memoryview, raw: bytes | str = b"", sys_flag: int = 0) -> None:
        self.topic = real_topic(topic, raw if isinstance(raw, bytes) else raw.encode(errors="replace"))
        """The topic that consumers see. For a retry or a redriven dead letter, this is the original topic."""
        self._body = body
        self._raw = raw
        self._sys_flag = sys_flag

    @cached_property
    def body(self) -> bytes:
        """The body, decompressed if the producer compressed it."""
        return decompress(self._body, self._sys_flag)

    @cached_property
    def properties(self) -> Mapping[str, str]:
        """The application's properties, and system properties such as `TAGS`, `KEYS` and `UNIQ_KEY`."""
        return MappingProxyType(properties.parse(self._raw))

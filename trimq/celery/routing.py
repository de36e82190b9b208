"""Maps kombu's queue declarations and bindings to topics and tags.

Brokers have no exchanges or bindings. A task queue is a topic that the sender chooses, and every other queue is a feed
(see `feeds`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from typing import Any

from trimq.celery.feeds import Binding
from trimq.celery.names import Names, digest, is_reply_exchange
from trimq.celery.session import PRIORITY_LEVELS
from trimq.errors import BadRequest

__all__ = ["Declaration", "feed_binding", "reply_binding", "topic_pattern", "topic_tag"]

_ARGUMENTS = frozenset({"x-expires", "x-max-priority", "x-message-ttl", "x-queue-type"})


@dataclass(frozen=True, slots=True)
class Declaration:
    """A queue's settings."""

    temporary: bool = False
    levels: int = PRIORITY_LEVELS
    ttl_s: float = inf
    expires_s: float = inf

    @classmethod
    def of(cls, name: str, temporary: bool, arguments: Mapping[str, Any]) -> Declaration:
        """Validate the arguments of a queue declaration. Raise `BadRequest` for unsupported ones."""
        unknown = set(arguments) - _ARGUMENTS
        if "x-expires" in arguments and not temporary:
            unknown.add("x-expires")
        if arguments.get("x-queue-type", "classic") not in ("classic", "quorum"):
            unknown.add("x-queue-type")
        if unknown:
            raise BadRequest(f"queue {name!r}: trimq does not support {', '.join(sorted(unknown))}", advice="remove it")
        highest = arguments.get("x-max-priority", PRIORITY_LEVELS - 1)
        if not isinstance(highest, int) or not 0 <= highest <= 255:
            raise BadRequest(
                f"queue {name!r}: invalid x-max-priority {highest!r}", advice="use an integer from 0 to 255"
            )
        ttl_ms, expires_ms = arguments.get("x-message-ttl", inf), arguments.get("x-expires", inf)
        return cls(temporary, highest + 1, ttl_ms / 1000, expires_ms / 1000)

    def ttl(self, expiration_ms: str | None) -> timedelta | None:
        """Return the time to live of a message in this queue, or None if it never expires."""
        seconds = min(self.ttl_s, inf if expiration_ms is None else float(expiration_ms) / 1000)
        return None if seconds == inf else timedelta(seconds=max(seconds, 0.001))


def topic_pattern(binding_key: str) -> str:
    """Translate a binding key to a regular expression for "." + routing key. `*` is one word, `#` any number."""
    words = {"*": r"\.[^.]*", "#": r"(?:\..*)?"}
    return "(?s)" + "".join(words.get(word, r"\." + re.escape(word)) for word in binding_key.split(".")) + r"\Z"


def topic_tag(routing_key: str) -> str:
    """Return the tag for a routing key's first word. Brokers filter on it, so workers skip each other's task events."""
    return digest(routing_key.partition(".")[0])


def reply_binding(names: Names, exchange: str, routing_key: str) -> Binding:
    return Binding(names.replies, digest(exchange, routing_key))


def feed_binding(names: Names, kind: str, exchange: str, key: str, queue: str, temporary: bool) -> Binding | None:
    """Return the feed binding for a kombu binding, or None for a task queue. Raise `BadRequest` if unsupported."""
    if is_reply_exchange(exchange):
        return reply_binding(names, exchange, key)
    if (kind == "fanout" or exchange == "celeryev") and not temporary:
        raise BadRequest(
            f"queue {queue!r}: trimq does not support durable queues for broadcasts or events",
            advice="use kombu.common.Broadcast, or auto_delete=True",
        )
    if kind == "fanout":
        return Binding(names.exchange(kind, exchange))
    if kind == "topic" and temporary:
        tag = "*" if key.partition(".")[0] in ("*", "#") else topic_tag(key)
        return Binding(names.exchange(kind, exchange), tag, topic_pattern(key))
    return None

"""Maps kombu's queue declarations and bindings to topics and tags.

Brokers have no exchanges or bindings. A task queue is a topic that the sender chooses, and every other queue is a feed
(see `feeds`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from typing import Any

from trimq.celery.feeds import Binding
from trimq.celery.names import Names, digest, is_control_exchange, is_reply_exchange
from trimq.celery.notices import warn_ignored, warn_once
from trimq.celery.session import PRIORITY_LEVELS

__all__ = ["Declaration", "feed_binding", "matcher", "matches", "reply_binding", "topic_pattern", "topic_tag"]


@dataclass(frozen=True, slots=True)
class Declaration:
    """A queue's settings."""

    temporary: bool = False
    levels: int = PRIORITY_LEVELS
    ttl_s: float = inf
    expires_s: float = inf

    @classmethod
    def of(cls, name: str, temporary: bool, arguments: Mapping[str, Any]) -> Declaration:
        """Read the arguments of a queue declaration, and warn about those that have no effect."""
        supported = {key: value for key, value in arguments.items() if _is_supported(key, value, temporary)}
        ignored = [f"{key}={value!r}" for key, value in arguments.items() if key not in supported]
        warn_ignored(f"these arguments of the queue {name!r}", ignored)
        highest = supported.get("x-max-priority", PRIORITY_LEVELS - 1)
        ttl_ms, expires_ms = supported.get("x-message-ttl", inf), supported.get("x-expires", inf)
        return cls(temporary, highest + 1, ttl_ms / 1000, expires_ms / 1000)

    def ttl(self, expiration_ms: str | None) -> timedelta | None:
        """Return the time to live of a message in this queue, or None if it never expires."""
        seconds = min(self.ttl_s, inf if expiration_ms is None else float(expiration_ms) / 1000)
        return None if seconds == inf else timedelta(seconds=max(seconds, 0.001))


def _is_supported(argument: str, value: object, temporary: bool) -> bool:
    match argument:
        case "x-max-priority":
            return isinstance(value, int) and 0 <= value <= 255
        case "x-message-ttl":
            return isinstance(value, int | float)
        case "x-expires":
            return temporary and isinstance(value, int | float)
        case "x-queue-type":
            return value in ("classic", "quorum")
    return False


def topic_pattern(binding_key: str) -> str:
    """Translate a binding key to a regular expression for "." + routing key. `*` is one word, `#` any number."""
    words = {"*": r"\.[^.]*", "#": r"(?:\..*)?"}
    return "(?s)" + "".join(words.get(word, r"\." + re.escape(word)) for word in binding_key.split(".")) + r"\Z"


def matches(kind: str, binding_key: str, routing_key: str) -> bool:
    """Return whether an exchange of this kind routes a message along a binding."""
    return matcher(kind, binding_key)(routing_key)


def matcher(kind: str, binding_key: str) -> Callable[[str], bool]:
    """Compile a binding into a test of routing keys."""
    if kind == "topic":
        pattern = re.compile(topic_pattern(binding_key))
        return lambda routing_key: pattern.match(f".{routing_key}") is not None
    return lambda routing_key: kind == "fanout" or routing_key == binding_key


def topic_tag(routing_key: str) -> str:
    """Return the tag for a routing key's first word. Brokers filter on it, so workers skip each other's task events."""
    return digest(routing_key.partition(".")[0])


def reply_binding(names: Names, exchange: str, routing_key: str) -> Binding:
    return Binding(names.replies, digest(exchange, routing_key))


def feed_binding(names: Names, kind: str, exchange: str, key: str, queue: str, temporary: bool) -> Binding | None:
    """Return the feed binding for a kombu binding, or None for a task queue."""
    if is_reply_exchange(exchange):
        return reply_binding(names, exchange, key)
    if not temporary and (exchange == "celeryev" or is_control_exchange(kind, exchange)):
        warn_once(f"the queues of the exchange {exchange!r} are not durable: they get messages only while connected")
        temporary = True
    if kind == "fanout" and temporary:
        return Binding(names.exchange(kind, exchange))
    if kind == "fanout":
        warn_once(f"the durable queue {queue!r} gets broadcasts only from senders that declare it")
    if kind == "topic" and temporary:
        tag = "*" if key.partition(".")[0] in ("*", "#") else topic_tag(key)
        return Binding(names.exchange(kind, exchange), tag, topic_pattern(key))
    return None

"""The names of lite topics, and the attributes with which RocketMQ configures them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import filterfalse
from typing import Final

from trimq.errors import BadName

__all__ = [
    "ALL_LITE_TOPICS",
    "BIND_TOPIC",
    "DEFAULT_QUOTA",
    "EXPIRATION",
    "EXPIRATION_MAX_MINUTES",
    "NAME_MAX",
    "QUOTA",
    "REWIND_ON_TAKEOVER",
    "REWIND_ON_UNSUBSCRIBE",
    "SUBSCRIPTION_MODEL",
    "WILDCARD",
    "check_lite_topic",
    "check_subscribed",
]

NAME_MAX: Final = 64
ALL_LITE_TOPICS: Final = "*"
"""In a subscription, matches every lite topic of the parent."""

EXPIRATION: Final = "lite.topic.expiration"
"""A parent topic's attribute for the minutes without a message after which a lite topic expires."""
EXPIRATION_MAX_MINUTES: Final = 30 * 24 * 60

# Attributes of a consumer group.
BIND_TOPIC: Final = "lite.bind.topic"
SUBSCRIPTION_MODEL: Final = "lite.sub.model"
QUOTA: Final = "lite.sub.client.quota"
WILDCARD: Final = "lite.sub.wildcard"
REWIND_ON_TAKEOVER: Final = "lite.sub.reset.offset.exclusive"
REWIND_ON_UNSUBSCRIBE: Final = "lite.sub.reset.offset.unsubscribe"
DEFAULT_QUOTA: Final = 2_000

_NAME: Final = re.compile(rf"[a-zA-Z0-9_-]{{1,{NAME_MAX}}}")


def check_lite_topic(name: object) -> str:
    """Validate and return a lite topic name. Raises `BadName`."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise BadName(f"invalid lite topic {name!r:.80}: use 1 to {NAME_MAX} letters, digits, hyphens and underscores")
    return name


def check_subscribed(names: Iterable[str]) -> None:
    """Validate the names of a subscription, which may be many and include `ALL_LITE_TOPICS`. Raises `BadName`."""
    for name in filterfalse(_NAME.fullmatch, dict.fromkeys(names)):
        if name != ALL_LITE_TOPICS:
            check_lite_topic(name)

"""Headers of the requests for lite topics: codes 200070 to 200079."""

from __future__ import annotations

from collections.abc import Mapping

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "ALSO_NEEDED_IN",
    "ORIGIN",
    "PAYER",
    "PROPOSED_MS",
    "REFUSED_QUOTA",
    "UNSUBSCRIBED",
    "LiteBindingHeader",
    "LiteClientHeader",
    "LiteGroupHeader",
    "LiteTopicHeader",
    "PopLiteHeader",
    "RelayLiteHeader",
    "SpreadLiteResponse",
    "proposed_ms",
]

UNSUBSCRIBED = "unsubscribed"
"""A trimq field in the response to 200070: the comma-separated lite topics that other clients have taken over."""
ALSO_NEEDED_IN = "alsoNeededIn"
"""A trimq field in the response to 200071: the comma-separated other replica groups that must not miss the change."""
PROPOSED_MS = "proposedMs"
"""Another, also for 9092: a time for a takeover that is not made yet, later than that of the one it would replace."""
ORIGIN = "origin"
"""A trimq field of 200071 and 9092: the address of the gRPC client for which a server passes the request on."""
PAYER = "payer"
"""A trimq field of 200071: the account for whose quotas the change counts. Only an admin can name one."""
REFUSED_QUOTA = "quota"
"""In the response to such a request, the quota that has refused it."""


def proposed_ms(ext: Mapping[str, str]) -> int:
    """Return the time that a response proposes for a takeover, or 0."""
    text = ext.get(PROPOSED_MS, "")
    return int(text) if text.isdecimal() else 0


class PopLiteHeader(Header, frozen=True, kw_only=True):
    """Code 200070. The response is the same as for a pop."""

    quiet = frozenset({"count_max", "expanded_max", "max_attempts"})

    client_id: str
    consumer_group: str
    topic: str
    """The parent topic."""
    max_msg_num: I32
    invisible_time: I64
    poll_time: I64
    born_time: I64 = 0
    count_max: I32 = -1
    """trimq extension, as in `PopHeader`."""
    expanded_max: I32 = -1
    """trimq extension, as in `PopHeader`."""
    max_attempts: I32 = -1
    """trimq extension, as in `PopHeader`."""
    reports_starts: bool | None = None
    """trimq extension, as in `PopHeader`."""
    poller: str = ""
    """trimq extension, as in `PopHeader`."""


class RelayLiteHeader(Header, frozen=True, kw_only=True):
    """Code 9090. Sent with the fields of the relayed pop, acknowledgement or change of invisible time."""

    relay_code: I32
    relay_to: str
    """A replica group of the parent topic."""
    consumer_group: str


class SpreadLiteResponse(Header, frozen=True, kw_only=True):
    """The response to code 9092."""

    replica_groups: I32
    """The number of other replica groups that applied the change."""


class LiteTopicHeader(Header, frozen=True, kw_only=True):
    """Code 200076."""

    parent_topic: str
    lite_topic: str


class LiteClientHeader(Header, frozen=True, kw_only=True):
    """Code 200077."""

    parent_topic: str
    group: str
    client_id: str
    max_count: I32 = 1_000


class LiteBindingHeader(Header, frozen=True, kw_only=True):
    """Code 9083."""

    consumer_group: str
    topic: str


class LiteGroupHeader(Header, frozen=True, kw_only=True):
    """Code 200078, and code 200079, which uses only the group."""

    group: str
    lite_topic: str = ""
    top_k: I32 = 0

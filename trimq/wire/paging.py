"""Paging for responses that grow with the number of topics, groups, offsets or accounts. A trimq extension.

A request with the field `after` gets one page, sorted by name; an empty value starts at the beginning. If more items
remain, the response has `next`, which is the `after` for the following request. A request without the field gets all
items. So does any request to a server that ignores the field, such as RocketMQ or an earlier version of trimq.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from trimq.errors import ProtocolError
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["PAGED", "PAGE_BYTES", "Page", "all_pages", "starts_paging"]

T = TypeVar("T")

PAGE_BYTES: Final = 512 << 10
"""A page ends with the item that reaches this size."""

PAGED: Final[Mapping[int, tuple[str, ...]]] = {
    RequestCode.GET_ALL_TOPIC_CONFIG: ("topicConfigTable", "topicQueueMappingInfoMap"),
    RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: ("subscriptionGroupTable",),
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: ("topicList",),
    RequestCode.GET_CONSUME_STATS: ("offsetTable", "consumeTps"),
    RequestCode.QUERY_TOPIC_CONSUME_BY_WHO: ("groupList",),
    RequestCode.GET_BROKER_CONSUME_STATS: ("consumeStatsList", "totalDiff"),
    RequestCode.QUERY_TOPICS_BY_CONSUMER: ("topicList",),
    RequestCode.GET_ALL_MESSAGE_REQUEST_MODE: ("messageRequestModeMap",),
    RequestCode.GET_ALL_PRODUCER_INFO: ("data",),
    RequestCode.GET_TOPICS_BY_CLUSTER: ("topicList",),
    RequestCode.GET_UNIT_TOPIC_LIST: ("topicList",),
    RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST: ("topicList",),
    RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: ("topicList",),
    RequestCode.AUTH_LIST_USER: (),
    RequestCode.AUTH_LIST_ACL: (),
    RequestCode.LIST_DELETED_GROUPS: (),
    RequestCode.READ_CUT: ("topics", "offsets"),
    RequestCode.LIST_TOPIC_TOTALS: ("totals",),
}
"""Maps each request code to the body members that are split across pages. Empty if the body is an array."""


class Page:
    """The server-side paging state of one request."""

    def __init__(self, ext: Mapping[str, str]) -> None:
        self.after = ext.get("after")
        """None if the client requested all items at once."""
        self.size = 0
        """The size of the page so far. The caller adds the bytes of each item that it includes."""
        self.ext: dict[str, str] = {}
        """The ext fields for the response."""
        self._last = ""

    def select(self, items: Iterable[T], key: Callable[[T], str]) -> Iterator[T]:
        """Yield the items of this page. `items` must be sorted by key, and keys must be unique and non-empty.

        A further call continues the page with later items, until `ext` is set.
        """
        for item in items:
            if self.after is not None:
                if (name := key(item)) <= self.after:
                    continue
                if self.size >= PAGE_BYTES:
                    self.ext["next"] = self._last
                    return
                self._last = name
            yield item

    def encoded(self, items: Iterable[tuple[str, T]]) -> dict[str, msgspec.Raw]:
        """Return this page's values as JSON, by name. `items` must be sorted by name."""
        found = {}
        for name, value in self.select(items, lambda item: f"/{item[0]}"):  # a name may be empty
            found[name] = msgspec.Raw(encode_body(value))
            self.size += len(name) + len(found[name])
        return found

    def names(self, names: Iterable[str]) -> list[str]:
        """Return the names on this page."""
        return self.sorted_names(sorted(names))

    def sorted_names(self, names: Iterable[str]) -> list[str]:
        """Like `names`, for names that are in order. It reads no further than the page."""
        found = []
        for name in self.select(names, str):
            found.append(name)
            self.size += max(len(name) + 3, 64)  # a short name takes as much time as a long one
        return found


def starts_paging(command: Command) -> bool:
    """Return whether this request should be sent through `all_pages`."""
    return command.code in PAGED and "after" not in command.ext


async def all_pages(send: Callable[[Command], Awaitable[Command]], command: Command) -> Command:
    """Request every page and return them as one response, or return the first error response."""
    bodies: list[bytes] = []
    after = ""
    while True:
        response = await send(replace(command, ext={**command.ext, "after": after}))
        if response.code != ResponseCode.SUCCESS:
            return response
        bodies.append(response.body)
        if not (following := response.ext.get("next")):
            return replace(response, body=_joined(bodies, PAGED[command.code])) if after else response
        if following <= after:
            raise ProtocolError(f"the page after {after!r} of request {command.code} does not advance")
        after = following


def _joined(bodies: Sequence[bytes], members: Sequence[str]) -> bytes:
    """Merge the pages' bodies. Objects and arrays are concatenated without decoding, and numbers are summed."""
    if not members:
        return msgspec.json.encode([item for body in bodies for item in decode_body(body, list[msgspec.Raw])])
    pages = [decode_body(body, dict[str, msgspec.Raw]) for body in bodies]
    whole: dict[str, object] = dict(pages[0])
    for member in members:
        parts = [bytes(page[member]) for page in pages if member in page]
        if parts and parts[0].startswith((b"{", b"[")):
            inner = b",".join([part[1:-1] for part in parts if len(part) > 2])
            whole[member] = msgspec.Raw(parts[0][:1] + inner + parts[0][-1:])
        elif parts:
            whole[member] = sum(msgspec.json.decode(part) for part in parts)
    return msgspec.json.encode(whole)

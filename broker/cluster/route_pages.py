"""A leader's topics as name servers get them, in pages that are quick to encode and to apply."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from heapq import merge
from typing import Final

from msgspec import Raw, structs

from broker.cluster.wire_forms import topic_config
from broker.config import BrokerConfig
from broker.log.metadata_ops import TEMPLATE_TOPIC
from broker.metadata.ops import TopicPut
from broker.metadata.state import GroupState
from broker.metadata.topics import Origin, topic_of
from broker.topics.keys import key_map, route_flags, unrecorded_origin
from broker.topics.mapping_forms import mapping_info
from trimq.message.names import DEFAULT_TOPIC
from trimq.message.permissions import PERM_INHERIT
from trimq.wire.body.base import UNSET, encode_body
from trimq.wire.body.route import DataVersion
from trimq.wire.body.topic_config import TopicConfig

__all__ = ["TEMPLATE_PERM", "AdvertisedTopics", "RoutePage", "registration_body"]

PAGE_BYTES: Final = 128 << 10
TEMPLATE_PERM: Final = 7
"""Read, write, and inherit (for the topics that are created from the template)."""


@dataclass(slots=True)
class RoutePage:
    """The topics whose names are after `after`, up to and including `through`. An empty bound is open."""

    after: str = ""
    through: str = ""
    topics: bytearray = field(default_factory=bytearray)
    """Members of a JSON object, each followed by a comma, so that pages can be joined without encoding them again."""
    mappings: bytearray = field(default_factory=bytearray)
    deleted: list[str] = field(default_factory=list)

    @property
    def size(self) -> int:
        return len(self.topics) + len(self.mappings) + 256 * len(self.deleted)


def registration_body(page: RoutePage, version: DataVersion) -> bytes:
    """Encode a page as a `RegisterBrokerBody`."""
    table = {"dataVersion": version, "topicConfigTable": _object(page.topics)}
    if page.mappings:
        table["topicQueueMappingInfoMap"] = _object(page.mappings)
    body: dict[str, object] = {"filterServerList": [], "topicConfigSerializeWrapper": table}
    if page.deleted:
        body["deletedTopics"] = page.deleted
    return encode_body(body)


def _object(members: bytearray) -> Raw:
    return Raw(b"".join((b"{", memoryview(members)[:-1], b"}")))


class AdvertisedTopics:
    """The topics of one replica group, with the permissions that a configuration leaves them."""

    def __init__(self, state: GroupState, config: BrokerConfig, *, is_copy: bool = False) -> None:
        """A private copy of a store has no other replica groups."""
        self._is_copy = is_copy
        self._state = state
        self._config = config

    def get(self, name: str) -> TopicConfig | None:
        """Return a topic as it is advertised to clients, or None if it is not."""
        info = self._state.topics.get(name.encode())
        if name == DEFAULT_TOPIC:
            if not self._config.auto_create_topic:
                return None
            # The first leader can auto-create topics before the template is stored.
            queues = self._config.default_topic_queues
            info = info or topic_of(TopicPut(0, name, queues, queues, TEMPLATE_PERM))
        if info is None:
            return None
        perm = info.perm & (self._config.permission | PERM_INHERIT)
        return structs.replace(
            topic_config(info),
            perm=perm,
            topicSysFlag=route_flags(self._state.tables, info),
            keyMap=UNSET if self._is_copy else key_map(self._state, info) or UNSET,
            spreadsBySends=unrecorded_origin(self._state, info) == Origin.SEND or UNSET,
        )

    def table(self) -> Iterator[RoutePage]:
        """Yield the whole table, in at least one page. Each is read only when the one before it has been used."""
        topics, after = self._state.topics, ""
        while True:
            names: Iterable[str] = topics.sorted_names.after(after)
            if topics.get(TEMPLATE_TOPIC) is None and after < DEFAULT_TOPIC:
                names = merge(names, [DEFAULT_TOPIC])
            page = self._page(names)
            page.after, page.deleted = after, []
            yield page
            if not (after := page.through):
                return

    def changes(self, changed: Iterable[str]) -> Iterator[RoutePage]:
        """Yield pages with the current state of these topics. Their bounds have no meaning."""
        names = iter(changed)
        while (page := self._page(names)).size:
            yield page

    def _page(self, names: Iterable[str]) -> RoutePage:
        page = RoutePage()
        for name in names:
            if (config := self.get(name)) is None:
                page.deleted.append(name)
            else:
                page.topics += b"%b:%b," % (encode_body(name), config.to_json())
            if (mapping := mapping_info(self._state, name)) is not None:
                page.mappings += b"%b:%b," % (encode_body(name), mapping.to_json())
            if page.size >= PAGE_BYTES:
                page.through = name
                break
        return page

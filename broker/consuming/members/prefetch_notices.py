"""Tells trimq's consumers to give up their prefetched messages, after a pause, a reset or a topic's deletion.

A busy consumer sends no request that could be refused, and may have hours of work in memory. The notice is a change
notification with one more field, which earlier releases ignore. Every replica sends it to its own clients, so it does
not depend on the leader surviving the change.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.metadata.clients import ClientLink, ClientTable
from broker.metadata.groups import settings_of
from broker.metadata.ops import GroupPut, Reset
from broker.metadata.state import GroupState
from broker.server.request import client_of
from trimq.wire.codes import RequestCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode
from trimq.wire.headers.client import ALL_TOPICS, NotifyIdsChangedHeader

__all__ = ["PrefetchNotices"]


class PrefetchNotices:
    def __init__(self, state: GroupState, clients: ClientTable, subscriptions: SubscriptionRegistry) -> None:
        self._state = state
        self._clients = clients
        self._subscriptions = subscriptions
        self._topic_changes = state.topics.changes

    def group_put(self, op: GroupPut) -> None:
        if not settings_of(op.settings).consume_enable:
            _notify(self._clients.links(op.name), op.name, ALL_TOPICS)

    def reset(self, op: Reset) -> None:
        """Keep pop consumers from running old messages after the replayed ones. Push consumers seek instead."""
        group = self._state.tables.groups.by_id.get(op.gid)
        for tid in dict.fromkeys(tid for tid, _, _ in op.offsets):
            if group is not None and (topic := self._state.topics.by_id.get(tid)) is not None:
                subscription = self._subscriptions.get(group, topic)
                if subscription is not None and subscription.mode != "pull":
                    self.recall(op.gid, topic.name)

    def recall(self, gid: int, topic: str) -> None:
        if (group := self._state.tables.groups.by_id.get(gid)) is not None:
            _notify(self._clients.links(group.name), group.name, topic)

    def joined(self, group: str, link: ClientLink) -> None:
        """Tell a member of a pause or a deletion that it may have missed while it was not connected."""
        info = self._state.groups.get(group)
        if info is not None and not settings_of(info.settings).consume_enable:
            _notify([link], group, ALL_TOPICS)
        topics, members = self._state.topics, self._clients.consumer_group(group)
        for topic in members.members[link].subscriptions if members is not None else ():
            if topic.encode() in topics.deleted and topics.get(topic.encode()) is None:
                _notify([link], group, topic)

    def topics_changed(self) -> None:
        topics = self._state.topics
        changed, self._topic_changes = topics.changed_since(self._topic_changes), topics.changes
        deleted = sorted(name for name in changed or () if topics.get(name.encode()) is None)
        if not deleted:
            return
        for name, group in self._clients.consumer_groups().items():
            named, info = group.subscriptions(), self._state.groups.get(name)
            for topic in deleted:  # heartbeats omit the topics that match a pattern
                if topic in named or (info is not None and self._subscriptions.by_pattern(info, topic) is not None):
                    _notify(group.members, name, topic)


def _notify(links: Iterable[ClientLink], group: str, topic: str) -> None:
    header = NotifyIdsChangedHeader(consumer_group=group, refetch=topic)
    notice = encode(Command(code=RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, flag=FLAG_ONEWAY, ext=header.to_ext()))
    for link in links:
        if client_of(link) is not None:
            link.send(notice)

"""Offset resets, which move a consumer group while it is running.

A reset is one op (6), which stores the new offsets and raises a *fence*. While the fence is up, commits of the old
position are ignored, and any pull of that consumer group at another offset, including a held pull, gets "offset moved"
with the new one. RocketMQ's clients in every language continue from there. The fence is lifted by the first pull or pop
at the new offset, or after 60 s.

trimq's clients are also notified (RESET_CONSUMER_CLIENT_OFFSET), so that they drop their prefetched messages
immediately. With `useServerSideResetOffset=false` all members are notified, each in the format of its language, as in
RocketMQ before 5.2.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from broker.config import BrokerConfig
from broker.consuming.position.cursor import Cursors
from broker.consuming.subscriptions.registry import SubscriptionRegistry, Usage
from broker.log.admission import Admission
from broker.metadata.clients import TRIMQ_LANGUAGE, ClientTable, Consumer
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import Op, Reset, queue_of, tid_of
from broker.server.client_calls import ClientReach
from broker.topics.resolver import Queues
from trimq.wire.body.fastjson import bare_keys
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.holds import COPIED_PAIRS_MAX
from trimq.wire.body.running import reset_body
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.offset import ResetClientHeader

__all__ = ["OffsetResets"]


class OffsetResets:
    """Resets the offsets of consumer groups on the leader."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        clients: ClientTable,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        reach: ClientReach,
        member_ids: Callable[[str], list[str]],
        wake: Callable[[Mapping[int, int]], None],
    ) -> None:
        self._config = config
        self._admission = admission
        self._clients = clients
        self._queues = queues
        self._subscriptions = subscriptions
        self._cursors = cursors
        self._reach = reach
        self.member_ids = member_ids
        """Returns the client ids of a consumer group's members, on whichever replica they are connected."""
        self._wake = wake

    async def apply(
        self,
        group: GroupInfo,
        targets: Mapping[int, int],
        who: str,
        *,
        timestamp: int = -1,
        like: GroupInfo | None = None,
        also: Sequence[Op] = (),
    ) -> None:
        """Set each queue's offset, by queue key, and wait until that is applied.

        The group also gets what the group `like` has finished after them. `also` goes into the same entry.
        Raises the errors of `Admission.apply`.
        """
        if not targets:
            return
        rows = tuple((tid_of(key), queue_of(key), offset) for key, offset in targets.items())
        for tid in dict.fromkeys(tid for tid, _, _ in rows):
            if (known := self._admission.view.tables.topics.by_id.get(tid)) is not None:
                self._subscriptions.ensure(group.name, known.name, Usage(), "client")
        skips = [op for key, target in targets.items() for op in self._cursors.at(group.gid, key).reset_ops(target)]
        copies = [] if like is None else self._copy_ops(like, group, targets)
        await self._admission.apply([Reset(group.gid, rows, who), *skips, *copies, *also])
        self._wake(targets)
        by_topic: dict[str, dict[MQ, int]] = {}
        for tid, queue, offset in rows:
            info = self._admission.state.topics.by_id.get(tid)
            if info is not None:
                name = self._queues.broker_name(info)
                mq = MQ(brokerName=name, queueId=queue, topic=info.name)
                by_topic.setdefault(info.name, {})[mq] = offset
        for topic, table in by_topic.items():
            self._notify(group.name, topic, table, timestamp)

    def _copy_ops(self, source: GroupInfo, group: GroupInfo, targets: Mapping[int, int]) -> list[Op]:
        ops: list[Op] = []
        room = COPIED_PAIRS_MAX  # they share one entry, and what does not fit is delivered again
        for key, offset in targets.items():
            progress = self._cursors.at(source.gid, key).progress_after(offset)
            if progress.pairs <= room:
                room -= progress.pairs
                ops += self._cursors.at(group.gid, key).import_ops(offset, progress, follows_reset=True)
        return ops

    def _notify(self, group: str, topic: str, table: Mapping[MQ, int], timestamp: int) -> None:
        found = self._clients.consumer_group(group)
        members = dict.fromkeys(self.member_ids(group))
        for member in list(found.members.values()) if found is not None else []:
            members.pop(member.client_id, None)
            if self._config.server_side_reset and member.language != TRIMQ_LANGUAGE:
                continue
            self._reach.notify(member.client_id, _command(group, topic, table, timestamp, member), group=group)
        for client_id in members:  # connected to another replica only
            self._reach.notify(client_id, _command(group, topic, table, timestamp, None), group=group)


def _command(group: str, topic: str, table: Mapping[MQ, int], timestamp: int, member: Consumer | None) -> Command:
    header = ResetClientHeader(topic=topic, group=group, timestamp=timestamp)
    body = reset_body(table, member.language if member is not None else TRIMQ_LANGUAGE)
    if member is None or member.language == "JAVA":  # the Java, Go and trimq clients all read this format
        body = bare_keys(body)
    return Command(code=RequestCode.RESET_CONSUMER_CLIENT_OFFSET, ext=header.to_ext(), body=body)

"""Finds the cursor to which a receipt handle refers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.metadata.retry_topics import acknowledged_topic
from broker.server.request import Refused
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.consuming.position.cursor import Cursor, Cursors
    from broker.log.admission import Admission
    from broker.topics.resolver import Queues
    from trimq.message.pop import Handle

__all__ = ["Handles", "no_longer_valid"]


class Handles:
    """Resolves handles in the leader's view."""

    def __init__(self, admission: Admission, queues: Queues, cursors: Cursors) -> None:
        self._admission = admission
        self._queues = queues
        self._cursors = cursors

    def cursor(self, group: str, topic: str, number: int, offset: int, pop_ms: int) -> Cursor:
        """Return the cursor of a popped message, given the topic under which it is acknowledged.

        Raises `Refused` or `QueueElsewhere`.
        """
        view = self._admission.view
        consumers = view.group(group)

        def is_leased(key: int) -> bool:
            return consumers is not None and self._cursors.at(consumers.gid, key).delivery(pop_ms, offset) is not None

        info = view.topic(acknowledged_topic(view.tables, group, topic, number, is_leased).encode())
        if info is None:
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST, f"topic[{topic}] not exist, apply first please! (or refresh the route)"
            )
        if not 0 <= number < info.read_count:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL,
                f"queueId[{number}] is illegal, topic:[{topic}] topicConfig.readQueueNums:[{info.read_count}]",
                Reason.QUEUE_REMOVED.ext,
            )
        queue = self._queues.resolve(info, number)
        if not 0 <= offset <= (end := queue.pending_end()):
            raise Refused(
                ResponseCode.NO_MESSAGE,
                f"offset is illegal, key:{topic}@{number}, commit:{offset}, store:{queue.bounds()[0]}~{end}",
            )
        if consumers is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {group} does not exist on this broker: pop before acknowledging",
            )
        return self._cursors.at(consumers.gid, queue.key)


def no_longer_valid(handle: Handle) -> Refused:
    """Return the refusal of a handle whose delivery has ended."""
    return Refused(
        ResponseCode.NO_MESSAGE,
        f"the handle of {handle.broker}:{handle.queue}@{handle.offset} is no longer valid because its invisible time "
        "expired or its delivery has ended; an unacknowledged message will be redelivered",
    )

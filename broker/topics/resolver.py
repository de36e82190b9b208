"""Resolves a topic and queue number to a `Queue`, or reports that another replica group must serve it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import trio

from broker.index import Index
from broker.log.requests import Refused, no_such_queue
from broker.metadata.ops import key_of, queue_of, tid_of
from broker.metadata.topics import LogicalTopic, Topic
from broker.server.request import QueueElsewhere
from broker.topics.chained import ChainedQueue
from broker.topics.owners import WAIT_S, Owners
from broker.topics.queue import LocalQueue, Queue, QueueContext
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.codes import ResponseCode

__all__ = ["Queues"]


class Queues:
    """The queues of one replica. `Queue` objects are cached, so that requests do not allocate them."""

    def __init__(self, context: QueueContext, owners: Owners) -> None:
        self.owners = owners
        self.on_changed: list[Callable[[Mapping[int, int]], None]] = []
        """Called with the keys of queues that received messages, or that moved to or from this replica group."""
        self.on_arrived: list[Callable[[Sequence[ChainedQueue]], None]] = []
        """Called on the leader with the logical queues that another replica group has just handed over."""
        self.requested: set[int] = set()  # membership only
        """The ids of the topics whose logical queues clients have requested from this replica."""
        self._context = context
        self._state = state = context.state
        self._cache: dict[int, Queue] = {}
        self._keys_by_topic: Index[int, int] = Index()
        self._logical: dict[int, LogicalTopic] = {}
        """The applied topics with logical queues, by id."""
        state.on_touched.append(self._touched)
        state.on_topics.append(self._topics_changed)
        state.on_topic_removed.append(self._topic_removed)
        self._topics_changed()

    def is_logical(self, name: str) -> bool:
        """Return whether a topic has logical queues, in the leader's view."""
        return isinstance(self._context.admission.view.topic(name.encode(errors="replace")), LogicalTopic)

    def count_logical(self) -> int:
        """Return the number of applied topics with logical queues."""
        return len(self._logical)

    def check_unmoved(self, topic: Topic) -> None:
        """Raise `Refused` if any of the topic's queues is being handed over, or moved since `topic` was looked up."""
        if isinstance(topic, LogicalTopic):
            newest = self._context.admission.view.tables.topics.by_id.get(topic.tid)
            if topic.mapping.leaving or newest != topic:
                raise Refused(
                    ResponseCode.SERVICE_NOT_AVAILABLE, f"queues of topic {topic.name} are being moved: try again"
                )

    def broker_name(self, topic: Topic) -> str:
        """Return the broker name under which clients address a topic's queues."""
        return LOGICAL_GROUP if isinstance(topic, LogicalTopic) else self._context.broker_name

    def resolve(self, topic: Topic, number: int) -> Queue:
        """Return a queue. Raises `QueueElsewhere`, or `Refused` for a logical queue that does not exist."""
        queue = self._queue(topic, number)
        if type(queue) is ChainedQueue:
            self.requested.add(topic.tid)
        if queue is not None:
            return queue
        if not 0 <= number < (total := topic.read_count):
            raise no_such_queue(topic.name, number, total, "logical queues")
        raise QueueElsewhere(topic.name, number)

    def find(self, key: int) -> Queue | None:
        """Return the queue with this key, or None if its topic was deleted or it is not currently served here."""
        topic = self._latest(key)
        return None if topic is None else self._queue(topic, queue_of(key))

    def is_being_deleted(self, key: int) -> bool:
        return self._latest(key) is None and tid_of(key) in self._state.topics.by_id

    def _latest(self, key: int) -> Topic | None:
        admission = self._context.admission
        return (admission.view.tables.topics if admission.admitting else self._state.topics).by_id.get(tid_of(key))

    def served(self, topic: Topic) -> Sequence[Queue]:
        """Return the readable queues of a topic that this replica group currently serves."""
        numbers = topic.mapping.owned if isinstance(topic, LogicalTopic) else range(topic.read_queues)
        return [queue for number in numbers if (queue := self._queue(topic, number)) is not None]

    def _queue(self, topic: Topic, number: int) -> Queue | None:
        if isinstance(topic, LogicalTopic):
            return self.chained(topic, number)
        queue = self._cache.get(topic.tid << 16 | number)
        if queue is None or queue.topic is not topic:
            queue = LocalQueue(self._context, topic, number)
            self._cache[queue.key] = queue
            self._keys_by_topic.add(tid_of(queue.key), queue.key)
        return queue

    def chained(self, topic: Topic, number: int) -> ChainedQueue | None:
        """Return a logical queue, or None. It is served from when its arrival is applied until its seal is admitted."""
        applied, admission = self._state.topics.by_id.get(topic.tid), self._context.admission
        if not isinstance(applied, LogicalTopic) or (chain := applied.mapping.owned.get(number)) is None:
            return None
        newest = admission.view.tables.topics.by_id.get(topic.tid) if admission.admitting else applied
        if newest is not applied:
            following = newest.mapping.owned.get(number) if isinstance(newest, LogicalTopic) else None
            if following is None or following[-1].generation != chain[-1].generation:
                return None
        queue = self._cache.get(key_of(topic.tid, number))
        if not isinstance(queue, ChainedQueue) or queue.topic is not applied:
            queue = ChainedQueue(self._context, self.owners, applied, number)
            self._cache[queue.key] = queue
            self._keys_by_topic.add(tid_of(queue.key), queue.key)
        return queue

    async def sealed_times(self, topic: Topic) -> dict[int, int]:
        """Map the physical queue of each empty open mapping item to the store time of the last message before it."""
        times: dict[int, int] = {}
        with trio.move_on_after(WAIT_S):
            for queue in self.served(topic) if isinstance(topic, LogicalTopic) else ():
                if isinstance(queue, ChainedQueue) and queue.is_empty_since_move:
                    times[queue.chain[-1].queue] = await queue.latest_time()
        return times

    def physical(self, topic: LogicalTopic, number: int) -> LocalQueue:
        """Return one physical queue of a topic with logical queues."""
        return LocalQueue(self._context, topic, number)

    def _touched(self, touched: Mapping[int, int]) -> None:
        if self._logical:
            touched = {self._state_key(key): end for key, end in touched.items()}
        self.notify(touched)

    def _state_key(self, stored: int) -> int:
        topic = self._logical.get(tid_of(stored))
        found = None if topic is None else topic.mapping.items.get(queue_of(stored))
        return stored if found is None else key_of(tid_of(stored), found[0])

    def _topics_changed(self) -> None:
        before, self._logical = self._logical, {topic.tid: topic for topic in self._state.topics.logical.values()}
        changed = [
            topic for tid, topic in (before | self._logical).items() if before.get(tid) is not self._logical.get(tid)
        ]
        arrived = [
            queue
            for topic in (changed if self._context.admission.admitting else ())
            for number, chain in topic.mapping.owned.items()
            if chain[-1].generation and not _owned_since(before.get(topic.tid), number, chain[-1].generation)
            if (queue := self.chained(topic, number)) is not None
        ]
        for listener in self.on_arrived if arrived else ():
            listener(arrived)
        if changed:
            self.notify({key_of(topic.tid, number): 0 for topic in changed for number in range(topic.mapping.total)})

    def notify(self, keys: Mapping[int, int]) -> None:
        """Wake the requests that wait for these queues."""
        for listener in self.on_changed:
            listener(keys)

    def _topic_removed(self, tid: int) -> None:
        self.requested.discard(tid)
        removed = dict.fromkeys(self._keys_by_topic.pop(tid), 0)
        for key in removed:
            del self._cache[key]
        self.notify(removed)  # waiting requests must not miss the messages of a recreated topic


def _owned_since(topic: LogicalTopic | None, number: int, generation: int) -> bool:
    chain = None if topic is None else topic.mapping.owned.get(number)
    return chain is not None and chain[-1].generation == generation

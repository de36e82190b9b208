"""Selects the messages for a pop: from which queues, in which order, and from which offset.

Messages are selected in the leader's view, so a selection is valid until the next `await`. The state that is kept in
memory (the round-robin position, the ranges that a filter did not match) may be dropped at any time.

A consumer group's subscription decides where it starts in a queue, and the group's first pops log that offset for every
queue. RocketMQ's counterpart is PopMessageProcessor.

Messages that are ready again come before a queue's unread ones. A pop by key takes only the first of each key (`keys`).

In a PRIORITY topic, a pop reads from the last queue down, and reads retries after all of them. It takes nothing from a
lower queue while a higher one has more messages, even if those must be read from disk.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile

import trio

from broker.config import BrokerConfig
from broker.consuming.members.groups import RECONNECT_S, GroupMembers
from broker.consuming.members.other_filters import Claim, OtherFilters
from broker.consuming.pop.checks import check_group_name, check_readable, topic_of
from broker.consuming.pop.keys import AGAIN_S, SCAN_COUNT, WINDOW, KeyOrder, KeysUnknown, key_of
from broker.consuming.pop.parts import Fetch, Gathered, Part, expanded_size
from broker.consuming.pop.subscription import Pair, PopWait, Subscription
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor, Cursors
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.consuming.subscriptions.starts import Starts, StartUnknown
from broker.filter.selection import ALL, Selection
from broker.hooks import Component
from broker.index import Index
from broker.log.admission import Admission
from broker.metadata.clients import ClientTable
from broker.metadata.ops import queue_of, tid_of
from broker.metadata.retry_topics import pop_retries
from broker.metadata.state import Deleted
from broker.metadata.subscriptions import Subscription as StoredSubscription
from broker.server.metrics import Counters
from broker.server.request import Refused, takes_holds
from broker.store.message_store import Found
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.message.names import retry_topic
from trimq.message.pop import ANY_QUEUE, NORMAL, RETRY
from trimq.message.record import iter_records
from trimq.wire.body.holds import includes
from trimq.wire.headers.pop import COUNT_MAX, INIT_MIN

__all__ = ["PopSelector"]

log = logging.getLogger(__name__)


IN_FLIGHT_MAX = 10_000
"""The limit on the messages of one queue that a group's consumers hold (RocketMQ's popInflightMessageThreshold).

It bounds their memory use. At the limit, the queue delivers nothing until some are acknowledged or their leases expire.
"""
DELAYED_PER_HELD = 10
"""This many messages that wait for a retry count as one towards that limit."""
CACHED_MAX = 65_536
"""The maximum number of cached subscriptions."""
RETRY_FIRST_EVERY = 5
"""One in this many pops of a group and topic reads the retry topic first. The others read it last."""
SKIPPED_MAX = 65_536
"""The maximum number of cached non-matching ranges, one per consumer group, queue and filter."""
SKIPPED_LOGGED = 1_000
"""The number of messages that a filter must skip before the new position is worth logging."""
RETURNED_SPAN = 256
"""The range of offsets that a small pop reads to find a queue's ready messages."""
QUEUES_PER_POP = 64
"""In a topic with more queues, a pop counts the remaining messages and logs the start offsets of only about so many."""


class PopSelector(Component):
    """The strategy of all subscriptions that read queue by queue: in turn, by priority or in order."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        clients: ClientTable,
        members: GroupMembers,
        other_filters: OtherFilters,
        counters: Counters,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        cursors: Cursors,
        key_order: KeyOrder,
        full: set[tuple[int, int]],
    ) -> None:
        self._config = config
        self._admission = admission
        self._clients = clients
        self._members = members
        self._other_filters = other_filters
        self._counters = counters
        self._queues = queues
        self._subscriptions = subscriptions
        self._starts = starts
        self._cursors = cursors
        self._key_order = key_order
        self._full = full
        """The (gid, queue key) pairs that reached `IN_FLIGHT_MAX` and have not dropped to half of it since."""
        self._skipped: dict[tuple[int, int, str], tuple[int, int]] = {}
        """The offset ranges that a filter did not match. They are not logged, so at worst they are scanned again."""
        self._cached: OrderedDict[Pair, Subscription] = OrderedDict()
        """The least recently used comes first."""
        self._cached_by_name: Index[str, Pair] = Index()
        admission.state.on_deleted.append(self._deleted)
        admission.leader_term.on_end.append(self._forget_term)

    def subscription(self, group: str, topic: str) -> Subscription:
        """Return a subscription, and create its consumer group if necessary. Raises `Refused`."""
        found, known = self._cached.get((group, topic)), self._admission.view.group(group)
        if found is None or known is None or found.gid != known.gid:
            check_group_name(group)
            check_readable(self._config, self._admission.view, topic)
            found = Subscription(self._admission.ensure_group(group).gid, group, topic, self)
            self._cached[group, topic] = found
            for name in group, topic:
                self._cached_by_name.add(name, (group, topic))
        self._cached.move_to_end((group, topic))
        if len(self._cached) > CACHED_MAX:
            self._uncache(next(iter(self._cached)))
        return found

    def _uncache(self, pair: Pair) -> None:
        del self._cached[pair]
        for name in pair:
            self._cached_by_name.discard(name, pair)

    def _deleted(self, deleted: Deleted) -> None:
        for name in *deleted.groups, *deleted.topics:
            for group, topic in self._cached_by_name.get(name):
                if group in deleted.groups or topic in deleted.topics:
                    self._uncache((group, topic))

    def queues(self, wait: PopWait) -> Iterator[tuple[int, Queue]]:
        """Yield (retry flag, queue) in read order, starting at a different queue each time so that none starves.

        Raises `QueueElsewhere` if the pop requests a queue that has moved.
        """
        topic = topic_of(self._admission.view, wait.topic)
        turn = wait.subscription.turn
        wait.subscription.turn += 1
        retry = pop_retries(self._admission.view.tables, wait.group, wait.topic)
        again = [(RETRY, queue) for queue in self._queues.served(retry)] if retry and not wait.forwarded else []
        factor = 0 if wait.ordered or wait.by_key else topic.priority_percent(self._admission.ensure_group(wait.group))
        wait.by_priority = turn * factor % 100 < factor
        # count only non-priority pops, or they might always start at the same queues
        turn = (turn * (100 - factor)) // 100
        retries_first = turn % RETRY_FIRST_EVERY == 0 and not wait.by_priority
        if retries_first:
            yield from again
        if wait.queue != ANY_QUEUE:
            if wait.own is None or wait.queue in wait.own:
                yield NORMAL, self._queues.resolve(topic, wait.queue)
        else:
            served = self._queues.served(topic)
            for number in range(len(served)):
                queue = served[(-1 - number if wait.by_priority else turn + number) % len(served)]
                if wait.own is None or queue.number in wait.own:
                    yield NORMAL, queue
        if not retries_first:
            yield from again

    def _first_unread(self, wait: PopWait, cursor: Cursor, queue: Queue) -> int:
        first, end = queue.bounds()
        if cursor.committed is not None:
            return max(first, cursor.next)
        if wait.init == INIT_MIN:
            return first
        start = self._starts.known(wait.group, queue, takes_young=True)
        return end if start is None else min(max(first, start), end)

    def gather(self, wait: PopWait) -> Gathered:
        """Select the messages that are available now, without leasing them. Raises `Refused`."""
        if wait.active and not wait.query_only:
            self._subscriptions.check_unbound(wait.group)
        self._adopt_retries(wait)
        wait.contest = self._other_filters.contest(wait.group, wait.topic, wait.filter)
        try:
            return self._gather(wait)
        except StartUnknown as missing:
            return Gathered(fetch=Fetch(partial(self._look_up_start, wait, missing.queue), missing.queue.is_remote(0)))
        except KeysUnknown as unknown:
            is_remote = unknown.queue.is_remote(unknown.offsets[0])
            return Gathered(fetch=Fetch(partial(self._read_keys, wait, unknown), is_remote, [unknown.queue.key]))

    async def _look_up_start(self, wait: PopWait, queue: Queue) -> Gathered:
        """Read what decides where a consumer group starts: the offset at its pattern's time, and the queue's age."""
        await self._starts.find(wait.group, queue, takes_young=True)
        return Gathered()

    async def _read_keys(self, wait: PopWait, unknown: KeysUnknown) -> Gathered:
        await self._key_order.read(wait.group, unknown)
        return Gathered()

    def _adopt_retries(self, wait: PopWait) -> None:
        """Move redriven dead letters and push retries to the pop retry topics, unless a member pulls them."""
        view = self._admission.view
        group, topic = view.group(wait.group), view.topic(retry_topic(wait.group).encode())
        if group is None or topic is None or topic.name == wait.topic or wait.forwarded:
            return
        for queue in self._queues.served(topic):
            if queue.bounds()[1] <= (view.offset(group.gid, queue.key) or 0):
                continue
            if wait.own_retries is not None:
                pulled = queue.number not in wait.own_retries
            else:
                pulled = self._may_be_pulled(wait.group, topic.name, self._cursors.at(group.gid, queue.key))
            if not pulled:
                change = Change()
                self._cursors.at(group.gid, queue.key).adopt(change, *queue.bounds())
                if change:
                    self._cursors.write(change)

    def _may_be_pulled(self, group: str, retries: str, cursor: Cursor) -> bool:
        """Return whether a push member may read a retry queue. trimq's members say so by holding it."""
        found = self._clients.consumer_group(group)
        pulling = [] if found is None else [each for each in found.members.values() if retries in each.subscriptions]
        all_hold = self._cursors.has_states and all(takes_holds(each.link) for each in pulling)
        return bool(cursor.lent or (pulling and (cursor.holder or not all_hold)))

    def _gather(self, wait: PopWait) -> Gathered:
        gid, got, cold = wait.subscription.gid, Gathered(), None
        capacity, left, used, unwritten = self._config.hot_bytes, wait.count, 0, wait.unwritten or ()
        record: StoredSubscription | None = None  # only past the first queues
        for examined, (flag, queue) in enumerate(self.queues(wait)):
            if examined == QUEUES_PER_POP:
                record = self._subscriptions.tracked(wait.group, topic_of(self._admission.view, wait.topic))
            is_full = left <= 0 and got.rest > 0
            if is_full and record is not None and not record.ends:
                break
            if unwritten and queue.key not in unwritten and not wait.by_priority:  # it was held for lack of others
                continue
            cursor = self._cursors.at(gid, queue.key)
            if cursor.has_delivered(queue.pending_end()) and cursor.unfinished < IN_FLIGHT_MAX and not cursor.holder:
                continue
            can_wait = record is not None and _has_fixed_start(record, cursor, queue)
            if is_full and can_wait:
                continue
            if not (wait.ordered or wait.by_key) and (out := self._out(cursor)) >= IN_FLIGHT_MAX:
                got.unacknowledged = out
                continue
            if wait.by_key and queue.key in wait.subscription.reading:
                continue
            part = self.part(wait, flag, cursor, queue, left)
            if part is None:
                continue
            if left <= 0 or capacity <= 0 or part.key in wait.subscription.reading:
                got.rest += part.rest
            elif part.returned or part.start < queue.bounds()[1] or queue.key in unwritten:
                in_memory = self._read(wait, part, left, capacity, used)
                if not in_memory:
                    cold = cold or part
                elif part.refusal is not None:
                    got.refusal = part.refusal
                else:
                    got.rest += part.rest
                    got.more = got.more or (part.has_more and not part.offsets)
                    capacity = 0 if part.incomplete else capacity - part.size
            if wait.by_key and part.obsolete:  # the end of their leases may free parked messages
                got.more = True
            if wait.by_priority and part.refusal is None and (part.has_more or (unwritten and part.has_unwritten)):
                capacity = 0
            if can_wait and part.is_untouched and len(got.parts) >= QUEUES_PER_POP:
                continue
            if part.offsets or self.worth_logging(wait, part):
                got.parts.append(part)
                left -= len(part.offsets)
                used += part.expanded
        if cold is not None and wait.query_only:
            got.more = True
        elif cold is not None:
            got.fetch = Fetch(partial(self._fetch, wait, cold), cold.queue.is_remote(cold.start), [cold.key])
        return got

    async def _fetch(self, wait: PopWait, part: Part) -> Gathered:
        """Read a part from disk. Return it even without messages, or the next read would start at the same offset."""
        count, size = self.allowance(part, wait.count), self._config.cold_bytes
        expired = self._counters.expired_messages
        found = await part.queue.fetch(wait, wanted_of(wait, part), part.start, count, size, counted=False)
        if (queue := self._queues.find(part.key)) is None or found.next_offset <= part.start:
            return Gathered()
        try:
            fresh = self.part(wait, part.flag, self._cursors.at(part.gid, part.key), queue, wait.count)
        except (StartUnknown, KeysUnknown):
            return Gathered()
        if fresh is None or (fresh.start, bool(fresh.returned)) != (part.start, bool(part.returned)):
            return Gathered()
        fresh.skipped = self._counters.expired_messages > expired
        self.fill(wait, fresh, found, wait.count)
        if fresh.is_stopped:
            wait.stopped = (*wait.stopped, (part.key, part.start))
        return Gathered([fresh], fresh.rest)

    def allowance(self, part: Part, count: int) -> int:
        """Return how many messages to read. A large pop exceeds `IN_FLIGHT_MAX` by no more than an ordinary one."""
        if part.returned:
            more = count - len(part.returned) if part.continues else 0
            return part.returned[-1] - part.start + 1 + more
        if part.chains is not None:
            return max(1, min(max(count, SCAN_COUNT * part.chains.has_parked), WINDOW - part.cursor.unfinished))
        return min(count, max(IN_FLIGHT_MAX - part.cursor.unfinished, COUNT_MAX))

    def _out(self, cursor: Cursor) -> int:
        """Return a consumer group's in-flight count in a queue, and log a warning when it reaches the limit."""
        view, gid, key, count = self._admission.view, cursor.gid, cursor.key, cursor.held
        count += (cursor.in_flight - count) // DELAYED_PER_HELD
        place = (gid, key)
        if count >= IN_FLIGHT_MAX and place not in self._full:
            self._full.add(place)
            group, topic = view.tables.groups.by_id.get(gid), view.tables.topics.by_id.get(tid_of(key))
            log.warning(
                "pausing delivery from a queue because the consumer group has too many unacknowledged messages",
                extra={
                    "group": group.name if group is not None else gid,
                    "topic": topic.name if topic is not None else tid_of(key),
                    "queue": queue_of(key),
                    "unacknowledged": count,
                },
            )
        elif self._full and count <= IN_FLIGHT_MAX // 2:
            self._full.discard(place)
        return count

    def part(self, wait: PopWait, flag: int, cursor: Cursor, queue: Queue, count: int) -> Part | None:
        """Return an empty part for `count` messages, or None if the queue is blocked.

        Raises `StartUnknown` or `KeysUnknown`.
        """
        if (holder := cursor.holder) and not self._take_from_holder(wait, cursor, holder):
            return None
        first, leased = queue.bounds()[0], cursor.blocking()
        blocking = {offset: lease for offset, lease in leased.items() if lease.is_held or offset >= first}
        if blocking and not (wait.ordered and wait.attempt and wait.attempt == next(iter(blocking.values())).request):
            return None
        chains = self._key_order.chains(cursor, queue) if wait.by_key else None
        if chains is None and (wait.by_key or (wait.ordered and cursor.has_busy_keys)):
            if wait.by_key and not wait.active:  # nothing wakes the pop when the read may be repeated
                wait.deadline = min(wait.deadline, trio.current_time() + AGAIN_S)
            return None
        unread = self._first_unread(wait, cursor, queue)
        if not leased and not cursor.ready and chains is None:
            return Part(flag, cursor, queue, unread, unread)
        obsolete = cursor.obsolete(first)
        lowest, most = max(first, cursor.passed), max(count, 1)
        ready = cursor.ready_offsets() if chains is None else chains.ready(cursor)
        returned = list(islice((offset for offset in blocking or ready if offset >= lowest), most))
        if not returned:
            is_full = chains is not None and cursor.unfinished >= WINDOW and not obsolete
            if blocking or is_full:
                return None
            return Part(flag, cursor, queue, unread, unread, obsolete=obsolete, chains=chains)
        start = returned[0]
        if not blocking:
            returned = list(takewhile(lambda offset: offset < start + max(most, RETURNED_SPAN), returned))
        part = Part(flag, cursor, queue, start, start, returned=returned, unread=unread, obsolete=obsolete)
        part.left_out = 0 if blocking else cursor.ready - len(obsolete) - len(returned)
        may_continue = not (blocking or wait.by_key) and len(returned) < count
        part.continues = may_continue and returned == list(range(start, unread)[:most])
        return part

    def _take_from_holder(self, wait: PopWait, cursor: Cursor, holder: str) -> bool:
        """Return False if another client, a push member, has yet to hand this queue over."""
        if not cursor.lent and self._has_left(wait, cursor, holder):
            return True
        if not wait.active:  # nothing wakes the pop if the holder dies
            wait.deadline = min(wait.deadline, trio.current_time() + RECONNECT_S)
        return False

    def _has_left(self, wait: PopWait, cursor: Cursor, holder: str) -> bool:
        if not self._members.is_alive(wait.group, holder):
            cursor.revoke_hold(change := Change())
            if change:
                self._cursors.write(change)
            return True
        group, retries = self._clients.consumer_group(wait.group), retry_topic(wait.group)
        connected = [] if group is None else group.with_id(holder)
        others = [member for member in connected if member.link.peer != wait.reply.peer]
        # It is this client, or was restarted as a pop member.
        return bool(connected) and not any(retries in member.subscriptions for member in others)

    def _read(self, wait: PopWait, part: Part, count: int, size: int, used: int) -> bool:
        """Fill a part from memory. Return False if its messages must be fetched."""
        if wait.contest is not None and (part.key, part.start) in wait.stopped:
            part.is_stopped = True
            return True
        wanted = wanted_of(wait, part)
        at = part.start
        skipped = self._skipped.get((part.gid, part.key, wanted.expression))
        if skipped is not None and skipped[0] == part.start and not part.returned:
            at = skipped[1]
        expired, most = self._counters.expired_messages, self.allowance(part, count)
        if wait.unwritten and not part.returned and at >= part.queue.bounds()[1]:
            records = wait.unwritten.get(part.key, {}) if wait.contest is None else {}
            self.fill(wait, part, part.queue.read_unwritten(wait, wanted, records, at, most, size), count, used)
            return True
        try:
            found = part.queue.read(wait, wanted, at, most, size, counted=False)
        except Refused as refusal:
            part.refusal = refusal
            return True
        part.skipped = self._counters.expired_messages > expired
        if found is not None:
            self.fill(wait, part, found, count, used)
        return found is not None

    def fill(self, wait: PopWait, part: Part, found: Found, count: int, used: int = 0) -> None:
        """Add up to `count` of the found records to a part. `used` is the decompressed size of the preceding parts."""
        wait.pay_for_scan(found)
        part.next, finished = found.next_offset, part.cursor.pushed.finished
        part.is_filtered = part.flag == NORMAL and (wait.filter.codes, wait.filter.test) != (None, None)
        chains, key, taken = part.chains, b"", set[bytes]()
        contest = wait.contest
        for raw in found.parts:
            for head in iter_records(raw):
                if finished and includes(finished, head.queue_offset):
                    part.skipped = True
                    continue
                if part.returned and not part.wants(head.queue_offset):
                    continue
                claim = Claim.TAKE if contest is None else contest.claim(head)
                if claim is Claim.SKIP and part.flag == NORMAL:  # a retry has matched before
                    continue
                if claim is Claim.STOP:
                    part.next, part.is_stopped = head.queue_offset, True
                    if not wait.active:  # nothing wakes the pop when the other member takes the message
                        wait.deadline = min(wait.deadline, trio.current_time() + AGAIN_S)
                    return
                if chains is not None:
                    if len(part.offsets) >= count:
                        part.next = head.queue_offset
                        return
                    if (key := key_of(head)) in taken or key in chains:
                        part.keys[head.queue_offset] = key
                        part.parked.append(head.queue_offset)
                        continue
                record = bytes(raw[head.at : head.at + head.size])
                if wait.expanded_max >= 0:
                    before = used + part.expanded
                    size = expanded_size(record, wait.expanded_max - before)
                    if before and before + size > wait.expanded_max:
                        part.next, part.incomplete = head.queue_offset, True
                        return
                    part.expanded += size
                part.records.append(record)
                part.offsets.append(head.queue_offset)
                if chains is not None:
                    part.keys[head.queue_offset] = key
                    taken.add(key)

    def worth_logging(self, wait: PopWait, part: Part) -> bool:
        """Return whether to log the group's position in a queue that yielded no messages.

        A group's start is logged in every queue, even an empty one, so that the next pop does not skip
        messages sent in between. Ranges that a filter skips are logged only once they are large, unless other
        members' filters had a say, which a later pop with the same filter cannot rely on.
        """
        if part.skipped or part.obsolete or part.parked or part.cursor.committed is None:
            return True
        if part.next == part.start or part.returned or wait.contest is not None:
            return part.next > part.start
        wanted = wanted_of(wait, part)
        self._skipped[part.gid, part.key, wanted.expression] = (part.start, part.next)
        if len(self._skipped) > SKIPPED_MAX:
            del self._skipped[next(iter(self._skipped))]
        return part.next - part.start >= SKIPPED_LOGGED

    def taken(self, wait: PopWait, parts: Sequence[Part]) -> None:
        """Update what is known of the queues whose new positions have been logged."""
        for part in parts:
            if part.chains is not None:
                part.chains.add(part.cursor, part.keys, part.parked)
            self._skipped.pop((part.gid, part.key, wait.filter.expression), None)

    def alike(self, wait: PopWait) -> Hashable:
        return (
            wait.subscription,
            wait.queue,
            wait.own,
            wait.own_retries,
            wait.forwarded,
            wait.ordered,
            wait.by_key,
            wait.attempt,
            wait.filter.expression,
            wait.query_only,
        )

    def _forget_term(self) -> None:
        self._cached.clear()
        self._cached_by_name.clear()
        self._skipped.clear()
        self._full.clear()


def _has_fixed_start(record: StoredSubscription, cursor: Cursor, queue: Queue) -> bool:
    """Return whether a later pop would start at the same offset in this queue, even if this one logs nothing."""
    return cursor.committed is not None or record.start_of(queue.number) is not None


def wanted_of(wait: PopWait, part: Part) -> Selection:
    """Return the filter for a queue. Retries are not filtered, because they have matched before."""
    if part.flag != NORMAL:
        return ALL
    return wait.filter if wait.contest is None else wait.contest.union

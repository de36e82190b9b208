"""Admission of messages: the only way in which they become records of the open batch, each stored once.

In one step, without any `await`, messages get their queue offsets and positions from the leader's view and are packed,
and their success response is encoded. A message costs no task, future or event. The input is a *run* of messages that
are consecutive in one entry. Every run goes through the same steps:

1. **Deduplicate**, by the producer's sequence numbers (`broker.log.sequences`) or by unique ids
   (`broker.log.duplicates`).
2. **Route**: check the topic (which the same entry creates, if allowed), queue and size. A rejection has no effect.
3. **Place** (`_place`). This is the only loop that assigns queue offsets and positions, and it records the sequence
   numbers and ids for deduplication.

Runs come from:

- `put`, `put_elements`: one send of a message or a batch to one queue, stored atomically.
- `put_atomic`: a client's messages for several topics, stored atomically. This is simple because one log holds all
  topics of a replica group. A broker with a log per topic would need a transaction coordinator.
- `put_concluded`: the same for a send with an idempotency key, which its caller deduplicates.
- `put_own`: the broker's own messages (delayed, retried, committed), with the ops that belong to them.
- `put_each`: the same for the transaction commits of one read, each of which has its own response.
- `place_run`: the plain sends of one read (`broker.log.plain_sends`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, repeat
from typing import TYPE_CHECKING

from broker.log.batch import OWN_BYTES, RUN_BYTES, OpenBatch, Term
from broker.log.charging import with_charges
from broker.log.compiled import PLAIN, STAMP_MAX, V4_BYTES, listed_elements, make_run
from broker.log.dedup import (
    Ids,
    Job,
    KeyLookup,
    PendingSend,
    StoredAt,
    stamped,
)
from broker.log.duplicates import Duplicates
from broker.log.leader_term import LeaderTerm, as_callback
from broker.log.metadata_ops import check_ops, create_topic, with_resets
from broker.log.requests import (
    MARK_BYTES,
    RECORD_BYTES,
    Placed,
    PutMessage,
    Refused,
    Response,
    Sequenced,
    illegal,
    no_such_queue,
)
from broker.log.sequences import run_sizes, validate_sequence
from broker.metadata.ops import GroupDel, Op, ProducerRun, TopicDel, TopicPut, encode_op, key_of
from broker.metadata.producers import (
    SequenceResult,
    SequenceRun,
    pack_positions,
)
from broker.metadata.state import UNIQ_KEY
from broker.metadata.topics import MULTI_TAG, Topic, topic_of
from broker.replication.base import Overloaded, WriteOutcome
from trimq.errors import BadRequest
from trimq.message.batch import BatchElement, RunHead, pack_run
from trimq.message.properties import MAX_BYTES
from trimq.message.properties import get as get_property
from trimq.message.record import pack_record
from trimq.message.sysflag import MULTI_TAGS
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.log.fast_path import RecordBatch
    from broker.log.requests import Elements

__all__ = ["Sends"]

Pack = Callable[[int, dict[int, int], Callable[[int], int], int, bytes], tuple[list[bytes], Sequence[Placed]]]
"""A function that packs consecutive messages and returns their records and locations.

Its arguments are the position of the first record, the next offsets of the queues that the run has already used (which
it updates), a function for the next offset of any other queue, the store time and the store host.
"""


class Sends:
    """Admission of messages, one per replica."""

    def __init__(self, leader_term: LeaderTerm, keys: KeyLookup | None, ids: Ids) -> None:
        self.ids = ids
        self.stamp = leader_term.config.stamp
        self.leader_term = leader_term
        self._statistics = leader_term.statistics
        self._responses = leader_term.responses
        self._rotation = 0
        self.duplicates = Duplicates(leader_term, keys, lambda: self.ids.new_id(), self._put_all, self.put_elements)

    # --- one send

    def put(self, req: PutMessage, response: Response | None) -> None:
        """Admit one message, as a batch of one. See `put_elements`."""
        self.put_elements(req, (BatchElement(bytes(req.body), req.properties, req.flag),), response)

    def put_elements(self, head: PutMessage, elements: Elements, response: Response | None) -> None:
        """Admit messages for one queue atomically, in one entry. The response is sent when the entry is acknowledged.

        Raises `Refused` (with the code for the client), `NotLeading` or `Overloaded`, in which case nothing is stored.
        """
        term = self.leader_term.leading
        sequence = head.sequence
        if not elements:
            raise illegal("the batch is empty")
        if sequence is not None:
            if self.duplicates.lookups.holds(sequence[0]):
                self.duplicates.lookups.hold(sequence[0], PendingSend(head, elements, response))
                return
            count = len(elements)
            result, state, expected = validate_sequence(term, sequence, count)
            if result is SequenceResult.DUPLICATE:
                self.duplicates.respond_to_duplicate(state, head, count, response)
                return
            if result is not SequenceResult.NEW:
                raise self.duplicates.out_of_order(result, sequence[2], expected)
            if head.again and (info := term.view.topic(head.topic)) is not None:
                elements = listed_elements(elements)
                ids = [get_property(each.properties, UNIQ_KEY) for each in elements]
                self.duplicates.lookups.add(Job(PendingSend(head, elements, response), term, ids, info.tid))
                return
        keys: list[int | None] = []
        if sequence is None and not head.own:
            elements, given = self.duplicates.identified(head, elements)
            keys = self.duplicates.new_keys(term, given)
            if keys is not given:
                if isinstance(elements, PLAIN):
                    elements, given = self.duplicates.identified(head, listed_elements(elements))
                self.duplicates.find_duplicate(term, head, listed_elements(elements), response, given, {})
                return
        self._put_all(term, head, elements, response, keys, {})

    def plain_batch(self, head: PutMessage, raw: bytes) -> RecordBatch | None:
        """Parse a batch with the compiled module. Return None if it is not plain or the module cannot be used."""
        if not self.compiled or len(head.born_host) != V4_BYTES:
            return None
        (make,) = PLAIN
        return make(raw, head.sequence is not None, self.leader_term.config.stamp) or None

    def _put_all(
        self,
        term: Term,
        head: PutMessage,
        elements: Elements,
        response: Response | None,
        keys: Sequence[int | None],
        places: Mapping[int, StoredAt],
    ) -> None:
        """Store the elements that are not in `places` in one entry, and respond for all elements.

        `keys` holds the id key to record for each element, or is empty.
        """
        fresh: Sequence[int] = ()
        new = elements
        if places:
            fresh = [number for number in range(len(elements)) if number not in places]
            self.duplicates.note_duplicate(head, len(places))
            if not fresh:
                self.duplicates.respond_stored(head, [places[number] for number in range(len(elements))], response)
                return
            listed = listed_elements(elements)
            new = [listed[number] for number in fresh]
            keys = [keys[number] for number in fresh] if keys else ()
        numbers = () if head.sequence is None or places else ((head.sequence, len(new)),)
        batch, stored = self._store(
            term, ((head, new),), RUN_BYTES if head.mark is None else RUN_BYTES + MARK_BYTES, numbers, keys
        )
        if head.mark is not None:
            assert len(stored) == 1, "a mark requires a single message"
            self._add_mark(term, batch, head.mark(*stored[0]))
        if response is None or response.oneway:
            return
        first = stored[0][2]
        if places:
            earlier = self.duplicates.located(head, list(places.values()))
            known = dict(zip([*places, *fresh], [*earlier, *stored], strict=True))
            stored = [known[number] for number in range(len(elements))]
        batch.responses.append((response, self._responses.stored(response, stored, head)))
        if head.sequence is None and not head.own:
            term.response_tracker.add(first, batch.at, response)

    # --- several topics

    def put_atomic(self, reqs: Sequence[PutMessage], sequence: Sequenced | None, response: Response | None) -> None:
        """Admit messages for any topics and queues in one entry. Raises the same errors as `put`.

        They use consecutive sequence numbers of their producer. Adjacent messages for one queue form one run in the
        producer table, so a retry is matched run by run. The first run decides whether it is a duplicate, because an
        entry is stored atomically.
        """
        term = self.leader_term.leading
        sizes = run_sizes(reqs)
        if sequence is not None:
            if self.duplicates.lookups.holds(sequence[0]):
                raise Overloaded("a duplicate lookup for an earlier message of this producer is in progress")
            result, state, expected = validate_sequence(term, sequence, sizes[0], len(sizes))
            if result is SequenceResult.DUPLICATE:
                self.duplicates.respond_to_atomic_duplicate(state, reqs, sizes, sequence[2], response)
                return
            if result is not SequenceResult.NEW:
                raise self.duplicates.out_of_order(result, sequence[2], expected)
        numbers: list[tuple[Sequenced, int]] = []
        if sequence is not None:
            pid, epoch, first, floor = sequence
            starts = accumulate(sizes[:-1], initial=first)
            numbers = [((pid, epoch, start, floor), size) for start, size in zip(starts, sizes, strict=True)]
        parts = [(req, _alone(req)) for req in reqs]
        batch, stored = self._store(term, parts, RUN_BYTES * len(sizes), numbers)
        if response is not None and not response.oneway:
            batch.responses.append((response, self._responses.atomic(response, stored)))

    def put_concluded(
        self,
        reqs: Sequence[PutMessage],
        response: Response,
        conclude: Callable[[Sequence[Placed]], tuple[Op, bytes]],
        op_bytes: int,
        sequence: Sequenced | None = None,
    ) -> None:
        """Admit messages for any topics in one entry, without deduplication. Raises the same errors as `put`.

        `conclude` is called with their locations. It returns an op of at most `op_bytes` for the same entry, and the
        success response. The `sequence` of a single message is recorded if it is its producer's next.
        """
        term = self.leader_term.leading
        numbers = [(sequence, 1)] if sequence and validate_sequence(term, sequence, 1)[0] is SequenceResult.NEW else []
        beside = (MARK_BYTES + RUN_BYTES) * len(reqs) + op_bytes
        batch, stored = self._store(term, [(req, _alone(req)) for req in reqs], beside, numbers)
        self.add_marks(term, batch, reqs, stored)
        op, frame = conclude(stored)
        term.add_ops(batch, [op], [encode_op(op)])
        if not response.oneway:
            batch.responses.append((response, frame))

    def put_own(
        self,
        reqs: Sequence[PutMessage],
        response: Response | None,
        *,
        ops: Sequence[Op],
        mark: Callable[[int, int, int], Op] | None,
        settled: Callable[[WriteOutcome], None] | None,
    ) -> None:
        """Admit the broker's own messages for any topics, together with ops. They are not deduplicated.

        `mark` builds one more op from the queue, queue offset and position of the first message. `settled` is called
        with the outcome of the entry. The topics must exist or be created by `ops`. Raises the same errors as `put`.
        """
        term = self.leader_term.leading
        if not all(req.own and req.sequence is None for req in reqs):
            raise illegal("only the broker's own messages can be written together")
        check_ops(ops, term.view.tables.settings.feature_level)
        if any(isinstance(op, TopicDel | GroupDel) for op in ops):
            raise illegal("a deletion cannot be written together with messages")
        parts = [(req, _alone(req)) for req in reqs]
        batch, stored = self._store(term, parts, OWN_BYTES + MARK_BYTES, ops=ops, creates=False)
        if mark is not None:
            self._add_mark(term, batch, mark(*stored[0]))
        if settled is not None:
            batch.callbacks.append(as_callback(settled))
        if response is not None and not response.oneway:
            batch.responses.append((response, self._responses.stored(response, stored)))

    def put_each(self, sends: Sequence[tuple[PutMessage, Response]]) -> None:
        """Admit the broker's own messages in one entry, each with its own `mark` and response. Raises like `put`."""
        term = self.leader_term.leading
        parts = [(req, _alone(req)) for req, _ in sends]
        batch, stored = self._store(term, parts, OWN_BYTES + MARK_BYTES * len(sends), creates=False)
        self.add_marks(term, batch, [req for req, _ in sends], stored)
        for (req, response), place in zip(sends, stored, strict=True):
            if not response.oneway:
                batch.responses.append((response, self._responses.stored(response, (place,), req)))

    # --- adding to the batch

    def _store(
        self,
        term: Term,
        parts: Sequence[tuple[PutMessage, Elements]],
        beside: int,
        numbers: Sequence[tuple[Sequenced, int]] = (),
        keys: Sequence[int | None] = (),
        ops: Sequence[Op] = (),
        *,
        creates: bool = True,
    ) -> tuple[OpenBatch, Sequence[Placed]]:
        """Add messages to one entry, after `ops` and the ops that create missing topics. Each part goes to one queue.

        If there are several parts, each has one message. `beside` is an upper bound on the bytes added apart from
        records and ops. See `_place` for `numbers` and `keys`.

        Returns the batch and each message's location, with the queue numbers and offsets that clients see. Raises
        `Refused` or `Overloaded`, in which case nothing has changed.
        """
        view, config = term.view, self.leader_term.config
        known = {op.name.encode(): topic_of(op) for op in ops if isinstance(op, TopicPut)} if ops else {}
        created: list[TopicPut] = []
        need, count = beside, 0
        packs: list[Pack] = []
        renumbered: dict[int, Topic] = {}  # keyed by the index of the part
        for head, elements in parts:
            topic = head.topic
            info = known[topic] if topic in known else view.topic(topic)
            if info is None:
                if not creates:
                    raise Refused(
                        ResponseCode.TOPIC_NOT_EXIST, f"topic {topic.decode(errors='replace')!r} does not exist"
                    )
                op = create_topic(
                    view.tables, config.creation, topic, head.default_topic, head.default_queues, unit=head.unit
                )
                created.append(replace(op, tid=op.tid + len(created)))
                info = known[topic] = topic_of(created[-1])
            number = head.queue_id
            if not 0 <= number < info.write_count:
                number = self._queue(info, number, own=head.own)
            queue_id = number
            if info.renumbers:
                if (physical := info.physical(number)) is None:
                    raise Refused(
                        ResponseCode.NOT_LEADER_FOR_QUEUE,
                        f"queue {number} of {info.name} is not writable on this replica group",
                    )
                queue_id, renumbered[len(packs)] = physical, info
            if head.refusal is not None:
                raise head.refusal
            size = len(elements)
            count += size
            need += size * (RECORD_BYTES + len(topic))
            if isinstance(elements, PLAIN):
                need += elements.text_bytes
            else:
                if config.stamp and not head.own:
                    add = config.stamp
                    elements = [BatchElement(each.body, stamped(each.properties, add), each.flag) for each in elements]
                for element in elements:
                    properties = len(element.properties)
                    if properties > MAX_BYTES:
                        raise illegal(f"the properties have {properties} bytes; the limit is {MAX_BYTES}")
                    need += len(element.body) + properties
            packs.append(partial(self._pack, head, elements, info, queue_id))
        encoded: list[bytes] = []
        if ops or created:
            ops = with_resets(view.tables, with_charges(view.tables, (*ops, *created)), self.leader_term.readers_of)
            encoded = [encode_op(op) for op in ops]
            need += sum(map(len, encoded))
        batch = term.reserve(need, count)
        try:
            stored = self._place(term, batch, packs, numbers, keys, (ops, encoded), own=parts[0][0].own)
        except (BadRequest, struct.error) as problem:
            term.batches.discard_empty()
            raise illegal(f"cannot encode the message as a record: {problem}") from None
        if not renumbered:
            return batch, stored
        if len(parts) == 1:
            return batch, renumbered[0].located(stored)
        return batch, [renumbered[n].located((each,))[0] if n in renumbered else each for n, each in enumerate(stored)]

    def _pack(
        self,
        head: PutMessage,
        elements: Elements,
        info: Topic,
        queue_id: int,
        position: int,
        ends: dict[int, int],
        next_offset: Callable[[int], int],
        store_ms: int,
        store_host: bytes,
    ) -> tuple[list[bytes], Sequence[Placed]]:
        """The `Pack` of messages for one queue."""
        key = key_of(info.tid, queue_id)
        offset = ends[key] if key in ends else next_offset(key)
        sys_flag = head.sys_flag & ~MULTI_TAGS
        if info.filter_type == MULTI_TAG:
            sys_flag |= MULTI_TAGS
        if isinstance(elements, PLAIN):
            records, positions = elements.records(
                self.ids.new_ids(elements.without_id), head.topic, queue_id, offset, position, sys_flag, head.born_ms,
                head.born_host, store_ms, store_host, head.reconsume_times,
            )  # fmt: skip
        elif len(elements) == 1:  # the common case
            (element,) = elements
            record = pack_record(
                topic=head.topic, queue_id=queue_id, queue_offset=offset, position=position, flag=element.flag,
                sys_flag=sys_flag, born_ms=head.born_ms, born_host=head.born_host, store_ms=store_ms,
                store_host=store_host, reconsume_times=head.reconsume_times, prepared_offset=head.prepared_offset,
                body=element.body, properties=element.properties,
            )  # fmt: skip
            ends[key] = offset + 1
            return [record], [(queue_id, offset, position)]
        else:
            run = RunHead(
                topic=head.topic,
                queue_id=queue_id,
                queue_offset=offset,
                position=position,
                sys_flag=sys_flag,
                born_ms=head.born_ms,
                born_host=head.born_host,
                store_ms=store_ms,
                store_host=store_host,
                reconsume_times=head.reconsume_times,
                prepared_offset=head.prepared_offset,
            )
            records = pack_run(run, elements)
            positions = list(accumulate(map(len, records[:-1]), initial=position))
        ends[key] = end = offset + len(records)
        return records, [*zip(repeat(queue_id), range(offset, end), positions)]

    def _place(
        self,
        term: Term,
        batch: OpenBatch,
        packs: Sequence[Pack],
        numbers: Sequence[tuple[Sequenced, int]],
        keys: Sequence[int | None],
        ops: tuple[Sequence[Op], Sequence[bytes]] = ((), ()),
        *,
        own: bool = False,
    ) -> list[Placed]:
        """Assign offsets and positions in a batch with reserved capacity, and record the data for deduplication.

        `numbers` holds the sequence and size of each run of adjacent messages in one queue. `keys` holds an id key for
        each message, or is empty. If a `Pack` raises, the error propagates and nothing has changed.
        """
        view = term.view
        at, store_ms, store_host = batch.at, term.now(), self.leader_term.config.store_host
        ends: dict[int, int] = {}
        records: list[bytes] = []
        places: list[Placed] = []
        for pack in packs:
            made, found = pack(at, ends, view.next_offset, store_ms, store_host)
            at += sum(map(len, made))
            records += made
            places += found
        if ops[0]:
            term.add_ops(batch, *ops)
        ordinal = len(batch.records)
        batch.add_records(records, at)
        for key in ends:
            view.next[key] = ends[key]
        self._statistics.stored += len(records)
        if own:
            batch.add_own(ordinal, len(records))
        number = 0
        for (pid, epoch, first, floor), size in numbers:
            more = pack_positions([place[2] for place in places[number + 1 : number + size]]) if size > 1 else b""
            batch.add_run(ProducerRun(pid, epoch, first, size, floor, ordinal + number))
            view.add_run(pid, epoch, SequenceRun(first, size, *places[number], more), floor)
            number += size
        if keys.count(None) < len(keys):
            view.add_ids({key: place[2] for key, place in zip(keys, places, strict=True) if key is not None})
        return places

    def add_marks(self, term: Term, batch: OpenBatch, reqs: Sequence[PutMessage], places: Sequence[Placed]) -> None:
        """Add the ops of messages that were just placed. `MARK_BYTES` must have been reserved for each."""
        for req, place in zip(reqs, places, strict=True):
            if req.mark is not None:
                self._add_mark(term, batch, req.mark(*place))

    def _add_mark(self, term: Term, batch: OpenBatch, op: Op) -> None:
        encoded = encode_op(op)
        assert len(encoded) <= MARK_BYTES, op
        batch.add_op(encoded)
        term.view.apply(op)

    # --- the compiled path

    def place_run(
        self,
        term: Term,
        batch: OpenBatch,
        pack: Pack,
        numbers: Sequence[tuple[Sequenced, int]],
        keys: Sequence[int | None],
    ) -> list[Placed]:
        """Place new plain sends (`broker.log.plain_sends`) in a batch with reserved capacity."""
        return self._place(term, batch, (pack,), numbers, keys)

    @property
    def compiled(self) -> bool:
        """Whether the compiled module is installed and supports this broker's address and stamp."""
        config = self.leader_term.config
        return make_run is not None and len(config.store_host) == V4_BYTES and len(config.stamp) <= STAMP_MAX

    def _queue(self, info: Topic, number: int, *, own: bool) -> int:
        """Choose a queue for a request that names none, or one outside the writable range. Raises `Refused`."""
        if number < 0:
            self._rotation += 1
            choices = info.writable_queues or (0,)
            return choices[self._rotation % len(choices)]
        if number < info.queue_count:
            return number
        if own and info.write_count:
            # An operator removed this queue while the message waited for its delivery time or its commit.
            return number % info.write_count
        raise no_such_queue(info.name, number, info.queue_count)


def _alone(req: PutMessage) -> tuple[BatchElement]:
    return (BatchElement(bytes(req.body), req.properties, req.flag),)

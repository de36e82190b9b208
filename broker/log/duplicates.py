"""Handling of possible duplicates: find their first copies, respond for those, and return the rest to `Sends`.

`broker.log.dedup` explains how a duplicate is recognised, and reads the records needed for that.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from broker.log.batch import Term
from broker.log.compiled import PLAIN, listed_elements
from broker.log.dedup import (
    Job,
    KeyLookup,
    Lookups,
    PendingSend,
    StoredAt,
    identified,
    is_void,
    matching_record,
)
from broker.log.leader_term import LeaderTerm
from broker.log.requests import (
    Placed,
    PutMessage,
    Refused,
    Response,
    Sequenced,
    failure_frame,
    refusal_frame,
)
from broker.log.resends import Resend, Suspect
from broker.log.sequences import validate_sequence
from broker.metadata.id_window import id_key
from broker.metadata.producers import (
    ProducerState,
    SequenceResult,
    SequenceRun,
    find_run,
    unpack_positions,
)
from broker.metadata.state import UNIQ_KEY
from broker.replication.base import EntryFate as Fate
from broker.replication.base import NotLeading, Overloaded, WriteOutcome
from broker.replication.receipts import Query
from trimq.message.batch import BatchElement
from trimq.message.properties import get as get_property
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.log.requests import Elements

__all__ = ["Duplicates"]

log = logging.getLogger(__name__)

_LOGGED_GROUPS_MAX: Final = 4096
_QUERY_ROUNDS_MAX: Final = 32
_QUERY_WAIT_MAX_MS: Final = 2_000
"""While a send waits for receipts, another attempt may be stored, whose receipt is then needed too."""

PutAll = Callable[[Term, PutMessage, "Elements", Response | None, Sequence[int | None], Mapping[int, StoredAt]], None]
"""The type of `Sends._put_all`."""


class Duplicates:
    """The duplicate handling of one replica."""

    def __init__(
        self,
        leader_term: LeaderTerm,
        keys: KeyLookup | None,
        new_id: Callable[[], str],
        put_all: PutAll,
        put_elements: Callable[[PutMessage, Elements, Response | None], None],
    ) -> None:
        self.on_same_id: Callable[[int, int], None] = _ignore_counts
        """Called for sends with a recently stored unique id, with the numbers of messages deduplicated and stored."""
        self._leader_term = leader_term
        self._state = leader_term.state
        self._statistics = leader_term.statistics
        self._responses = leader_term.responses
        self._new_id = new_id
        self._put_all = put_all
        self._put_elements = put_elements
        self._logged_groups: set[str] = set()  # membership only, never iterated
        self.lookups = Lookups(leader_term, keys, finish=self._looked_up, readmit=self._readmit)
        leader_term.on_end.append(self._abandon)

    def identified(self, head: PutMessage, elements: Elements) -> tuple[Elements, list[int | None]]:
        """Return the messages, with a broker-assigned id added where one is missing, and the id key of each.

        The key is None for a newly assigned id: no other message has it, so there is nothing to look up.
        """
        if isinstance(elements, PLAIN):
            if not self._state.id_window.enabled:
                return elements, [None] * len(elements)
            return elements, elements.keys(head.topic, head.reconsume_times, id_key)
        listed = list(elements)
        keys: list[int | None] = []
        for number, element in enumerate(elements):
            uniq = get_property(element.properties, UNIQ_KEY)
            key = None
            if uniq is None:
                properties = identified(element.properties, self._new_id())
                listed[number] = BatchElement(element.body, properties, element.flag)
            elif self._state.id_window.enabled:
                key = id_key(head.topic, uniq, head.reconsume_times)
            keys.append(key)
        return listed, keys

    def new_keys(self, term: Term, keys: list[int | None]) -> list[int | None]:
        """Return the id keys before the first that is in the window or occurs twice.

        If all are new, the result is `keys` itself.
        """
        if len(keys) > 1:  # fast path: nearly always all are new, which set operations show quickly
            distinct = {*keys} - {None}
            if len(distinct) + keys.count(None) == len(keys) and not term.view.has_any_id(distinct):
                return keys
        find = term.view.find_id
        seen: set[int] = set()
        for number, key in enumerate(keys):
            if key is not None:
                if key in seen or find(key) is not None:
                    return keys[:number]
                seen.add(key)
        return keys

    def find_duplicate(
        self,
        term: Term,
        head: PutMessage,
        elements: Sequence[BatchElement],
        response: Response | None,
        keys: Sequence[int | None],
        known: Mapping[int, bytes | None],
        reports: Sequence[Mapping[Query, int]] = (),
        arrived_ms: int | None = None,
    ) -> None:
        """Handle a send with recently seen ids: store its new messages and deduplicate the rest.

        `known` holds the records that were read from disk for this send. `reports` holds the results of its queries to
        other replicas, for which it has waited since `arrived_ms`.
        """
        now_ms, source = self._leader_term.clock.wall_ms(), self._leader_term.owner.receipts
        arrived_ms = now_ms if arrived_ms is None else arrived_ms
        resend = None
        if response is not None and not response.oneway:  # a oneway send is never retried
            receipts = {query: receipt for report in reports for query, receipt in report.items()}
            resend = Resend((head.born_host, head.born_ms), response.reply, arrived_ms, source.log, receipts)
        places: dict[int, StoredAt] = {}
        retried: list[int] = []
        followed: list[tuple[int, int]] = []
        unread: list[int] = []
        same_ids = 0
        for number, key_hash in enumerate(keys):
            newest = None if key_hash is None else term.view.find_id(key_hash)
            if key_hash is None or newest is None:
                continue
            suspects = term.response_tracker.suspects(key_hash, newest, now_ms, relayed=head.relayed)
            if head.new_id:
                suspects = [Suspect(newest, math.inf)]
            first = resend and self._first_copy(resend, suspects, head, elements[number], known, unread)
            if first:
                places[number], overtaken = first
                if not overtaken:
                    retried.append(places[number].position)
                continue
            same_ids += 1
            if suspects[-1].silent_ms:
                followed.append((key_hash, newest))
        send = PendingSend(head, elements, response)
        if unread:
            self.lookups.add(Job(send, term, (), 0, suspects=unread, records=dict(known)))
            return
        queries = dict.fromkeys(resend.queries) if resend is not None and same_ids else {}
        resume = partial(self._got_receipts, term, send, keys, known, arrived_ms, reports)
        may_wait = len(reports) < _QUERY_ROUNDS_MAX and now_ms - arrived_ms < _QUERY_WAIT_MAX_MS
        if queries and may_wait and source.fetch(queries, resume):
            return
        self._put_all(term, head, elements, response, keys, places)
        if response is not None:
            for position in retried:
                term.response_tracker.repeated(position, response, (head.born_host, head.born_ms))
        if same_ids:
            self._statistics.same_ids += same_ids
            self.on_same_id(0, same_ids)
        for key_hash, newest in followed:
            term.response_tracker.followed(key_hash, newest)

    def _got_receipts(
        self,
        term: Term,
        send: PendingSend,
        keys: Sequence[int | None],
        known: Mapping[int, bytes | None],
        arrived_ms: int,
        earlier: Sequence[Mapping[Query, int]],
        report: Mapping[Query, int],
    ) -> None:
        if self._leader_term.present is not term:
            self._respond_late(send, None)
            return
        elements, reports = listed_elements(send.elements), (*earlier, report)
        self._late(
            send,
            lambda: self.find_duplicate(term, send.head, elements, send.response, keys, known, reports, arrived_ms),
        )

    def _first_copy(
        self,
        resend: Resend,
        suspects: Sequence[Suspect],
        head: PutMessage,
        element: BatchElement,
        known: Mapping[int, bytes | None],
        unread: list[int],
    ) -> tuple[StoredAt, bool] | None:
        """Find a stored copy of this message whose acknowledgement the client cannot have received.

        Returns its location, and whether this send was overtaken by its own retry. Some clients keep the born time, and
        some switch queues, so prefer a copy with the same born time, then one in the same queue, and then the oldest.
        Returns None if the message is new, or if records must be read first. Their positions are added to `unread`.
        """
        found: dict[tuple[bool, bool], tuple[StoredAt, bool]] = {}
        for suspect in suspects:
            if resend.follows_acknowledgement(suspect):
                continue
            position = suspect.position
            raw = known[position] if position in known else self._leader_term.cached_record(position)
            if raw is None:
                if position not in known:
                    unread.append(position)
                continue  # without the record, there is no proof that it is the same message
            record = matching_record(
                raw,
                topic=head.topic,
                body=element.body,
                properties=element.properties,
                flag=element.flag,
                reconsume_times=head.reconsume_times,
            )
            if record is None or is_void(self._leader_term.leading.view.tables, record):
                continue
            overtaken = resend.was_overtaken(suspect, record)
            if overtaken or resend.is_retry_of(suspect, record):
                place = StoredAt(record.queue_id, record.queue_offset, record.position)
                likeness = record.born_ms == head.born_ms, self.located(head, [place])[0][0] == head.queue_id
                found.setdefault(likeness, (place, overtaken))
        return found[max(found)] if found else None

    def out_of_order(self, result: SequenceResult, first: int, expected: int) -> Refused:
        """Return the error for a numbered send that is neither its producer's next nor a known duplicate."""
        ext = {"next": str(expected)}
        if result is SequenceResult.STALE:
            self._statistics.stale += 1
            return Refused(
                ResponseCode.STALE_SEQUENCE,
                f"not stored: sequence {first} was already declared settled; the next sequence is {expected}",
                ext,
            )
        self._statistics.out_of_sequence += 1
        return Refused(
            ResponseCode.OUT_OF_SEQUENCE,
            f"not stored: sequence {first} arrived before {expected}; resend in order",
            ext,
        )

    def respond_to_duplicate(
        self, state: ProducerState | None, req: PutMessage, count: int, response: Response | None
    ) -> None:
        """Repeat the original response for a numbered send that is already stored or in flight."""
        assert req.sequence is not None
        run = None if state is None else find_run(state, req.sequence[2], count)
        assert run is not None
        self.note_duplicate(req, 1)
        self.respond_stored(req, self._places_of(run), response)

    def place_of(self, req: PutMessage, sequence: Sequenced) -> Placed | None:
        """Return where a single message was stored with this sequence, or None if it was not."""
        result, state, _ = validate_sequence(self._leader_term.leading, sequence, 1)
        run = find_run(state, sequence[2], 1) if state is not None and result is SequenceResult.DUPLICATE else None
        return None if run is None else self.located(req, self._places_of(run))[0]

    def _places_of(self, run: SequenceRun) -> list[StoredAt]:
        """Return the locations of a run's messages."""
        expired = run.position < self._leader_term.log.first_position
        return [
            StoredAt(run.queue_id, -1 if expired else run.queue_offset + number, position)
            for number, position in enumerate(unpack_positions(run))
        ]

    def located(self, head: PutMessage, places: Sequence[Placed]) -> Sequence[Placed]:
        """Translate the locations of a send's earlier copies to the queue numbers and offsets that clients see."""
        topic = self._leader_term.leading.view.topic(head.topic)
        found = places if topic is None else topic.located(places)
        return [(head.queue_id if number < 0 else number, offset, position) for number, offset, position in found]

    def respond_stored(self, req: PutMessage, places: Sequence[StoredAt], response: Response | None) -> None:
        """Respond to a send whose messages are all stored already, as soon as they are committed."""
        if response is None or response.oneway:
            return
        frame = self._responses.stored(response, self.located(req, places), req, duplicate=True)
        self._leader_term.respond_with(max(place.position for place in places), response, frame)

    def respond_to_atomic_duplicate(
        self,
        state: ProducerState | None,
        reqs: Sequence[PutMessage],
        sizes: Sequence[int],
        first: int,
        response: Response | None,
    ) -> None:
        """Repeat the original response for an atomic send that is stored or in flight, once it is committed."""
        places: list[Placed] = []
        for size in sizes:
            run = None if state is None else find_run(state, first + len(places), size)
            if run is None:
                raise Refused(
                    ResponseCode.STALE_SEQUENCE,
                    "different messages were already stored with these sequence numbers",
                    {"next": str(first)},
                )
            places += self.located(reqs[len(places)], self._places_of(run))
        self.note_duplicate(reqs[0], 1)
        if response is not None and not response.oneway:
            self._leader_term.respond_with(
                places[-1][2], response, self._responses.atomic(response, places, duplicate=True)
            )

    def note_duplicate(self, req: PutMessage, count: int) -> None:
        self._statistics.duplicates += count
        self.on_same_id(count, 0)
        group = req.producer_group
        if req.sequence is None and group not in self._logged_groups and len(self._logged_groups) < _LOGGED_GROUPS_MAX:
            self._logged_groups.add(group)
            log.info(
                "dropped a duplicate message (same unique id and content); logged once per producer group",
                extra={"producer_group": group, "topic": req.topic.decode(errors="replace")},
            )

    def _looked_up(self, job: Job) -> None:
        send, term = job.send, self._leader_term.present
        if term is None or term is not job.term:
            self._respond_late(send, None)
        elif job.failed:
            self._respond_late(send, Overloaded("cannot read the log to check for a duplicate"))
        else:
            self._late(send, lambda: self._finish_lookup(term, job))

    def _finish_lookup(self, term: Term, job: Job) -> None:
        send = job.send
        head = send.head
        if job.suspects:
            elements, keys = self.identified(head, send.elements)
            self.find_duplicate(term, head, listed_elements(elements), send.response, keys, job.records)
            return
        assert head.sequence is not None
        # If only part of a batch was found, the rest is stored like an unnumbered send and tracked by its ids.
        part = 0 < len(job.places) < len(send.elements)
        keys = [
            id_key(head.topic, uniq, head.reconsume_times) if part and uniq and self._state.id_window.enabled else None
            for uniq in job.ids
        ]
        self._put_all(term, head, send.elements, send.response, keys, job.places)

    def _readmit(self, send: PendingSend) -> None:
        self._late(send, lambda: self._put_elements(send.head, send.elements, send.response))

    def _late(self, send: PendingSend, admit: Callable[[], None]) -> None:
        """Admit a send after its original call has returned. Errors are sent as its response instead of raised."""
        try:
            admit()
        except (Refused, Overloaded) as problem:
            self._respond_late(send, problem)
        except NotLeading:
            self._respond_late(send, None)

    def _respond_late(self, send: PendingSend, problem: Refused | Overloaded | None) -> None:
        response = send.response
        if response is None or (isinstance(problem, Refused) and response.on_refusal and response.on_refusal(problem)):
            return
        if response.oneway:
            return
        if problem is None:
            frame = failure_frame(response, WriteOutcome(Fate.LOST, self._leader_term.owner.leader))
        elif isinstance(problem, Overloaded):
            frame = refusal_frame(response, Refused(ResponseCode.SYSTEM_BUSY, str(problem)))
        else:
            frame = refusal_frame(response, problem)
        response.reply.send(frame)

    def _abandon(self) -> None:
        """Fail the sends that wait for a lookup when the term ends. They are definitely not stored."""
        for send in self.lookups.drop():
            self._respond_late(send, None)


def _ignore_counts(duplicates: int, stored: int) -> None:
    """The default of `on_same_id`."""

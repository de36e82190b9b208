"""The compiled path, which admits the plain sends of one read, or of several connections, together.

The compiled module (`fast_path.pyx`) only parses and packs, and makes no decisions. The only step of the produce
pipeline that runs is the deferral of delayed and half messages. A send that may be a duplicate or needs another step
ends the run and is handled on its own. Both paths store the same bytes and send the same response
(tests/log/test_plain_runs.py).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from broker.log.batch import CLOSE_RECORDS, RUN_BYTES, Term
from broker.log.compiled import V4_BYTES, make_run
from broker.log.requests import (
    MARK_BYTES,
    RECORD_BYTES,
    PutMessage,
    Refused,
    RunResponse,
    Sequenced,
    born_host,
)
from broker.log.sends import Sends
from broker.log.sequences import validate_sequence
from broker.metadata.id_window import id_key
from broker.metadata.producers import (
    RUNS_MAX,
    SequenceResult,
)
from broker.metadata.topics import MULTI_TAG, Topic
from broker.replication.base import NotLeading, Overloaded
from trimq.remoting.server import ReplyTo
from trimq.wire.responses import send_response_fields

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.fast_path import SendRun

__all__ = ["PlainSends"]

Take = Callable[[ReplyTo, Sequence[bytes], int], int]
DeferAll = Callable[[Iterable[tuple[bytes, int, bytes, int, int]]], list[PutMessage]]

_LOOKAHEAD_MAX = 1_024
"""The maximum number of sends to parse ahead.

After a send that is not plain, the limit drops to one and then doubles. Such sends often come in a row, for example a
client's retries after a failover.
"""


class PlainSends:
    """Admits runs of sends for one replica. Register `take`, unless it is None, for a leader that is admitting."""

    def __init__(
        self,
        sends: Sends,
        config: BrokerConfig,
        idle: Callable[[], bool],
        over_quota: Container[int],
        checks_keys: Callable[[Topic], bool],
        defer: DeferAll,
        took: Callable[[int, int, str], None],
    ) -> None:
        """`idle` returns whether the produce pipeline has nothing to do for plain sends.

        `over_quota`, `checks_keys` and `defer` are those of the `Pipeline`. `took` counts messages and bytes.
        """
        self._sends = sends
        self._leader_term = sends.leader_term
        self._config = config
        self._idle = idle
        self._over_quota = over_quota
        self._checks_keys = checks_keys
        self._defer = defer
        self._took = took
        self._lookahead = _LOOKAHEAD_MAX

    @property
    def take(self) -> Take | None:
        """The handler for runs, or None if the compiled path is unavailable (see `Sends.compiled`)."""
        return self._take if self._sends.compiled else None

    def are_plain(self, reply: ReplyTo, frames: Sequence[bytes]) -> bool:
        """Return whether these frames parse as one run. Some of them may still be left to the regular path."""
        if make_run is None or not self._sends.compiled or len(born_host(reply.peer)) != V4_BYTES:
            return False
        return make_run(frames, 0, len(frames), self._config.max_message_bytes, self._sends.stamp).count == len(frames)

    def take_many(self, replies: Sequence[ReplyTo], frames: Sequence[bytes], first: int) -> int:
        """Like `take`, for sends from several connections that passed `are_plain`. Each frame has its own reply."""
        if (run := self._read(frames, first)) is None:
            return 0
        replies = replies[first : first + run.count]
        return self._admit(run, [born_host(reply.peer) for reply in replies], replies)

    def _take(self, reply: ReplyTo, frames: Sequence[bytes], first: int) -> int:
        """Admit sends from frame index `first` and return their number, which may be 0. Never rejects a send."""
        host = born_host(reply.peer)
        if len(host) != V4_BYTES or (run := self._read(frames, first)) is None:
            return 0
        return self._admit(run, [host] * run.count, (reply,))

    def _read(self, frames: Sequence[bytes], first: int) -> SendRun | None:
        assert make_run is not None
        if not self._idle():
            return None
        run = make_run(frames, first, self._lookahead, self._config.max_message_bytes, self._sends.stamp)
        if not run.count:
            self._lookahead = 1
            return None
        return run

    def _admit(self, run: SendRun, born_hosts: list[bytes], replies: Sequence[ReplyTo]) -> int:
        """Admit the new sends at the start of a run and return their number.

        `replies` has one item for each send, or one for all. Sends that may be duplicates or must be rejected are left
        to `put_elements`.
        """
        try:
            term = self._leader_term.leading
        except NotLeading:
            return 0
        diverted = self._divert(term, run) if run.special else []
        marks = [0 if message.mark is None else MARK_BYTES for message in diverted] if diverted else ()
        queues, tids, multi_tags = [], [], []
        for name in run.topics:
            info = term.view.topic(name)
            if info is not None and (info.tid in self._over_quota or (info.is_strict and self._checks_keys(info))):
                info = None  # the pipeline refuses it
            queues.append(info.write_queues if info is not None and (info.plain_sends or diverted) else 0)
            tids.append(info.tid if info is not None else -1)
            multi_tags.append(info is not None and info.filter_type == MULTI_TAG)
        run.end_at_queues(queues)
        numbers = self._next_numbers(term, run.sequences()) if run.numbered else []
        keys: list[int | None] = []
        if not run.numbered:
            enabled = self._leader_term.state.id_window.enabled
            keys = self._sends.duplicates.new_keys(term, run.keys(id_key)) if enabled else [None] * run.count
        parts = self._leader_term.responses.parts[run.serialize]
        count, done = len(numbers) or len(keys), 0
        while done < count:
            try:
                batch = term.reserve(run.bytes_wanted(done, RECORD_BYTES + RUN_BYTES) + sum(marks[done : done + 1]), 1)
            except (Refused, Overloaded):
                break
            capacity = CLOSE_RECORDS - len(batch.records)
            end = run.fitting(done, batch.cost + sum(marks[done:]), batch.limit, capacity, RECORD_BYTES, RUN_BYTES)
            end = min(count, max(end, done + 1))  # a send too large to share a batch gets its own
            ids = self._sends.ids.new_ids(missing) if (missing := run.without_id(done, end)) else []
            pack = partial(run.pack, done, end, tids, multi_tags, ids, born_hosts)
            places = self._sends.place_run(term, batch, pack, numbers[done:end], keys[done:end])
            if any(marks):
                self._sends.add_marks(term, batch, diverted[done:end], places)
            step = end - done if len(replies) == 1 else 1
            for first in range(done, end, step):
                frames, opaques = run.responses(first, first + step, *parts)
                if not opaques:
                    break
                response = RunResponse(replies[first % len(replies)], opaques, run.serialize, run.numbered)
                batch.responses.append((response, frames))
                if not run.numbered:
                    after = places[first + step - done][2] if first + step < end else batch.at
                    term.response_tracker.add(places[first - done][2], after, response)
            done = end
        self._lookahead = min(2 * self._lookahead, _LOOKAHEAD_MAX) if done else 1
        for topic, messages, size in run.by_topic(done):
            self._took(messages, size, topic.decode())
        return done

    def _divert(self, term: Term, run: SendRun) -> list[PutMessage]:
        """Have the pipeline turn special sends into delayed or half messages. The run ends at the first failure."""
        queues = []
        for info in map(term.view.topic, run.topics):
            if (
                info is not None
                and info.plain_sends
                and info.tid not in self._over_quota
                and not self._checks_keys(info)
            ):
                queues.append(info.write_queues)
            else:
                queues.append(0)
        run.end_at_queues(queues)
        messages, form = self._defer(run.specials()), run.serialize
        run.divert(messages, [send_response_fields(form, each.transaction_id, each.recall_handle) for each in messages])
        return messages

    def _next_numbers(self, term: Term, sequences: Sequence[Sequenced]) -> list[tuple[Sequenced, int]]:
        """Return (sequence, 1) for each send before the first that is not its producer's next."""
        ahead: dict[int, tuple[int, int, int]] = {}
        found: list[tuple[Sequenced, int]] = []
        for sequence in sequences:
            pid, epoch, first, _ = sequence
            if pid in ahead:
                known, expected, capacity = ahead[pid]
                if epoch != known or first != expected or not capacity:
                    break
            else:
                try:
                    result, state, _ = validate_sequence(term, sequence, 1)
                except Refused:
                    break
                if result is not SequenceResult.NEW or self._sends.duplicates.lookups.holds(pid):
                    break
                capacity = RUNS_MAX - (len(state.runs) if state is not None else 0)
            ahead[pid] = epoch, first + 1, capacity - 1
            found.append((sequence, 1))
        return found

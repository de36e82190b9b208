"""The compiled path: admits the plain sends of one read, or of several connections, together.

The compiled module (`fast_path.pyx`) parses and packs, and decides nothing. Of the produce pipeline only the deferral
of delayed and half messages is run. A send that may be a duplicate or needs another step ends the run and is served by
itself. Either way the same bytes are stored and the same response is sent (tests/log/test_plain_runs.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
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
from broker.metadata.topics import MULTI_TAG
from broker.replication.base import NotLeading, Overloaded
from trimq.remoting.server import ReplyTo
from trimq.wire.responses import send_response_fields

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.fast_path import SendRun

__all__ = ["PlainSends"]

Take = Callable[[ReplyTo, Sequence[bytes], int], int]
DeferAll = Callable[[Iterable[tuple[bytes, int, bytes, int, int]]], list[PutMessage]]

_MOST = 1_024
"""Sends looked at ahead. After one that was not plain only one, then more and more: often many in a row are not, such
as those that a client sends again after a failover."""


class PlainSends:
    """Takes runs of sends of one replica. Register `take`, if there is one, for a leader that admits."""

    def __init__(
        self,
        sends: Sends,
        config: BrokerConfig,
        idle: Callable[[], bool],
        defer: DeferAll,
        took: Callable[[int, int, str], None],
    ) -> None:
        """`idle`: whether the produce pipeline has nothing to do for plain sends. `defer`: `Pipeline.defer_all`.

        `took` counts messages and bytes.
        """
        self._sends = sends
        self._leader_term = sends.leader_term
        self._config = config
        self._idle = idle
        self._defer = defer
        self._took = took
        self._most = _MOST

    @property
    def take(self) -> Take | None:
        """None: not on this machine, or not with this broker's address."""
        return self._take if self._sends.compiled else None

    def are_plain(self, reply: ReplyTo, frames: Sequence[bytes]) -> bool:
        """Whether these frames have the form of one run. Some of them may still be left to the ordinary path."""
        if make_run is None or not self._sends.compiled or len(born_host(reply.peer)) != V4_BYTES:
            return False
        return make_run(frames, 0, len(frames), self._config.max_message_bytes, self._sends.stamp).count == len(frames)

    def take_many(self, replies: Sequence[ReplyTo], frames: Sequence[bytes], first: int) -> int:
        """`take` for sends that `are_plain`, from several connections: one reply for each frame."""
        if (run := self._read(frames, first)) is None:
            return 0
        replies = replies[first : first + run.count]
        return self._admit(run, [born_host(reply.peer) for reply in replies], replies)

    def _take(self, reply: ReplyTo, frames: Sequence[bytes], first: int) -> int:
        """Admit sends from frame number `first` on; returns how many, perhaps none. Never refuses."""
        host = born_host(reply.peer)
        if len(host) != V4_BYTES or (run := self._read(frames, first)) is None:
            return 0
        return self._admit(run, [host] * run.count, (reply,))

    def _read(self, frames: Sequence[bytes], first: int) -> SendRun | None:
        assert make_run is not None
        if not self._idle():
            return None
        run = make_run(frames, first, self._most, self._config.max_message_bytes, self._sends.stamp)
        if not run.count:
            self._most = 1
            return None
        return run

    def _admit(self, run: SendRun, born_hosts: list[bytes], replies: Sequence[ReplyTo]) -> int:
        """Admit sends from the beginning of a run, as many as are new; returns how many.

        `replies`: one for each send, or one for all. What may be a duplicate or must be refused is left to
        `put_elements`.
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
            end = min(count, max(end, done + 1))  # what is too large for company has a batch of its own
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
                    term.unheard.add(places[first - done][2], after, response)
            done = end
        self._most = min(2 * self._most, _MOST) if done else 1
        for topic, messages, size in run.by_topic(done):
            self._took(messages, size, topic.decode())
        return done

    def _divert(self, term: Term, run: SendRun) -> list[PutMessage]:
        """Let the pipeline turn special sends into delayed or half messages. The run ends where that fails."""
        infos = map(term.view.topic, run.topics)
        run.end_at_queues([info.write_queues if info is not None and info.plain_sends else 0 for info in infos])
        messages, form = self._defer(run.specials()), run.serialize
        run.divert(messages, [send_response_fields(form, each.transaction_id, each.recall_handle) for each in messages])
        return messages

    def _next_numbers(self, term: Term, sequences: Sequence[Sequenced]) -> list[tuple[Sequenced, int]]:
        """The sends, of one message each, before the first that is not its producer's next."""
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

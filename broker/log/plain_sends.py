"""The compiled path: admits the plain sends of one read together, without an object per message.

The compiled module (`fast_path.pyx`) parses and packs, and decides nothing. A send that may be a duplicate or needs a
step of the produce pipeline ends the run and is served by itself. Either way the same bytes are stored and the same
response is sent (tests/log/test_plain_runs.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from broker.log.batch import CLOSE_RECORDS, RUN_BYTES, Term
from broker.log.compiled import V4_BYTES, make_run
from broker.log.requests import (
    RECORD_BYTES,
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

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.fast_path import SendRun

__all__ = ["PlainSends"]

Take = Callable[[ReplyTo, Sequence[bytes], int], int]

_MOST = 1_024
"""Sends looked at ahead. After one that was not plain only one, then more and more: often many in a row are not, such
as those that a client sends again after a failover."""


class PlainSends:
    """Takes runs of sends of one replica. Register `take`, if there is one, for a leader that admits."""

    def __init__(
        self, sends: Sends, config: BrokerConfig, idle: Callable[[], bool], took: Callable[[int, int, str], None]
    ) -> None:
        """`idle`: whether the produce pipeline has nothing to do for plain sends. `took` counts messages and bytes."""
        self._sends = sends
        self._leader_term = sends.leader_term
        self._config = config
        self._idle = idle
        self._took = took
        self._most = _MOST

    @property
    def take(self) -> Take | None:
        """None: not on this machine, or not with this broker's address."""
        return self._take if self._sends.compiled else None

    def _take(self, reply: ReplyTo, frames: Sequence[bytes], first: int) -> int:
        """Admit sends from frame number `first` on; returns how many, perhaps none. Never refuses."""
        assert make_run is not None
        if not self._idle():
            return 0
        run = make_run(frames, first, self._most, self._config.max_message_bytes, self._sends.stamp)
        try:
            taken = self._admit(run, reply, born_host(reply.peer)) if run.count else 0
        except NotLeading:
            return 0
        self._most = min(2 * self._most, _MOST) if taken else 1
        for topic, count, size in run.by_topic(taken):
            self._took(count, size, topic.decode())
        return taken

    def _admit(self, run: SendRun, reply: ReplyTo, born_host: bytes) -> int:
        """Admit sends from the beginning of a run, as many as are new; returns how many. The answers go to `reply`.

        Raises `NotLeading`. Never refuses: what may be a repeat or is to be refused is left to `put_elements`.
        """
        term = self._leader_term.leading
        if len(born_host) != V4_BYTES:
            return 0
        infos = [term.view.topic(topic) for topic in run.topics]
        run.end_at_queues([info.write_queues if info is not None and info.plain_sends else 0 for info in infos])
        tids = [info.tid if info is not None else -1 for info in infos]
        multi_tags = [info is not None and info.filter_type == MULTI_TAG for info in infos]
        numbers = self._next_numbers(term, run.sequences())
        keys: list[int | None] = []
        if not run.numbered:
            enabled = self._leader_term.state.id_window.enabled
            keys = self._sends.duplicates.new_keys(term, run.keys(id_key)) if enabled else [None] * run.count
        count, done = len(numbers) or len(keys), 0
        while done < count:
            try:
                batch = term.reserve(run.bytes_wanted(done, RECORD_BYTES + RUN_BYTES), 1)
            except (Refused, Overloaded):
                break
            capacity = CLOSE_RECORDS - len(batch.records)
            end = run.fitting(done, batch.cost, batch.limit, capacity, RECORD_BYTES, RUN_BYTES)
            end = min(count, max(end, done + 1))  # what is too large for company has a batch of its own
            ids = self._sends.ids.new_ids(run.without_id(done, end))
            pack = partial(run.pack, done, end, tids, multi_tags, ids, [born_host] * end)
            places = self._sends.place_run(term, batch, pack, numbers[done:end], keys[done:end])
            frames, opaques = run.responses(done, end, *self._leader_term.responses.parts[run.serialize])
            if opaques:
                response = RunResponse(reply, opaques, run.serialize, is_trimq=run.numbered)
                batch.responses.append((response, frames))
                if not run.numbered:
                    term.unheard.add(places[0][2], batch.at, response)
            done = end
        return done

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

"""Gathers the plain sends that arrive on many connections in one scheduler pass, and admits them as one run.

Admitting a run costs about as much for one send as for ten, and a client with one send in flight never delivers more
than one per read. Gathered sends wait for the next pass, or until another request arrives on their connection, so a
connection's requests keep their order. The wait costs a pass, so gathering pauses when it finds no second connection.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import trio

from broker.log.plain_sends import PlainSends
from broker.replication.base import Gate
from trimq.remoting.server import Connection, ReplyTo

__all__ = ["SendGatherer"]

log = logging.getLogger(__name__)

FRAMES_MAX: Final = 8
"""A read with more frames than this is admitted as its own run."""
PAUSE_READS: Final = 16


class SendGatherer:
    def __init__(self, plain: PlainSends, gate: Gate, route: Callable[[ReplyTo, Sequence[bytes]], None]) -> None:
        """`route` serves frames in the ordinary way. It receives the sends that a run does not accept."""
        self._plain = plain
        self._gate = gate
        self._route = route
        self._replies: list[ReplyTo] = []
        self._frames: list[bytes] = []
        self._waiting: set[ReplyTo] = set()
        self._previous = 0
        """The id of the connection that was read last."""
        self._pause = 0

    def offer(self, reply: ReplyTo, frames: Sequence[bytes], tasks: trio.Nursery | None) -> bool:
        """Gather the frames of one read, or return False for the caller to serve them.

        After False, no earlier send of `reply` is still waiting.
        """
        if isinstance(reply, Connection):
            previous, self._previous = self._previous, reply.id
            if self._pause:
                self._pause -= 1
            elif (
                previous != reply.id
                and tasks is not None
                and 0 < len(frames) <= FRAMES_MAX
                and self._gate.admitting
                and self._plain.are_plain(reply, frames)
            ):
                if not self._frames:
                    tasks.start_soon(self._flush_soon)
                self._frames += frames
                self._replies += [reply] * len(frames)
                self._waiting.add(reply)
                return True
            if reply in self._waiting:
                self._flush()
        return False

    async def _flush_soon(self) -> None:
        if len(self._waiting) == 1:
            self._pause = PAUSE_READS
        self._gate.gather()
        try:
            self._flush()
        except Exception:  # as in a connection's reader: a failed request must not stop the replica
            log.exception("request failed")
        finally:
            self._gate.form()

    def _flush(self) -> None:
        replies, frames = self._replies, self._frames
        self._replies, self._frames, self._waiting = [], [], set()
        at = 0
        while at < len(frames):
            if self._gate.admitting and (taken := self._plain.take_many(replies, frames, at)):
                at += taken
            else:
                self._route(replies[at], (frames[at],))
                at += 1

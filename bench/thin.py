"""The thin client, which measures the *server*: it sends prebuilt requests on one socket and only counts responses.

The same loop drives every broker. A `Dialect` encodes the requests and counts the completed ones. The client uses 0.05
to 0.3 of a core, which leaves the two cores to the servers.

The loop is closed, with `window` requests in flight at all times. Latencies assume that responses arrive in request
order, as they do for sends to one queue on all the brokers here. Otherwise the mean is still right, but the tails are
smoothed.
"""

from __future__ import annotations

import copy
import select
import socket
import ssl
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol

__all__ = ["Dialect", "Refused", "Run", "drive", "drive_connections", "percentile"]

_RECEIVE = 1 << 18
_SILENCE_S = 15.0
_WARM_UP_SHARE = 0.15


class Refused(Exception):
    """The run is invalid, because a server returned an error, closed the connection or timed out."""


class Dialect(Protocol):
    """The wire protocol of one broker. Each run creates a new one, which holds the connection's state."""

    def hello(self, link: socket.socket) -> None:
        """Perform the handshake, if any."""

    def requests(self, count: int) -> bytes:
        """Return the next `count` requests, encoded."""

    def settled(self, data: bytes) -> tuple[int, int]:
        """Parse received bytes, and return the numbers of completed requests and messages. May raise Refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The result of one run."""

    messages: int
    """Messages completed during the measured period."""
    seconds: float
    p50_ms: float
    p99_ms: float
    all_messages: int
    """All messages, including the warm-up. Use this to compute CPU time per message."""

    @property
    def per_second(self) -> float:
        return self.messages / self.seconds


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return a percentile of sorted values, or NaN if there are none."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else float("nan")


def drive(
    address: tuple[str, int],
    dialect: Dialect,
    *,
    window: int,
    seconds: float = 1e9,
    messages: int | None = None,
    tls: ssl.SSLContext | None = None,
) -> Run:
    """Keep `window` requests in flight for `seconds`, or until `messages` are done. Raise Refused or OSError."""
    plain = socket.create_connection(address, timeout=_SILENCE_S)
    with plain if tls is None else tls.wrap_socket(plain, server_hostname=address[0]) as link:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        dialect.hello(link)
        return _loop(link, dialect, window, seconds, messages)


def drive_connections(address: tuple[str, int], dialect: Dialect, *, connections: int, seconds: float) -> Run:
    """Keep one request in flight on each connection, with its own copy of `dialect`. Raises Refused, OSError."""
    with ExitStack() as stack, select.epoll() as poll:
        links: dict[int, tuple[socket.socket, Dialect]] = {}
        for _ in range(connections):
            link, own = stack.enter_context(socket.create_connection(address, _SILENCE_S)), copy.copy(dialect)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            own.hello(link)
            link.settimeout(None)  # with a timeout, every call would poll first
            links[link.fileno()] = link, own
            poll.register(link, select.EPOLLIN)
        begin = perf_counter()
        count_from, end = begin + seconds * _WARM_UP_SHARE, begin + seconds
        sent = dict.fromkeys(links, begin)
        waits: list[float] = []
        total = 0
        for link, own in links.values():
            link.sendall(own.requests(1))
        while sent:
            if not (ready := poll.poll(_SILENCE_S)):
                raise Refused(f"no response for {_SILENCE_S:g} s; requests in flight: {len(sent)}")
            for fd, _ in ready:
                link, own = links[fd]
                if not (data := link.recv(4096)):
                    raise Refused("the server closed a connection")
                if not own.settled(data)[0]:
                    continue
                now = perf_counter()
                total += 1
                if now >= end:
                    del sent[fd]
                    continue
                if now >= count_from:
                    waits.append(now - sent[fd])
                sent[fd] = now
                link.sendall(own.requests(1))
    waits.sort()
    p50, p99 = percentile(waits, 0.5), percentile(waits, 0.99)
    return Run(messages=len(waits), seconds=end - count_from, p50_ms=p50 * 1e3, p99_ms=p99 * 1e3, all_messages=total)


def _loop(link: socket.socket, dialect: Dialect, window: int, seconds: float, wanted: int | None) -> Run:
    sent: deque[tuple[float, int]] = deque()
    waits: list[tuple[float, int]] = []
    begin = now = perf_counter()
    count_from = begin + seconds * _WARM_UP_SHARE if wanted is None else begin
    end = begin + seconds
    total = counted = 0
    in_flight = 0
    last = now
    link.sendall(dialect.requests(window))
    sent.append((now, window))
    in_flight = window
    while in_flight:
        try:
            data = link.recv(_RECEIVE)
        except TimeoutError:
            raise Refused(f"no response for {_SILENCE_S:g} s; requests in flight: {in_flight}") from None
        if not data:
            raise Refused(f"the server closed the connection; requests in flight: {in_flight}")
        done, came = dialect.settled(data)
        now = perf_counter()
        total += came
        if count_from <= now <= end:
            counted += came
            last = now
        in_flight -= done
        _waited(sent, waits if now >= count_from else [], now, done)
        if now < end and done and (wanted is None or total < wanted):
            link.sendall(dialect.requests(done))
            sent.append((now, done))
            in_flight += done
        elif wanted is not None and total >= wanted:
            break
    spent = (min(now, end) if wanted is None else last) - count_from
    p50, p99 = _weighted(waits, 0.5), _weighted(waits, 0.99)
    return Run(messages=counted, seconds=spent, p50_ms=p50 * 1e3, p99_ms=p99 * 1e3, all_messages=total)


def _waited(sent: deque[tuple[float, int]], waits: list[tuple[float, int]], now: float, done: int) -> None:
    while done and sent:
        at, count = sent[0]
        waits.append((now - at, min(done, count)))
        if count > done:
            sent[0] = (at, count - done)
            return
        done -= count
        sent.popleft()


def _weighted(waits: list[tuple[float, int]], share: float) -> float:
    waits.sort()
    left = share * sum(count for _, count in waits)
    for wait, count in waits:
        left -= count
        if left <= 0:
            return wait
    return float("nan")

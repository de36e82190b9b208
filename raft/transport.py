"""The peer transport: one listener, and one link per pair of nodes, shared by all groups of this process.

A *link* represents one peer address, and a *session* is one connection of a link (`raft.link`). The node with the
smaller address dials and the other accepts, so two nodes never have two connections. A session starts with a hello from
each side, which contains the protocol version, both addresses, and one hello per group. Each group validates its own
part (cluster, lineage, node id, store uuid, ...). A mismatch excludes that group from the session, and is logged once
with the name of the field. A session with no accepted group is closed, and retried after a longer delay.

Nodes that share a key (`raft.login`) authenticate after the hellos and before the session starts. If the key is
required, the hellos contain no groups, which are introduced only after authentication.

**Receiving**: all frames of one read are decoded, and delivered in one call per group. Invalid data closes only that
connection.

If a session breaks and the peer's address then *refuses* connections, the peer's process has died. The groups receive
`peer_gone` and may shorten their election timeout. A peer that is merely unresponsive is not considered gone.
"""

from __future__ import annotations

import enum
import logging
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from raft.codec import FRAME_MAX_BYTES, CodecError, FrameReader, encode_frame, split_frame
from raft.endpoint import Endpoint, Mismatch
from raft.env import BROKEN, PeerNetwork, PeerStream
from raft.link import (
    APP,
    BUNDLE,
    GROUP,
    HELLO,
    MESSAGE,
    NOWHERE,
    PROOF,
    RECEIVE_BYTES,
    REFUSED,
    Address,
    PeerLink,
    PeerSession,
)
from raft.login import ClusterKey, proof_of, proves

__all__ = ["PeerTransport", "TransportConfig"]


log = logging.getLogger(__name__)

PROTOCOL_VERSION = 1
FEATURE_LEVEL = 1

HELLO_MAX_BYTES = 1 << 20
UNAUTHENTICATED_MAX = 64
"""Maximum number of connections that have not completed the handshake."""
LOG_INTERVAL_S = 60.0
"""Minimum interval between log messages of one kind about connections that are not from a peer."""

GONE_WITHIN_S = 1.0
"""A connection that is refused within this time after the link broke means that the peer's process is gone."""
PROBE_PAUSES_S = (0.005, 0.01, 0.02, 0.05, 0.1)
"""Delay before each liveness probe by the node that does not dial."""
_NO_BODY = memoryview(b"")


@dataclass(frozen=True, slots=True)
class TransportConfig:
    """Timeouts of the transport, in seconds."""

    connect_timeout_s: float = 1.0
    hello_timeout_s: float = 2.0
    backoff_min_s: float = 0.005
    backoff_max_s: float = 0.5
    refused_backoff_s: float = 2.0
    """Delay before redialling after a session in which every group was refused."""
    ping_after_s: float = 0.5
    """A link that has sent nothing for this long sends an empty frame."""
    silent_after_s: float = 2.0
    """A link that has received nothing for this long is closed, because the connection may be half open."""


@dataclass(frozen=True, slots=True)
class _Hello:
    """The first frame from a peer."""

    sender: Address
    groups: dict[str, Any]  # Any: untrusted input
    keyed: bool
    """Whether the peer has a key and will exchange proofs."""
    frame: memoryview


class _Ended(enum.Enum):
    """The outcome of one connection to a peer."""

    NO_HELLO = "no hello"
    REFUSED = "refused"
    CLOSED = "closed"
    WORKED = "worked until the connection broke"


class PeerTransport:
    """The listener and all links of one local address. `run` serves until cancelled."""

    def __init__(
        self,
        network: PeerNetwork,
        rng: random.Random,
        address: Address,
        config: TransportConfig | None = None,
        *,
        listen_host: str | None = None,
        key: ClusterKey | None = None,
    ) -> None:
        self.address = address
        self.now = 0.0
        """The clock for link timeouts. `tick` advances it, so it does not jump when the event loop stalls."""
        self._network = network
        self._rng = rng
        self._config = config or TransportConfig()
        self._listen_host = listen_host or address.host
        self._key = key
        self._endpoints: dict[str, Endpoint] = {}
        self._links: dict[Address, PeerLink] = {}
        self._nursery: trio.Nursery | None = None
        self._dialing: dict[Address, trio.CancelScope] = {}
        self._logged_mismatches: dict[tuple[Address, str], list[Mismatch]] = {}
        self._unauthenticated: set[PeerStream] = set()  # never iterated
        self._unauthenticated_logged: dict[str, tuple[float, int]] = {}
        """For each message, when it was last logged and how many repeats were suppressed since."""

    # groups

    def register(self, group: str, endpoint: Endpoint) -> None:
        """Add a group, and send its hello on all current and future sessions."""
        assert group not in self._endpoints, f"group {group} is already registered"
        self._endpoints[group] = endpoint
        self.reintroduce(group)
        self._revisit(group)

    def unregister(self, group: str) -> None:
        """Remove a group that has stopped or failed. Links that other groups use stay open."""
        self._endpoints.pop(group, None)
        for link in list(self._links.values()):
            if link.agreed(group):
                link.groups.discard(group)
                self._urgent(link, [REFUSED, group, "group", "stopped"])
            self._release_link(link, group)

    def set_peers(self, group: str, addresses: Sequence[Address]) -> None:
        """Set the addresses to which the group needs links. The local address is ignored."""
        wanted = dict.fromkeys(address for address in addresses if address != self.address)
        for address in wanted:
            link = self.link(address)
            link.wanted_by[group] = None
            link.review()
            self._dial(link)
        for link in list(self._links.values()):
            if link.address not in wanted:
                self._release_link(link, group)
        self.reintroduce(group)
        self._revisit(group)

    def link(self, address: Address) -> PeerLink:
        """Return the link to an address, creating it on first use. It connects only while a group needs it."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = PeerLink(address)
        return link

    def reintroduce(self, group: str) -> None:
        """Resend the group's hello on every session, because it has changed."""
        endpoint = self._endpoints.get(group)
        if endpoint is None:
            return
        for link in self._links.values():
            if link.session is not None and group in link.wanted_by:
                self._urgent(link, [GROUP, group, endpoint.hello()])

    def _revisit(self, group: str) -> None:
        """Process hellos for this group that arrived before it was registered here."""
        for link in list(self._links.values()):
            session = link.session
            if session is not None and group in session.hellos:
                self._introduce(link, session, group, session.hellos[group])

    def tick(self, now: float) -> None:
        """Send pings and close idle links. `now` is the node's tick time, which does not jump after a stall."""
        self.now = now
        for link in self._links.values():
            session = link.session
            if session is None:
                continue
            if now - session.last_received > self._config.silent_after_s:
                log.info("peer timed out; connection closed", extra={"peer": str(link.address)})
                session.scope.cancel()
            elif now - session.last_sent > self._config.ping_after_s and not session.wake.is_set:
                session.last_sent = now
                self._urgent(link, [BUNDLE, []])

    # connections

    async def run(self, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and maintain the links. Calls `started(port)`, or raises OSError if the address cannot be bound."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.now = trio.current_time()
            try:
                port = await nursery.start(self._listen) if self.address != NOWHERE else 0
                self.address = Address(self.address.host, self.address.port or port)
                for link in self._links.values():
                    self._dial(link)
                task_status.started(port)
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def _listen(self, *, task_status: trio.TaskStatus[int]) -> None:
        await self._network.serve(self._accept, self._listen_host, self.address.port, task_status=task_status)

    def _dial(self, link: PeerLink) -> None:
        if self._nursery is None or link.address in self._dialing or not link.wanted_by:
            return
        if self.address < link.address:
            scope = self._dialing[link.address] = trio.CancelScope()
            self._nursery.start_soon(self._keep_connected, link, scope)

    def _release_link(self, link: PeerLink, group: str) -> None:
        if link.wanted_by.pop(group, self) is self or link.wanted_by:
            return
        scope = self._dialing.pop(link.address, None)
        if scope is not None:
            scope.cancel()
        if link.session is not None:
            link.session.scope.cancel()

    async def _keep_connected(self, link: PeerLink, scope: trio.CancelScope) -> None:
        config = self._config
        with scope:
            backoff = config.backoff_min_s
            broke_at: float | None = None  # when the last session broke; cleared by the first refused connection
            while True:
                reviewed = link.reviewed
                ended: _Ended = _Ended.NO_HELLO
                try:
                    with trio.fail_after(config.connect_timeout_s):
                        stream = await self._network.connect(link.address.host, link.address.port)
                except ConnectionRefusedError:
                    if broke_at is not None and trio.current_time() - broke_at < GONE_WITHIN_S:
                        self._gone(link)
                    broke_at = None
                except (OSError, trio.TooSlowError):
                    pass
                else:
                    ended = await self._run_connection(link, stream, FrameReader(HELLO_MAX_BYTES), None)
                if ended is _Ended.WORKED:
                    broke_at = trio.current_time()
                if ended is _Ended.REFUSED:
                    pause = config.refused_backoff_s
                elif ended is _Ended.WORKED:
                    # Wait briefly, because the listener of a dying process may outlive its connections.
                    pause = backoff = config.backoff_min_s
                else:
                    pause, backoff = backoff, min(backoff * 2, config.backoff_max_s)
                pause *= 0.5 + self._rng.random()
                if ended is _Ended.WORKED:
                    await trio.sleep(pause)
                    continue
                with trio.move_on_after(pause):
                    await reviewed.wait()
                    backoff = config.backoff_min_s

    async def _accept(self, stream: PeerStream) -> None:
        if len(self._unauthenticated) >= UNAUTHENTICATED_MAX:
            self._log_unauthenticated("too many connections without a hello; connection closed", stream)
            return
        self._unauthenticated.add(stream)
        try:
            reader = FrameReader(HELLO_MAX_BYTES)
            met = await self._hello_in(stream, reader)
            if met is None:
                return
            link, hello = met
            ended = await self._run_connection(link, stream, reader, hello)
        finally:
            self._unauthenticated.discard(stream)
        if ended is _Ended.WORKED and link.session is None and link.wanted_by and self._nursery is not None:
            self._nursery.start_soon(self._probe, link)

    async def _hello_in(self, stream: PeerStream, reader: FrameReader) -> tuple[PeerLink, _Hello] | None:
        """Read the hello on an accepted connection. Return None if the connection must be closed."""
        try:
            with trio.move_on_after(self._config.hello_timeout_s):
                frame = await self._next_frame(stream, reader)
                if frame is None:
                    return None
                hello = self._parse_hello(frame)
                link = self._links.get(hello.sender)
                if link is None:
                    raise CodecError(f"peer address {hello.sender} is not a peer of any group")
                if not link.wanted_by:  # expected if the shared groups have closed here, or the peer was removed
                    log.debug("hello from a former peer; connection closed", extra={"peer": hello.sender})
                    return None
                return link, hello
        except BROKEN:
            return None
        except CodecError as error:
            self._log_unauthenticated("not a peer; connection closed", stream, reason=str(error))
            return None
        self._log_unauthenticated("timed out waiting for a hello; connection closed", stream)
        return None

    def _log_unauthenticated(self, what: str, stream: PeerStream, **facts: str) -> None:
        """Log each message at most once a minute, with a count of repeats, so that connections cannot flood the log."""
        now = trio.current_time()
        logged_at, left_out = self._unauthenticated_logged.get(what, (-math.inf, 0))
        if now - logged_at < LOG_INTERVAL_S:
            self._unauthenticated_logged[what] = (logged_at, left_out + 1)
            return
        self._unauthenticated_logged[what] = (now, 0)
        if left_out:
            facts["left_out_before"] = str(left_out)
        log.warning(what, extra={"from": getattr(stream, "peer", "?"), **facts})

    async def _next_frame(self, stream: PeerStream, reader: FrameReader) -> memoryview | None:
        """Return the next handshake frame, leaving later frames buffered, or None at the end of the stream."""
        frame = reader.feed_one(b"")
        while frame is None:
            data = await stream.receive_some(RECEIVE_BYTES)
            if not data:
                if reader.buffered:
                    raise CodecError("the connection closed in the middle of the hello")
                return None
            frame = reader.feed_one(data)
        return frame

    def _parse_hello(self, frame: memoryview) -> _Hello:
        header, _body = split_frame(frame)
        if len(header) != 2 or header[0] != HELLO or not isinstance(header[1], dict):
            raise CodecError("the first frame is not a hello")
        fields = header[1]
        version, sender, target, groups = (fields.get(name) for name in ("v", "from", "to", "groups"))
        if version != PROTOCOL_VERSION:
            raise CodecError(f"unsupported peer protocol version {version!r}, expected {PROTOCOL_VERSION}")
        if target != str(self.address):
            raise CodecError(f"the peer dialled {target!r}, but this node is {self.address}")
        if not isinstance(sender, str) or not isinstance(groups, dict):
            raise CodecError("the hello has no valid sender or groups")
        try:
            return _Hello(Address.parse(sender), groups, "nonce" in fields, frame)
        except ValueError as error:
            raise CodecError(f"sender {error}") from None

    def _local_hellos(self, link: PeerLink) -> dict[str, dict[str, Any]]:
        """Return the current hellos of the local groups that use this link."""
        return {name: endpoint.hello() for name, endpoint in sorted(self._endpoints.items()) if name in link.wanted_by}

    def _hello_frame(self, link: PeerLink, groups: dict[str, dict[str, Any]]) -> bytes:
        fields = {
            "v": PROTOCOL_VERSION,
            "feature": FEATURE_LEVEL,
            "from": str(self.address),
            "to": str(link.address),
            "groups": groups,
        }
        if self._key is not None:
            fields["nonce"] = self._key.nonce(self._rng)
        return encode_frame([HELLO, fields])

    async def _run_connection(
        self, link: PeerLink, stream: PeerStream, reader: FrameReader, hello: _Hello | None
    ) -> _Ended:
        """Run the handshake, then the session until it ends. `hello` is None if the peer's hello is not read yet."""
        try:
            try:
                with trio.fail_after(self._config.hello_timeout_s):
                    # If the key is required, reveal no groups before the peer has authenticated.
                    declared = {} if self._key is not None and self._key.required else self._local_hellos(link)
                    result = await self._handshake(link, stream, reader, hello, declared)
            except (*BROKEN, trio.TooSlowError):
                return _Ended.NO_HELLO
            if isinstance(result, _Ended):
                return result
            self._unauthenticated.discard(stream)
            reader.limit_bytes = FRAME_MAX_BYTES
            return await self._session(link, stream, reader, result.groups, declared)
        except CodecError as error:
            log.warning(
                "peer sent an invalid hello; connection closed",
                extra={"peer": str(link.address), "reason": str(error)},
            )
            return _Ended.REFUSED
        finally:
            await stream.aclose()

    async def _handshake(
        self,
        link: PeerLink,
        stream: PeerStream,
        reader: FrameReader,
        hello: _Hello | None,
        declared: dict[str, dict[str, Any]],
    ) -> _Hello | _Ended:
        """Send a hello, and exchange proofs if both sides have a key. Return the peer's hello or the failure."""
        local, dialled, key = self._hello_frame(link, declared), hello is None, self._key
        await stream.send_all(local)
        if hello is None:
            frame = await self._next_frame(stream, reader)
            if frame is None:
                return _Ended.NO_HELLO
            hello = self._parse_hello(frame)
            if hello.sender != link.address:
                raise CodecError(f"the peer identifies itself as {hello.sender}, but was dialled as {link.address}")
        if key is None:
            return hello
        hellos = (local[4:], bytes(hello.frame))
        proven = hello.keyed and await self._prove(key, stream, reader, hellos, dialled=dialled)
        if self._admits(key, link, hello, proven=proven):
            return hello
        why = "it is required here, and must be the same in the configuration of all nodes"
        for group in link.wanted_by:
            if group in hello.groups:
                await stream.send_all(encode_frame([REFUSED, group, key.setting, why]))
        return _Ended.REFUSED

    async def _prove(
        self, key: ClusterKey, stream: PeerStream, reader: FrameReader, hellos: tuple[bytes, bytes], *, dialled: bool
    ) -> bool:
        """Exchange proofs, dialler first, and return whether the peer's is valid. `hellos` is (local, peer's)."""
        hellos = hellos if dialled else hellos[::-1]
        if dialled:
            await stream.send_all(encode_frame([PROOF, proof_of(key, dialled=True, hellos=hellos)]))
        frame = await self._next_frame(stream, reader)
        if frame is None:
            raise ConnectionError("the connection closed before the proof")
        header, _body = split_frame(frame)
        if len(header) != 2 or header[0] != PROOF:
            raise CodecError("the second frame is not a proof")
        proven = proves(header[1], key, dialled=not dialled, hellos=hellos)
        if not dialled:
            await stream.send_all(encode_frame([PROOF, proof_of(key, dialled=False, hellos=hellos) if proven else b""]))
        return proven

    def _admits(self, key: ClusterKey, link: PeerLink, hello: _Hello, *, proven: bool) -> bool:
        """Return whether to admit a peer, given whether it has authenticated. Log a failed authentication."""
        if proven:
            self._logged_mismatches.pop((link.address, ""), None)
            return True
        what = "a different key" if hello.keyed else "no key, or runs an earlier version"
        detail = f"the peer has {what}: set the same value in the configuration of all nodes"
        if key.required:
            detail += f". To admit it until then, remove {key.required} on this node"
        self._log_mismatch(link, "", Mismatch(key.setting, detail), refused=bool(key.required))
        return not key.required

    async def _session(
        self,
        link: PeerLink,
        stream: PeerStream,
        reader: FrameReader,
        groups: dict[str, Any],
        declared: dict[str, dict[str, Any]],
    ) -> _Ended:
        """Run a session. `groups` are the group hellos received from the peer, and `declared` those sent to it."""
        if link.session is not None:
            old = link.session
            self._end(link, old)
            old.scope.cancel()
        session = link.session = PeerSession(link, stream, reader, lambda: self.now, partial(self._frames, link))
        # A group that registered or changed during the handshake had no session on which to send its hello.
        for name, hello in self._local_hellos(link).items():
            if declared.get(name) != hello:
                self._urgent(link, [GROUP, name, hello])
        try:
            for name in sorted(groups, key=str):
                self._introduce(link, session, name, groups[name])
            await session.run()  # even if all groups are refused, so that the refusals are sent before closing
        finally:
            if link.session is session:
                self._end(link, session)
        if session.all_refused and not session.peer_stops:
            return _Ended.REFUSED
        return _Ended.WORKED if session.broken else _Ended.CLOSED

    def _end(self, link: PeerLink, session: PeerSession) -> None:
        """Detach an ended session, and notify the groups that were using it."""
        link.session = None
        groups = sorted(link.groups)
        link.groups.clear()
        for name in groups:
            self._logged_mismatches.pop(
                (link.address, name), None
            )  # only now is it certain that the peer accepted it too
            self._lost(link, name)

    def _lost(self, link: PeerLink, group: str, *, refused: bool = False) -> None:
        """Notify a group of a lost peer, and redial disconnected peers now, since the group may need one of them.

        Do not redial after a refusal, or two refusing peers would be dialled alternately without a delay.
        """
        endpoint = self._endpoints.get(group)
        if endpoint is not None:
            endpoint.link_down(link.address)
        for other in self._links.values():
            if not refused and other is not link and other.session is None:
                other.review()

    async def _probe(self, link: PeerLink) -> None:
        """Check whether the process of a peer that this node does not dial is still alive.

        Several attempts are made, because a process that is being killed closes its sockets one by one, and its
        listener may still accept after the session has closed.
        """
        for pause in PROBE_PAUSES_S:
            await trio.sleep(pause)
            if link.session is not None:
                return
            try:
                with trio.fail_after(self._config.connect_timeout_s):
                    stream = await self._network.connect(link.address.host, link.address.port)
            except ConnectionRefusedError:
                if link.session is None:
                    self._gone(link)
                return
            except (OSError, trio.TooSlowError):
                return
            await stream.aclose()

    def _gone(self, link: PeerLink) -> None:
        log.info("peer process is gone", extra={"peer": str(link.address)})
        for name in sorted(link.wanted_by):
            endpoint = self._endpoints.get(name)
            if endpoint is not None:
                endpoint.peer_gone(link.address)

    # frames

    def _urgent(self, link: PeerLink, header: list[Any]) -> None:
        if link.session is not None:
            link.session.urgent.append(encode_frame(header))
            link.session.wake.set()

    def _introduce(self, link: PeerLink, session: PeerSession, group: Any, hello: Any) -> None:  # Any: untrusted input
        """Accept or refuse the hello of one of the peer's groups. Raises CodecError."""
        if not isinstance(group, str) or not isinstance(hello, dict):
            raise CodecError("malformed group hello")
        session.hellos[group] = hello
        endpoint = self._endpoints.get(group)
        if endpoint is None or group not in link.wanted_by:
            return
        mismatch = endpoint.check_hello(link.address, hello)
        if mismatch is not None:
            self._log_mismatch(link, group, mismatch)
            self._urgent(link, [REFUSED, group, mismatch.field, mismatch.detail])
            session.refused_groups.add(group)
            self._exclude_group(link, session, group)
            return
        session.refused_groups.discard(group)
        if group not in link.groups:
            link.groups.add(group)
            endpoint.link_up(link.address)

    def _exclude_group(self, link: PeerLink, session: PeerSession, group: str) -> None:
        """Exclude the group from the session, and close the session if all its groups are refused."""
        if group in link.groups:
            link.groups.discard(group)
            self._lost(link, group, refused=not session.peer_stops)
        if not link.groups and all(name in session.refused_groups for name in link.wanted_by):
            session.all_refused = True
            session.closing = True
            session.wake.set()

    def _log_mismatch(self, link: PeerLink, group: str, mismatch: Mismatch, *, refused: bool = True) -> None:
        """Log a mismatch once per peer and group, instead of once per attempt."""
        known = self._logged_mismatches.setdefault((link.address, group), [])
        if mismatch not in known:
            known.append(mismatch)
            log.log(
                logging.ERROR if refused else logging.WARNING,
                "peer refused: %s differs" if refused else "peer admitted although %s differs",
                mismatch.field,
                extra={"peer": str(link.address), "group": group, "field": mismatch.field, "detail": mismatch.detail},
            )

    def _refused_by_peer(self, link: PeerLink, session: PeerSession, header: list[Any]) -> None:
        if len(header) != 4 or not all(isinstance(item, str) for item in header[1:]):
            raise CodecError("malformed refusal")
        group, field, detail = header[1:]
        session.refused_groups.add(group)
        session.peer_stops = field == "group"
        if not session.peer_stops:
            self._log_mismatch(link, group, Mismatch(field, f"refused by the peer: {detail}"))
        self._exclude_group(link, session, group)

    def _frames(self, link: PeerLink, session: PeerSession, frames: Sequence[memoryview]) -> None:
        """Decode the frames of one read, and deliver them in one call per group. Raises CodecError."""
        inbox: dict[str, list[tuple[list[Any], memoryview]]] = {}
        for frame in frames:
            header, body = split_frame(frame)
            kind = header[0]
            if kind == BUNDLE:
                if len(header) != 2 or not isinstance(header[1], list):
                    raise CodecError("malformed bundle")
                for message in header[1]:
                    if not isinstance(message, list) or len(message) < 2 or not isinstance(message[0], str):
                        raise CodecError("malformed message in a bundle")
                    inbox.setdefault(message[0], []).append((message[1:], _NO_BODY))
            elif kind == MESSAGE:
                if len(header) < 3 or not isinstance(header[1], str):
                    raise CodecError("malformed message")
                inbox.setdefault(header[1], []).append((header[2:], body))
            elif kind == APP:
                if len(header) < 3 or not isinstance(header[1], str):
                    raise CodecError("malformed application frame")
                if header[1] in link.groups:
                    self._endpoints[header[1]].receive_app(link.address, header[2:], body)
            elif kind == GROUP and len(header) == 3:
                self._introduce(link, session, header[1], header[2])
            elif kind == REFUSED:
                self._refused_by_peer(link, session, header)
            else:
                raise CodecError(f"unknown frame kind {kind!r}")
        link.received_frames += len(frames)
        for group, messages in inbox.items():
            if group in link.groups and session is link.session:
                self._endpoints[group].receive(link.address, messages)

"""Consumer offsets while no leader is known.

An election is short, but a majority may be unavailable for a long time, during which consumers keep reading committed
messages. A replica without a leader therefore keeps offset updates as *provisional* (the highest wins), and responds to
queries with max(applied, provisional), marked `provisional=1`. An update that expects a response still gets an error,
because it is not durable. Once a leader is known, the provisional offsets are sent to it as ordinary updates, which
never move an offset backwards.

A master may be down for minutes, and no slave takes over automatically. A slave then serves all consumers itself
(`alone`): consumer lists from the heartbeats that every replica receives, and committed offsets and queue bounds from
its own state. Consumers that start in the meantime get their assignment and can consume. This does not apply under
Raft, where a replica without a leader is on the minority side of a partition and the consumers on the other side
continue.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

import cbor2
import trio

from broker.hooks import Component, on_role_change
from broker.log.admission import Admission
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import Use, conflict
from broker.replication.base import EntryFate, RoleEvent, WriteOutcome
from broker.replication.forwarding import Forwarder
from broker.replication.master_slave.rules import RAFT
from broker.replication.replicator import RaftReplicator
from trimq.errors import ProtocolError
from trimq.wire.body.heartbeat import ConsumerIdList
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode
from trimq.wire.command import FLAG_ONEWAY, Command, decode, encode, encode_response
from trimq.wire.headers.client import ConsumerListHeader
from trimq.wire.headers.offset import OffsetResponse, QueryOffsetHeader, UpdateOffsetHeader

__all__ = ["Leaderless"]

log = logging.getLogger(__name__)

PATIENCE_S = 1.5
"""How long a slave waits before it serves consumers alone, since the master may restart or be replaced quickly.

Master-slave groups hold no elections, so `raftElectionMs` does not apply.
"""

JAVA_5 = 412
"""The protocol version of RocketMQ 5.0.0-SNAPSHOT."""
_TEMPORARY = (ResponseCode.SYSTEM_ERROR, ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE)


class Leaderless(Component):
    """The provisional offsets of one replica while it has no leader."""

    def __init__(
        self,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        forwarder: Forwarder,
        members: Callable[[str], list[str]],
    ) -> None:
        """`members` returns the client ids of a consumer group, as this replica sees them."""
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._members = members
        self._forwarder = forwarder
        self._leaderless_since = trio.current_time()

    @property
    def alone(self) -> bool:
        """Whether this replica is a slave that has had no master for `PATIENCE_S`."""
        replicator = self._replicator
        if replicator.strategy == RAFT or replicator.leader.leader_id or not replicator.serves_reads:
            return False
        return trio.current_time() - self._leaderless_since >= PATIENCE_S

    def pack(self) -> bytes:
        """Encode the pending offsets for the marks file, so that they survive a restart."""
        rows = self._admission.leader_term.provisional.rows()
        return cbor2.dumps(rows) if rows else b""

    def unpack(self, data: bytes) -> None:
        """Restore the provisional offsets of an earlier process run.

        Unreadable data comes from a newer version and is dropped. That is safe, because these offsets were never
        acknowledged.
        """
        try:
            rows = cbor2.loads(data) if data else []
            for group, topic, queue, offset in rows:
                self._admission.leader_term.provisional.put(str(group), str(topic), int(queue), int(offset))
        except (cbor2.CBORDecodeError, ValueError, TypeError) as error:
            log.warning("cannot read the saved provisional offsets", extra={"error": str(error)})

    def note(self, command: Command) -> None:
        """Keep a leader-only request as provisional if it is an offset update and no leader is known."""
        if command.code != RequestCode.UPDATE_CONSUMER_OFFSET or self._replicator.leader.leader_id:
            return
        try:
            header = UpdateOffsetHeader.from_ext(command.ext)
        except ProtocolError:
            return  # the request gets its error where it is served or rejected
        self._admission.leader_term.provisional.put(
            header.consumer_group, header.topic, header.queue_id, header.commit_offset
        )

    def respond(self, command: Command, outcome: WriteOutcome) -> bytes | None:
        """Return a provisional response to a query that found no leader in time, or None if it needs a leader."""
        if outcome.result is not EntryFate.LOST:
            return None
        try:
            if command.code == RequestCode.QUERY_CONSUMER_OFFSET:
                return self._offset(command, QueryOffsetHeader.from_ext(command.ext))
            if command.code == RequestCode.GET_CONSUMER_LIST_BY_GROUP and self._replicator.strategy != RAFT:
                return self._consumers(command, ConsumerListHeader.from_ext(command.ext).consumer_group)
        except ProtocolError:
            pass  # the request gets its error where it is served or rejected
        return None

    def without_error(self, query: Command, response: bytes) -> bytes | None:
        """Return what to send for the response to a query for an offset or for a group's members. None means nothing.

        Go takes any error for a group without members, and drops its queues in all replica groups. After a timeout, it
        keeps them.

        Java before 5.0, ali-ons and C++ take any error for "never committed", and then start at the queue's end. They
        get the provisional offset instead. If there is none, the first two are left to time out, which Java retries.
        """
        if query.code == RequestCode.GET_CONSUMER_LIST_BY_GROUP:
            is_misread = query.language == LanguageCode.GO and decode(memoryview(response)[4:]).code in _TEMPORARY
            return None if is_misread else response
        is_old_java = query.language == LanguageCode.JAVA and 0 < query.version < JAVA_5
        if not (is_old_java or query.language == LanguageCode.CPP):
            return response
        if "hops" in query.ext or decode(memoryview(response)[4:]).code not in _TEMPORARY:
            return response  # for a logical queue, the broker that the client has asked decides
        try:
            provisional = self._offset(query, QueryOffsetHeader.from_ext(query.ext))
        except ProtocolError:
            return response
        return provisional or (None if is_old_java else response)

    def _consumers(self, command: Command, group: str) -> bytes | None:
        ids = self._members(group)
        if not ids:
            return None
        body = ConsumerIdList(consumerIdList=ids).to_json()
        return encode_response(command.opaque, command.serialize, ResponseCode.SUCCESS, {}, "", body)

    def _offset(self, command: Command, header: QueryOffsetHeader) -> bytes | None:
        topic = self._state.topics.get(header.topic.encode())
        if topic is not None and conflict(topic, Use.PROVISIONAL_OFFSETS):
            return None
        known = self._admission.leader_term.provisional.get(
            header.consumer_group, header.topic, header.queue_id, self._applied(header)
        )
        if known is None:
            return None
        ext = OffsetResponse(offset=known, provisional=True).to_ext()
        return encode_response(command.opaque, command.serialize, ResponseCode.SUCCESS, ext)

    def _applied(self, header: QueryOffsetHeader) -> int | None:
        group = self._state.groups.get(header.consumer_group)
        topic = self._state.topics.get(header.topic.encode())
        if group is None or topic is None:
            return None
        return self._state.offsets.get(group.gid, key_of(topic.tid, header.queue_id))

    @on_role_change
    def role_changed(self, event: RoleEvent) -> None:
        """Send the provisional offsets to a new leader. If that is this replica, `PendingCollector` handles them."""
        if event.leader.leader_id:
            self._leaderless_since = math.inf
        else:
            self._leaderless_since = min(self._leaderless_since, trio.current_time())
        provisional = self._admission.leader_term.provisional
        leader = event.leader.leader_id
        if not len(provisional) or leader in ("", self._replicator.node_id):
            return
        for group, topic, queue, offset in provisional.take():
            header = UpdateOffsetHeader(consumer_group=group, topic=topic, queue_id=queue, commit_offset=offset)
            self._forwarder.notify(
                encode(Command(code=RequestCode.UPDATE_CONSUMER_OFFSET, flag=FLAG_ONEWAY, ext=header.to_ext()))
            )

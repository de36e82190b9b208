"""Forwards delayed and transactional messages whose logical queue moved while they were pending.

Such a message stays in the replica group that accepted it until it is due or committed, and then enters that group's
transit topic.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping

import trio

from broker.config import BrokerConfig
from broker.deferred.delay import BATCH_MAX, real_message, transit_topic
from broker.deferred.quarantine import Copier
from broker.hooks import Component, blocks_drain, leader_task, retains_log
from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_4, Trim, key_of, tid_of
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.replication.base import ReplicatorError
from broker.server.request import Refused
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from broker.topics.owners import AGAIN_S, HOPS_MAX
from broker.topics.resolver import Queues
from trimq.message import properties
from trimq.message.ids import host_text
from trimq.message.names import LOGICAL_GROUP, TRANSIT_TOPIC
from trimq.message.record import Record, unpack_records
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode, SerializeType
from trimq.wire.command import Command
from trimq.wire.headers.send import SendHeader

__all__ = ["TransitForwarder"]

log = logging.getLogger(__name__)

_TRANSIT = TRANSIT_TOPIC.encode()


class TransitForwarder(Component):
    """Sends the messages in the transit topic to the owners of their queues, one at a time, and then trims them.

    It acts like trimq's producer. The producer id is derived from the replica group's name and the brokers' secret, and
    the sequence number from the record, so the owner deduplicates a resend by any later leader.
    """

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        queues: Queues,
        peers: Peers,
        copier: Copier,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._queues = queues
        self._owners = self._queues.owners
        self._peers = peers
        self._changed = trio.Event()
        self._state.on_touched.append(self._touched)
        self._copier = copier
        # An account that knew this id could use up its sequence numbers, and the messages would count as stored.
        secret = "" if config.inner_account is None else config.inner_account.secret
        self._pid = hashlib.blake2b((config.broker_name + secret).encode(), digest_size=8).hexdigest()

    def _touched(self, keys: Mapping[int, int]) -> None:
        topic = self._state.topics.get(_TRANSIT)
        if topic is not None and key_of(topic.tid, 0) in keys:
            self._changed.set()

    @property
    def prepared(self) -> bool:
        return self._admission.view.topic(_TRANSIT) is not None

    async def prepare(self) -> None:
        """Raise the feature level and create the transit topic. Raises `Refused`.

        Call this before the first message is deferred for a logical queue, because older versions would drop it.
        """
        await self._peers.raise_level(LEVEL_4, "delayed and transactional messages in logical queues")
        if ops := transit_topic(self._admission.view.tables):
            await self._admission.apply(ops)

    def _waiting(self) -> tuple[int, range]:
        """Return the key of the transit queue and the range of its offsets."""
        info = self._state.topics.get(_TRANSIT)
        if info is None:
            return 0, range(0)
        key = key_of(info.tid, 0)
        return key, range(self._store.queues.first_offset(key), self._store.queues.next_offset(key))

    @blocks_drain
    @retains_log
    async def oldest_position(self) -> int | None:
        """Return the log position from which every replica must retain the log."""
        key, offsets = self._waiting()
        return (await self._store.queues.units(key, offsets.start, 1))[0] if offsets else None

    @leader_task
    async def run_term(self) -> None:
        """Forward messages for the duration of one leader term."""
        tried = self._waiting()[1][:BATCH_MAX].stop  # messages below this offset may already have been sent
        logged = False
        while True:
            key, offsets = self._waiting()
            if not offsets:
                self._changed = trio.Event()
                await self._changed.wait()
                continue
            items: dict[tuple[str, int], tuple[str, str]] = {}
            try:
                found = await self._store.get_from_disk(key, offsets.start, BATCH_MAX, self._copier.batch_bytes, None)
                for record in unpack_records(b"".join(found.parts)):
                    again, tried = record.queue_offset < tried, max(tried, record.queue_offset + 1)
                    if (poison := await self._try_forward(record, items, again=again)) is not None:
                        # Apply this before sending the next message. After that, the owner would treat this one as
                        # already stored.
                        self._copier.quarantine(record, poison, [Trim(tid_of(key), [(0, record.queue_offset + 1)])])
                        await self._admission.settle()
                        break
                else:
                    await self._admission.apply([Trim(tid_of(key), [(0, found.next_offset)])])
                logged = False
            except (Refused, ReplicatorError, StoreError, OSError) as error:
                if not logged:
                    log.warning(
                        "cannot forward messages to the owner of their queue, retrying", extra={"error": str(error)}
                    )
                logged = True
                await trio.sleep(AGAIN_S)

    async def _try_forward(
        self, record: Record, items: dict[tuple[str, int], tuple[str, str]], *, again: bool
    ) -> Exception | None:
        """Forward a message. Return the error if the message is at fault, or raise it if a retry may succeed."""
        try:
            await self._forward(record, items, again=again)
        except Refused as error:
            if error.code != ResponseCode.MESSAGE_ILLEGAL:
                raise
            return error
        except ReplicatorError:
            raise
        except Exception as error:
            return error
        return None

    async def _forward(self, record: Record, items: dict[tuple[str, int], tuple[str, str]], *, again: bool) -> None:
        """Forward a message. `items` caches each queue's last known owner and generation. Raises `Refused`."""
        message = real_message(record)
        assert message is not None
        topic, queue = message.topic.decode(), message.queue_id
        if topic not in self._state.topics.logical or self._state.topics.is_orphan(record):
            log.warning("dropped a delayed message because its topic was deleted", extra={"topic": topic})
            return
        # keeps increasing even if the replica group is recreated under the same name
        number = (record.store_ms << 16) + record.queue_offset
        header = SendHeader(
            producer_group=TRANSIT_TOPIC,
            topic=topic,
            queue_id=queue,
            sys_flag=message.sys_flag,
            born_timestamp=message.born_ms,
            flag=message.flag,
            properties=properties.without(message.properties, b"TRAN_MSG", *properties.DELAYS).decode(),
            reconsume_times=message.reconsume_times,
            broker_name=LOGICAL_GROUP,
            pid=self._pid,
            pe=0,
            ps=number,
            pf=number,
            again=again,
        )
        routed = (await self._owners.route(topic)).owners().get(queue, self._config.broker_name)
        for _ in range(HOPS_MAX):
            group, generation = items.get((topic, queue), (routed, "-1"))
            ext = {**header.to_ext(), "generation": generation, "origin": host_text(message.born_host)}
            # Use a binary header, because JSON escapes could push the properties over the header size limit.
            send = Command(code=Code.SEND_MESSAGE, ext=ext, body=bytes(message.body), serialize=SerializeType.ROCKETMQ)
            response = await self._owners.request(topic, group, send)
            if response.code in (
                ResponseCode.SUCCESS,
                ResponseCode.STALE_SEQUENCE,
            ):  # stale means that a later message is already stored
                return
            if response.code != ResponseCode.NOT_LEADER_FOR_QUEUE:
                raise Refused(response.code, f"{group} rejected a message for topic {topic}: {response.remark}")
            items[topic, queue] = response.ext["home"], response.ext["generation"]
        raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, f"queue {queue} of topic {topic} keeps moving")

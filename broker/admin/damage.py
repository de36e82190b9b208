"""Lets a replica without peers go on after its log was damaged, and says what that loses."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from broker.metadata.ops import queue_of, tid_of
from broker.metadata.state import GroupState
from broker.replication.master_slave.suspect_log import TrustRefused
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.giving_up import Remedy, remedy_for
from broker.store.message_store import MessageStore
from broker.store.recovery import Damage

__all__ = ["give_up_damage"]

log = logging.getLogger(__name__)

LISTED_MAX = 20


async def give_up_damage(
    replicator: RaftReplicator, store: MessageStore, state: GroupState, damage: Damage, *, accept_loss: bool
) -> str:
    """Repair the log, reopen the replica, and return a description of what is lost. Raises `TrustRefused`."""
    try:
        remedy = await remedy_for(store, damage, replicator.founding_entry())
        lost = await _describe(store, state, remedy)
        if not accept_loss:
            raise TrustRefused(f"{lost}. To go on, pass --accept-loss")
        if remedy.cut_after is not None:
            await replicator.give_up_tail(remedy.cut_after.end)
        await remedy.apply(store)
    except (StoreError, OSError) as error:
        raise TrustRefused(str(error)) from None
    log.warning("an operator accepted data loss", extra={"group": replicator.config.group, "may_lose": lost})
    replicator.reopen("the damaged range was given up; reopening the store")
    return lost


async def _describe(store: MessageStore, state: GroupState, remedy: Remedy) -> str:
    losses = []
    if remedy.blanked:
        size = sum(map(len, remedy.blanked))
        messages = await _messages_in(store, state, remedy.blanked)
        losses.append(
            f"{size} bytes of the log are lost, with {messages}. To send one again, give it a new idempotency key"
        )
    if remedy.cut_after is not None:
        losses.append(
            f"the log is cut after entry {remedy.cut_after.index}, which loses the last consumer offsets, topics and "
            "settings. The intact messages after it are saved in the store's diverged/ directory: create their topics "
            "again, and send them with trimq broker diverged resend"
        )
    return ". Also, ".join(losses) or "nothing is lost: the damaged entries are restored as they were"


async def _messages_in(store: MessageStore, state: GroupState, ranges: Sequence[range]) -> str:
    if store.dispatched_end < ranges[-1].stop:
        return "the messages that the broker logs once it has rebuilt its index"
    lost = []
    async for key in Sliced(list(store.queues.keys())):
        for positions in ranges:
            first = await store.queues.offset_at_position(key, positions.start)
            end = await store.queues.offset_at_position(key, positions.stop)
            if first < end and (topic := state.topics.by_id.get(tid_of(key))) is not None:
                lost.append(f"{topic.name} queue {queue_of(key)}, offsets {first} to {end - 1}")
    if len(lost) > LISTED_MAX:
        lost[LISTED_MAX:] = [f"{len(lost) - LISTED_MAX} more such ranges"]
    return "; ".join(lost) or "no message that could still be read"

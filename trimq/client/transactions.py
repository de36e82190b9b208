"""Transactional messages, which become visible only if the application's local work succeeds.

`Transaction` describes their use. The protocol is RocketMQ's, and works with its brokers too. On trimq brokers a commit
or rollback is idempotent, so it is retried across failovers until the caller's deadline.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from enum import IntEnum
from types import TracebackType
from typing import NoReturn, Self, TypeAlias

import anyio

from trimq.client.callbacks import as_async, report_failure, report_recovery
from trimq.client.connection import Instance, refusal, unacknowledged
from trimq.client.encoding import decode_records
from trimq.client.model import EVERYTHING, Message, Queue, Receipt, Received, SendStatus, from_ms
from trimq.errors import BadRequest, NoRoute, NotStored, ProtocolError, SendUnknown, TrimqError
from trimq.logs import library_log
from trimq.message import properties
from trimq.message.ids import host_text, parse_offset_message_id
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import unpack_record
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import CheckTransactionHeader, EndTransactionHeader
from trimq.wire.reasons import Reason, reason_of

__all__ = ["Checker", "Checks", "Outcome", "Transaction"]

log = library_log(__name__)

CONFIRM_AGAIN_S = 0.5
"""The pause before a commit that a master has stored without its slaves is repeated."""

CHECK_BYTES_MAX = 64 << 20
"""The memory for running and waiting checks. Further ones are dropped, and the broker sends them again later."""
CHECK_OVERHEAD_BYTES = 1024
CHECKS_AT_ONCE = 16
LEARN_S = 30.0
"""The interval for discovering brokers that this producer has never sent to, since they may send checks too."""
LEARN_AGAIN_S = 1.0


class Outcome(IntEnum):
    """The outcome of a transaction's local work, as returned by a `check` callback.

        async def check(message: trimq.Received) -> trimq.Outcome:
            return trimq.Outcome.COMMIT if message.id in saved else trimq.Outcome.UNKNOWN

    `UNKNOWN` makes the broker check again later. The values are RocketMQ's transaction flags.
    """

    COMMIT = 8
    ROLLBACK = 12
    UNKNOWN = 0


Checker: TypeAlias = Callable[[Received], Awaitable[Outcome] | Outcome]
"""The `check` of a producer, which gets the message of an open transaction."""


class _RolledBack(NotStored, SendUnknown):
    """A commit that came after the rollback. It is also a `SendUnknown`, which programs for 0.3 catch there."""


class Transaction:
    """A transactional message. Create one with `Producer.transaction`, and use it as a context manager.

        async def check(message: trimq.Received) -> trimq.Outcome:
            may_be_running = datetime.now(UTC) - message.stored_at < timedelta(minutes=2)
            otherwise = trimq.Outcome.UNKNOWN if may_be_running else trimq.Outcome.ROLLBACK
            return trimq.Outcome.COMMIT if message.id in saved else otherwise

        async with mq.producer("checkout", check=check) as producer:
            async with producer.transaction(trimq.Message.of("orders", "a lamp")) as tx:
                saved.add(tx.id)  # in a real shop, a write to its database

    Entering the block stores a *half message*, which consumers cannot see. Leaving the block normally commits it, and
    an exception rolls it back.

    If a transaction stays open for 6 s, the broker calls the `check` of any live producer in the same group, so the
    block may still be running in another process. `check` must determine the outcome from the message and the
    application's own records. It must not guess: return `Outcome.UNKNOWN`, and the broker checks again later, a limited
    number of times.
    """

    def __init__(
        self,
        instance: Instance,
        producer_group: str,
        message: Message,
        send_half: Callable[[], Awaitable[Receipt]],
        running: Counter[str] | None = None,
    ) -> None:
        self._running = Counter() if running is None else running
        self._is_running = False
        self._instance = instance
        self._producer_group = producer_group
        self._message = message
        self._send_half = send_half
        self._half: Receipt | None = None
        self._outcome: Outcome | None = None
        self.receipt: Receipt | None = None
        """The receipt of the committed message, or None. Only trimq brokers return one, and not after a move.
        """

    @property
    def id(self) -> str:
        """The message's unique id. Store it with your local work, so that `check` can look it up."""
        return self._message.id

    @property
    def outcome(self) -> Outcome | None:
        """The outcome that was chosen through this object, or None if none was chosen yet."""
        return self._outcome

    async def begin(self) -> None:
        """Store the half message. Entering the block calls this. Raises the same errors as `Producer.send`.

        Raises `NotStored` if a master lacks its slaves: a promotion could lose the message after the local work.
        """
        half = _check_half(await self._send_half())
        if self._instance.is_unconfirmed(half.status, half.queue):
            with suppress(TrimqError):  # otherwise `check` finds no local work
                group = await self._find_group(half)
                await end_half(self._instance, group, self._producer_group, half, Outcome.ROLLBACK)
            raise NotStored(
                f"transaction {half.id} has not begun: it was not replicated as configured ({half.status.name})",
                advice="run trimq doctor, and start the transaction again",
            )
        self._half = half

    async def commit(self) -> None:
        """Commit the transaction, which makes the message visible to consumers.

        Raises:
            SendUnknown: if no broker confirmed the commit before the deadline. `check` then determines the outcome.
            NotStored: if a `check` or its topic's deletion has rolled the transaction back, or the broker has given up.
        """
        await self._end(Outcome.COMMIT)

    async def rollback(self) -> None:
        """Roll back the transaction, which discards the message. Raises `SendUnknown` as `commit` does."""
        await self._end(Outcome.ROLLBACK)

    def unknown(self) -> None:
        """Leave the transaction open, so that the broker resolves it by calling `check`."""
        self._decide(Outcome.UNKNOWN)
        self._stopped()

    def _decide(self, outcome: Outcome) -> Receipt:
        if self._half is None:
            raise BadRequest("the transaction has not started", advice="use it as an `async with` block")
        if self._outcome not in (None, outcome):
            raise BadRequest(f"cannot change the transaction's outcome from {self._outcome!r} to {outcome!r}")
        self._outcome = outcome
        return self._half

    async def _end(self, outcome: Outcome) -> None:
        half = self._decide(outcome)
        try:
            group = await self._find_group(half)
            response = await self._send_outcome(group, half, outcome)
        except TrimqError as error:
            has_ended = error.reason == Reason.ALREADY_ENDED
            if has_ended and outcome is Outcome.COMMIT:
                advice = "send it again; a `check` must return Outcome.UNKNOWN while the work may still be running"
                raise _RolledBack(
                    f"message {self.id} will not be delivered: {error.message}",
                    id=self.id,
                    advice="create the topic, and send it again" if isinstance(error, NoRoute) else advice,
                    reason=error.reason,
                ) from error
            advice = "" if has_ended else "the broker will call the producer group's `check`"
            if error.reason == Reason.MESSAGE_GONE:
                advice = "send it again unless its topic has it" if outcome is Outcome.COMMIT else ""
            raise SendUnknown(
                f"{outcome.name.lower()} of message {self.id} was not confirmed: {error.message}",
                id=self.id,
                advice=advice,
                reason=error.reason,
            ) from error
        if outcome is Outcome.COMMIT and reason_of(response) == Reason.UNCONFIRMED:
            advice = "run trimq doctor, and do not send it again: if the commit is lost, the broker calls `check`"
            raise SendUnknown(unacknowledged(response.code, self.id).message, id=self.id, advice=advice)
        if outcome is Outcome.COMMIT and "queueOffset" in response.ext:
            ext = response.ext
            queue = Queue(half.queue.topic, half.queue.group, int(ext.get("queueId", half.queue.id)))
            at = from_ms(self._instance.clock.wall_ms())
            duplicate = ext.get("dup") in ("1", "true")
            offset, status = int(ext["queueOffset"]), SendStatus(response.code)
            offset_id, handle = ext.get("msgId", ""), ext.get("recallHandle", "")
            self.receipt = Receipt(self.id, queue, offset, status, duplicate, at, offset_id, recall_handle=handle)

    async def _send_outcome(self, group: str, half: Receipt, outcome: Outcome) -> Command:
        """Like `end_half`, but repeat a commit until it is replicated as configured, for the default timeout."""
        instance = self._instance
        deadline = anyio.current_time() + instance.default_timeout
        while True:
            response = await end_half(instance, group, self._producer_group, half, outcome)
            is_late = anyio.current_time() + CONFIRM_AGAIN_S >= min(deadline, anyio.current_effective_deadline())
            if outcome is not Outcome.COMMIT or reason_of(response) != Reason.UNCONFIRMED or is_late:
                return response
            await anyio.sleep(CONFIRM_AGAIN_S)

    async def _find_group(self, half: Receipt) -> str:
        """Return the replica group that takes a half message's outcome. Raises `NoRoute`."""
        routes = self._instance.routes
        if half.queue.group == LOGICAL_GROUP and half.offset_id:  # the queue may have moved to a group that is down
            host, _ = parse_offset_message_id(half.offset_id)
            if group := routes.group_at(host_text(host)):
                return group
        return await routes.find_owner(half.queue)

    async def __aenter__(self) -> Self:
        self._running[self.id] += 1
        self._is_running = True
        try:
            await self.begin()
        except BaseException:
            self._stopped()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._outcome is None:
                await self._end_block(error)
        finally:
            self._stopped()

    def _stopped(self) -> None:
        if self._is_running:
            self._is_running = False
            self._running[self.id] -= 1
            if not self._running[self.id]:
                del self._running[self.id]

    async def _end_block(self, error: BaseException | None) -> None:
        if error is None:
            await self.commit()
        elif isinstance(error, Exception):
            try:
                await self.rollback()
            except TrimqError as problem:
                level = logging.WARNING if problem.reason == Reason.ALREADY_ENDED else logging.INFO
                log.log(level, "rollback was not confirmed", extra={"id": self.id, "reason": problem.message})
        # After a cancellation it is unknown whether the work was done, so `check` decides.


async def end_half(
    instance: Instance, group: str, producer_group: str, half: Receipt, outcome: Outcome, *, checked: bool = False
) -> Command:
    """Send a half message's outcome to the leader, retrying across failovers. Raises `TrimqError`."""
    _, position = parse_offset_message_id(half.offset_id)
    header = EndTransactionHeader(
        producer_group=producer_group,
        tran_state_table_offset=half.offset,
        commit_log_offset=position,
        commit_or_rollback=int(outcome),
        from_transaction_check=checked,
        msg_id=half.id,
        transaction_id=half.id,
        topic=half.queue.topic,
        bname=group,
    )
    response = await instance.call(group, Command(code=RequestCode.END_TRANSACTION, ext=header.to_ext()))
    is_from_slave = response.code == ResponseCode.SLAVE_NOT_AVAILABLE and not instance.was_trimq(group)
    if response.code not in STORED_CODES or is_from_slave:  # that is how RocketMQ's slaves refuse it
        raise refusal(response, group)
    return response


class _NoOwner:
    """The owner of a half message that is passed to `check`. It rejects every consumer operation."""

    consumer_group = ""
    is_returned = False

    def entered(self) -> None: ...

    async def settle(self, message: Received, outcome: object) -> bool:
        self._refuse()

    async def leave(self, message: Received, outcome: object, *, is_stated: bool) -> None:
        if outcome is not None:
            self._refuse()

    async def extend(self, message: Received, by: timedelta) -> None:
        self._refuse()

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise BadRequest("a half message cannot be consumed", advice="return an Outcome from `check`")


class Checks:
    """The handler of transaction checks from brokers (code 39). There is one per client instance."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.in_block: Counter[str] = Counter()
        """The ids of the transactions whose block is running. A `check` cannot know yet that their work has failed."""
        self._checkers: dict[str, list[Checker]] = {}
        self._waiting: dict[tuple[str, bytes], deque[tuple[str, Command]]] = {}
        """By replica group and producer group. They take turns, because a broker waits only for one that responds."""
        self._known: set[tuple[str, str]] = set()  # membership only
        """The waiting checks. After an outage a broker sends its whole backlog, and counts each."""
        self._bytes = self._workers = 0
        self._is_started = False
        instance.serve(RequestCode.CHECK_TRANSACTION_STATE, self._on_check)

    def add(self, producer_group: str, checker: Checker) -> Callable[[], None]:
        """Register a `check` callback for a producer group, and return a function that unregisters it."""
        if not self._is_started:
            self._is_started = True
            self._instance.tasks.start_soon(self._discover_brokers)
        self._checkers.setdefault(producer_group, []).append(checker)
        self._instance.heartbeat_soon()

        def remove() -> None:
            self._checkers[producer_group].remove(checker)

        return remove

    async def _discover_brokers(self) -> None:
        """Keep discovering brokers, so that all of them get this producer group's heartbeats."""
        while True:
            pause = LEARN_S
            if any(self._checkers.values()):
                try:
                    await self._instance.routes.learn_cluster()
                except TrimqError as error:
                    log.debug("cannot list the cluster's brokers", extra={"reason": error.message})
                    pause = LEARN_AGAIN_S
            await anyio.sleep(pause)

    def _on_check(self, addr: str, command: Command) -> None:
        identity = broker, _ = _identity(addr, command)
        if not self._is_started or self._bytes >= CHECK_BYTES_MAX or identity in self._known:
            return
        self._known.add(identity)
        self._bytes += len(command.body) + CHECK_OVERHEAD_BYTES
        self._waiting.setdefault((broker, _group_of(command)), deque()).append((addr, command))
        if self._workers < CHECKS_AT_ONCE:
            self._workers += 1
            self._instance.tasks.start_soon(self._work)

    async def _work(self) -> None:
        while self._waiting:
            turn = next(iter(self._waiting))
            checks = self._waiting.pop(turn)
            addr, command = checks.popleft()
            if checks:
                self._waiting[turn] = checks
            self._known.remove(_identity(addr, command))
            try:
                await self._decide(addr, command)
            except TrimqError as error:
                log.info("cannot send the result of a transaction check", extra={"addr": addr, "reason": error.message})
            self._bytes -= len(command.body) + CHECK_OVERHEAD_BYTES
        self._workers -= 1

    async def _decide(self, addr: str, command: Command) -> None:
        try:
            header = CheckTransactionHeader.from_ext(command.ext)
            group = header.bname or self._instance.routes.group_at(addr)
            queue = Queue("", group, 0)
            (message,) = decode_records(bytes(command.body), queue, EVERYTHING, _NoOwner())
        except (ProtocolError, ValueError) as error:
            log.warning("cannot decode a transaction check", extra={"addr": addr, "error": error})
            return
        producer_group = message.all_properties.get("PGROUP", "")
        checkers = self._checkers.get(producer_group)
        if not checkers:
            log.warning(
                "received a transaction check, but no producer of its group in this client has a `check`",
                extra={"group": producer_group, "addr": addr},
            )
            return
        was_in_block = message.id in self.in_block
        outcome = await self._request(checkers[0], message)
        is_premature = outcome is Outcome.ROLLBACK and (was_in_block or message.id in self.in_block)
        if outcome is Outcome.UNKNOWN or is_premature:
            return
        at = from_ms(self._instance.clock.wall_ms())
        half = Receipt(
            message.id,
            Queue(message.topic, group, message.queue.id),
            header.tran_state_table_offset,
            SendStatus.OK,
            False,
            at,
            header.offset_msg_id or message.offset_id,
        )
        await end_half(self._instance, group, producer_group, half, outcome, checked=True)

    async def _request(self, checker: Checker, message: Received) -> Outcome:
        report_recovery(message.id)
        try:
            return Outcome(await as_async(checker, 1)(message))
        except Exception as error:  # a failure of the application's callback leaves the outcome unknown
            report_failure(error, message.id)
            log.warning("`check` failed, the broker will check again", extra={"id": message.id}, exc_info=error)
            return Outcome.UNKNOWN


def _group_of(check: Command) -> bytes:
    with suppress(ProtocolError):  # reported when its turn comes
        return properties.get(unpack_record(check.body, check_body=False).properties, b"PGROUP") or b""
    return b""


def _identity(addr: str, check: Command) -> tuple[str, str]:
    return check.ext.get("bname") or addr, check.ext.get("commitLogOffset", "")


def _check_half(receipt: Receipt) -> Receipt:
    """Return the receipt if it has the half message's position, which a commit or rollback needs."""
    if receipt.offset < 0 or not receipt.offset_id:
        raise NotStored(
            f"message {receipt.id} was already sent as a half message, and that copy has expired",
            advice="start a transaction with a new Message",
        )
    return receipt

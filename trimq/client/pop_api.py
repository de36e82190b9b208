"""The requests of pop consumers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, TypeVar

import anyio
import msgspec

from trimq.client.connection import Instance, Link, refusal
from trimq.client.model import Filter, Start
from trimq.client.requests import HOLD_MARGIN_S, filter_kind
from trimq.errors import Disconnected
from trimq.logs import library_log
from trimq.message.pop import (
    ANY_QUEUE,
    Handle,
)
from trimq.message.retry import ATTEMPTS_MAX, GROUP_DEFAULT_ATTEMPTS
from trimq.remoting.client import Reply
from trimq.wire.body.group import CANCEL_POP
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import (
    COUNT_MAX,
    INIT_MAX,
    INIT_MIN,
    LARGE_COUNT_MAX,
    CancelPopHeader,
    NotificationHeader,
    NotificationResponse,
    PopHeader,
    PopResponse,
)
from trimq.wire.pop import Popped, ack_request, hidden, hide_request, read_popped
from trimq.wire.reasons import Reason, reason_of

__all__ = ["PopApi"]

log = library_log(__name__)

T = TypeVar("T")

CANCEL_AGAIN_S: Final = 0.2
"""The time after which a cancellation is repeated, because it may have overtaken its pop."""
_NOTHING = frozenset({ResponseCode.POLLING_TIMEOUT, ResponseCode.POLLING_FULL, ResponseCode.PULL_NOT_FOUND})


@dataclass(slots=True)
class _HeldPop:
    """A long poll that the broker can cancel."""

    link: Link
    header: CancelPopHeader
    ended: anyio.Event = field(default_factory=anyio.Event)
    """Set once it has its response, and any messages that nobody waited for are released."""


class PopApi:
    """The pop requests of one consumer group."""

    def __init__(self, instance: Instance, consumer_group: str) -> None:
        self._instance = instance
        self._group = consumer_group
        self.held: dict[str, _HeldPop] = {}
        """The long polls in flight, by their ids."""
        self._held_up: set[tuple[str, str]] = set()
        """The (replica group, topic) pairs that are at their limit of unacknowledged messages. Each is logged once."""
        self._deleted: set[tuple[str, str]] = set()
        """The (replica group, topic) pairs whose last response reported a missing topic or consumer group."""

    async def pop(
        self,
        addr: str,
        group: str,
        topic: str,
        wanted: Filter,
        *,
        count: int,
        invisible_ms: int,
        hold_s: float,
        start: Start,
        ordered: bool | Literal["key"],
        attempt: str,
        max_attempts: int = GROUP_DEFAULT_ATTEMPTS,
        reports_starts: bool = False,
    ) -> tuple[list[Popped], bool]:
        """Pop up to `count` messages from one replica group. Return them, and whether a large pop would find more.

        Brokers without large pops return at most 32. Raises `Disconnected`, or the error that the broker returns.
        """
        header = PopHeader(
            consumer_group=self._group,
            topic=topic,
            queue_id=ANY_QUEUE,
            max_msg_nums=min(count, COUNT_MAX),
            invisible_time=invisible_ms,
            poll_time=round(hold_s * 1000),
            born_time=self._instance.clock.wall_ms(),
            init_mode=INIT_MIN if start is Start.FIRST else INIT_MAX,
            exp_type=filter_kind(wanted),
            exp=wanted.expression,
            order=bool(ordered),
            attempt_id=attempt,
            max_attempts=min(max_attempts, ATTEMPTS_MAX) if max_attempts > GROUP_DEFAULT_ATTEMPTS else -1,
            bname=group,
        )
        try:
            with anyio.fail_after(hold_s + HOLD_MARGIN_S):
                link = await self._instance.links.get(addr)
                if link.is_trimq:
                    header = msgspec.structs.replace(
                        header,
                        count_max=min(count, LARGE_COUNT_MAX),
                        reports_starts=reports_starts or None,
                        by_key=ordered == "key" or None,
                        poller=self._new_poller() if hold_s and CANCEL_POP in link.features else "",
                    )
                response = await self._request(link, group, topic, header)
        except TimeoutError as error:
            raise Disconnected(f"{addr} did not respond to a pop within {hold_s + HOLD_MARGIN_S:g} s") from error
        self._instance.note_leader(self._instance.routes.group(group), response)
        if response.code in _NOTHING:
            self._note_unacknowledged(group, topic, PopResponse.from_ext(response.ext).unacknowledged)
            return [], False
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, addr)
        self._held_up.discard((group, topic))
        head = PopResponse.from_ext(response.ext)
        found = read_popped(response.ext, response.body, group, topic, self._group)
        return found, head.large_pops and head.rest_num > 0

    def _new_poller(self) -> str:
        return f"{self._instance.rng.getrandbits(64):016x}"

    async def cancel_held(self) -> None:
        """Have the brokers end the long polls that are in flight, and wait until they have."""
        async with anyio.create_task_group() as tasks:
            for held in self.held.values():
                tasks.start_soon(self._cancel, held)

    async def _cancel(self, held: _HeldPop) -> None:
        while not held.ended.is_set():
            with anyio.move_on_after(CANCEL_AGAIN_S), suppress(Disconnected):
                command = Command(code=RequestCode.CANCEL_POP, ext=held.header.to_ext())
                if (await held.link.channel.invoke(command)).code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                    return  # the leader is older than the replica that forwards to it
                await held.ended.wait()
            if held.link.channel.closed:
                return

    async def at_any_replica(self, group: str, request: Callable[[str], Awaitable[T]]) -> T:
        """Call `request` with the addresses of a replica group in turn, until it does not raise `Disconnected`."""
        failure = Disconnected(f"no address is known for replica group {group}")
        for address in self._instance.targets(group):
            try:
                return await request(address)
            except Disconnected as error:
                failure = error
        raise failure

    async def has_messages(self, group: str, topic: str, *, hold_s: float) -> bool:
        """Like `has_messages_at`, at any replica."""
        return await self.at_any_replica(group, partial(self.has_messages_at, group=group, topic=topic, hold_s=hold_s))

    async def has_messages_at(self, addr: str, group: str, topic: str, *, hold_s: float) -> bool:
        """Wait up to `hold_s` until a pop would find a message. This leases nothing, so it is safe to cancel."""
        header = NotificationHeader(
            consumer_group=self._group,
            topic=topic,
            queue_id=ANY_QUEUE,
            poll_time=round(hold_s * 1000),
            born_time=self._instance.clock.wall_ms(),
            bname=group,
        )
        try:
            with anyio.fail_after(hold_s + HOLD_MARGIN_S):
                link = await self._instance.links.get(addr)
                response = await link.channel.invoke(Command(code=RequestCode.NOTIFICATION, ext=header.to_ext()))
        except TimeoutError:
            raise Disconnected(f"{addr} did not respond within {hold_s + HOLD_MARGIN_S:g} s") from None
        self._instance.note_leader(self._instance.routes.group(group), response)
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, addr)
        return NotificationResponse.from_ext(response.ext).has_msg

    def _command(self, header: PopHeader) -> Command:
        return Command(code=RequestCode.POP_MESSAGE, ext=header.to_ext())

    async def _request(self, link: Link, group: str, topic: str, header: PopHeader) -> Command:
        """Send a pop and wait for its response, without stranding messages if the caller is cancelled.

        The broker keeps holding a cancelled pop, and may still lease messages to it. Those are released as soon as the
        response arrives.
        """
        channel = link.channel
        await channel.capacity()
        command = self._command(header)
        command.opaque = channel.next_opaque()
        done = anyio.Event()
        replies: list[Reply] = []
        waiting = True

        def settle(reply: Reply) -> None:
            if waiting:
                replies.append(reply)
                done.set()
            elif isinstance(reply, Command) and reply.code == ResponseCode.SUCCESS:
                late = read_popped(reply.ext, reply.body, group, topic, self._group)
                for popped in late:
                    back = hide_request(self._group, popped.topic, popped.handle, 0, group, release=True)
                    back.opaque = channel.next_opaque()
                    channel.submit(channel.request(back), back.opaque, end if popped is late[-1] else lambda _: None)
                return
            end(reply)

        def end(_: Reply) -> None:
            if (held := self.held.pop(header.poller, None)) is not None:
                held.ended.set()

        if header.poller:
            cancel = CancelPopHeader(consumer_group=self._group, topic=topic, poller=header.poller)
            self.held[header.poller] = _HeldPop(link, cancel)
        channel.submit(channel.request(command), command.opaque, settle)
        try:
            await done.wait()
        except BaseException:
            waiting = False
            if replies:  # asyncio can cancel a task that has been woken
                settle(replies[0])
            raise
        if isinstance(replies[0], Disconnected):
            raise replies[0]
        return replies[0]

    def _note_unacknowledged(self, group: str, topic: str, count: int) -> None:
        if not count:
            self._held_up.discard((group, topic))
        elif (group, topic) not in self._held_up:
            self._held_up.add((group, topic))
            log.warning(
                "this consumer group has too many unacknowledged messages in one queue, and gets no more until "
                "it acknowledges them",
                extra={"consumer_group": self._group, "topic": topic, "group": group, "unacknowledged": count},
            )

    async def ack(
        self, group: str, topic: str, handle: Handle, deadline: float | None = None, *, may_wait: bool = False
    ) -> bool:
        """Acknowledge a message durably, and return whether its handle was still valid."""
        request = ack_request(self._group, topic, handle, group, may_wait=may_wait)
        response = await self._instance.call(group, request, deadline=deadline)
        return self._counted(response, group, topic)

    async def hide(
        self,
        group: str,
        topic: str,
        handle: Handle,
        invisible_ms: int,
        *,
        release: bool = False,
        event: str = "",
        failure: str = "",
    ) -> Handle | None:
        """Make a message invisible for `invisible_ms` from now. Return its new handle, or None if it was too late."""
        request = hide_request(
            self._group, topic, handle, invisible_ms, group, release=release, event=event, failure=failure
        )
        response = await self._instance.call(group, request)
        return hidden(handle, response.ext) if self._counted(response, group, topic) else None

    def was_deleted(self, group: str, topic: str) -> bool:
        """Return whether the last handle was rejected because its topic or the consumer group was deleted."""
        return (group, topic) in self._deleted

    def _counted(self, response: Command, group: str, topic: str) -> bool:
        deleted = (ResponseCode.TOPIC_NOT_EXIST, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
        if response.code in deleted or reason_of(response) == Reason.QUEUE_REMOVED:
            if not self.was_deleted(group, topic):
                self._deleted.add((group, topic))
                log.warning(
                    "cannot acknowledge messages, their topic or consumer group was deleted",
                    extra={"consumer_group": self._group, "topic": topic, "group": group, "error": response.remark},
                )
            return False
        self._deleted.discard((group, topic))
        if response.code == ResponseCode.SUCCESS:
            return True
        if response.code == ResponseCode.NO_MESSAGE:
            return False
        raise refusal(response, group)

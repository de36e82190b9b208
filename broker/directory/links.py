"""Sends a `Poll` to another leader, and opens one that arrives.

With accounts, both bodies are sealed with the secret of an admin that both replica groups have: the configured one, or
else any other. The request is not signed with it, because a signature could be replayed for another request.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec
import trio

from broker.config import BrokerConfig
from broker.directory.messages import News, Poll
from broker.log.requests import Refused
from broker.metadata.state import GroupState
from broker.server.access import Access
from broker.server.request import Request
from trimq.env import Clock
from trimq.errors import Denied, Disconnected, ProtocolError
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import broker_error
from trimq.wire.sealing import seal, unseal
from trimq.wire.signature import Credentials

__all__ = ["HOLD_S", "Caller", "Links"]

HOLD_S: Final = 4.0
"""The longest that a poll is held. It is less than the time limit of a request in a worker pool."""
TIMEOUT_S: Final = HOLD_S + 3.0


class Caller(NamedTuple):
    poll: Poll
    login: Credentials | None
    """None without accounts."""


class Links:
    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        clock: Clock,
        rng: random.Random,
        access: Access,
        invoke: Callable[[str, Command], Awaitable[Command]],
    ) -> None:
        self._config = config
        self._state = state
        self._clock = clock
        self._rng = rng
        self._access = access
        self._invoke = invoke
        self.configured = config.account_for_other_groups
        self._denials: dict[str, int] = {}
        """By replica group. Each makes the next poll try another admin."""

    def poll_for(self, group: str) -> Poll:
        return Poll(group=self._config.broker_name, receiver=f"{self._config.cluster_name} {group}")

    async def ask(self, address: str, poll: Poll) -> News | None:
        """Return None if the replica group has no directory. Raises `Denied` or another `TrimqError`."""
        login, challenge = self._login(poll.receiver), f"{self._rng.getrandbits(128):x}"
        ext, body = {}, msgspec.msgpack.encode(poll)
        if login is not None:
            ext, body = {"account": login.user, "challenge": challenge}, seal(login.secret, f"poll {challenge}", body)
        sent_ms = self._now_ms()
        with trio.move_on_after(TIMEOUT_S) as timeout:
            response = await self._invoke(address, Command(code=RequestCode.POLL_DIRECTORY, ext=ext, body=body))
        if timeout.cancelled_caught:
            raise Disconnected(f"{address} did not respond within {TIMEOUT_S:g} s")
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return None
        if response.code == ResponseCode.NO_PERMISSION:
            self._denials[poll.receiver] = self._denials.get(poll.receiver, 0) + 1
            raise Denied(response.remark)
        if response.code != ResponseCode.SUCCESS:
            raise broker_error(response, address)
        if login is None and self._access.on:
            raise Denied("accounts have been enabled meanwhile")
        body = response.body if login is None else unseal(login.secret, f"news {challenge}", response.body)
        try:
            return msgspec.msgpack.decode(body, type=News).in_own_time(sent_ms, self._now_ms())
        except msgspec.DecodeError as error:
            raise ProtocolError(f"{address} has sent invalid news: {error}") from None

    def open(self, request: Request) -> Caller:
        """Raises `Refused` or `ProtocolError`."""
        name, body, login = request.ext.get("account", ""), request.command.body, None
        if self._access.on:
            opened = partial(_opened, f"poll {request.ext.get('challenge', '')}", body)
            login = Credentials(name, self._access.admin_secret(name, request.reply.peer, opened))
            body = opened(login.secret)
        elif name:
            raise Refused(ResponseCode.NO_PERMISSION, "it has no accounts, so it cannot prove that it is a member")
        try:
            poll = msgspec.msgpack.decode(body, type=Poll)
        except msgspec.DecodeError as error:
            raise ProtocolError(str(error)) from None
        if poll.receiver != self.poll_for(self._config.broker_name).receiver:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, f"its address is now that of {self._config.broker_name}")
        return Caller(poll, login)

    def response(self, request: Request, login: Credentials | None, news: News) -> bytes:
        body = msgspec.msgpack.encode(news)
        if login is not None:
            body = seal(login.secret, f"news {request.ext.get('challenge', '')}", body)
        return request.success(body=body)

    def _login(self, receiver: str) -> Credentials | None:
        if not self._access.on:
            return None
        denials = self._denials.get(receiver, 0)
        if self.configured is not None and not denials % 2:
            return self.configured
        admins = sorted(name for name, each in self._state.accounts.by_name.items() if each.admin and not each.disabled)
        if not admins:
            raise Denied("this replica group has no admin account")
        name = admins[(denials // 2 if self.configured else denials) % len(admins)]
        return Credentials(name, self._state.accounts.by_name[name].secrets[0].text)

    def _now_ms(self) -> int:
        return max(self._clock.wall_ms(), self._state.log_time)


def _opened(context: str, sealed: bytes, secret: str) -> bytes:
    """Return b"" if the secret is wrong."""
    try:
        return unseal(secret, context, sealed)
    except ProtocolError:
        return b""

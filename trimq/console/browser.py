"""The WebSocket protocol between the console and a browser tab.

| the browser sends | and receives |
|---|---|
| | `{"hello": {"login", "refused", "namesrv", "version"}}` |
| `{"login": {"user", "secret"}, "id": N}` or `{"token": ..., "id": N}` | `{"id": N, "done" or "error"}` |
| `{"logout": TOKEN}` | |
| `{"watch": N, "what": NAME, "arguments": {...}}`, `{"leave": N}` | `{"watch": N, "reading": {"data" or "error"}}` |
| `{"do": NAME, "id": N, "arguments": {...}}` | `{"id": N, "done" or "error"}` |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec
import trio
from trio_websocket import ConnectionClosed, WebSocketConnection

from trimq.console.dashboard import Action, Dashboard
from trimq.console.feeds import outcome
from trimq.console.logins import Logins

__all__ = ["Browser"]

WATCHES_MAX: Final = 12
ACTIONS_MAX: Final = 8
"""Maximum concurrent watches and actions per browser."""
WAITING_MAX: Final = 256
"""A browser that sends a request while more than this many frames are queued for it is disconnected."""
ACTION_S: Final = 60.0
SEND_TIMEOUT_S: Final = 30.0
"""A browser is disconnected if a send to it blocks for this long."""


class _BrowserMessage(msgspec.Struct, forbid_unknown_fields=True):
    """Any message from a browser."""

    watch: int | None = None
    leave: int | None = None
    what: str = ""
    do: str = ""
    id: int = 0
    arguments: dict[str, str] = {}
    login: dict[str, str] | None = None
    token: str = ""
    logout: str = ""


@dataclass(slots=True)
class Browser:
    """The connection of one browser tab."""

    socket: WebSocketConnection
    nursery: trio.Nursery
    logins: Logins
    account: Dashboard | None = None
    _waiting: dict[object, bytes] = field(default_factory=dict)
    """Unsent frames: responses, and the latest reading of each watched feed."""
    _more: trio.Event = field(default_factory=trio.Event)
    _watches: dict[int, Callable[[], None]] = field(default_factory=dict)
    _acting: int = 0

    def push(self, key: object, frame: bytes) -> None:
        """Queue a frame, replacing any unsent frame with the same key."""
        self._waiting[key] = frame
        self._more.set()

    async def serve(self) -> None:
        """Handle the browser's messages until it disconnects, which raises `ConnectionClosed`."""
        self.nursery.start_soon(self._send)
        try:
            while True:
                data = await self.socket.get_message()
                try:
                    message = msgspec.json.decode(data, type=_BrowserMessage)
                except msgspec.MsgspecError as error:
                    await self.socket.aclose(1008, f"invalid message: {error}"[:100])
                    return
                self._dispatch(message)
        finally:
            for leave in self._watches.values():
                leave()
            self._watches.clear()

    async def _send(self) -> None:
        with suppress(ConnectionClosed):
            while True:
                await self._more.wait()
                self._more = trio.Event()
                while self._waiting:
                    key = next(iter(self._waiting))
                    frame = self._waiting.pop(key)
                    with trio.move_on_after(SEND_TIMEOUT_S) as taking:
                        await self.socket.send_message(frame.decode())
                    if taking.cancelled_caught:
                        self.nursery.cancel_scope.cancel()

    def _dispatch(self, message: _BrowserMessage) -> None:
        if len(self._waiting) > WAITING_MAX:
            self.nursery.cancel_scope.cancel()
        elif message.login is not None:
            self._start(message, self._log_in, message.login)
        elif message.logout:
            self.logins.tokens.pop(message.logout, None)
            self.nursery.cancel_scope.cancel()
        elif message.token:
            self.account = self.logins.tokens.get(message.token)
            self._respond(message, {"done": self.account is not None})
        elif message.leave is not None:
            self._watches.pop(message.leave, lambda: None)()
            self._waiting.pop(message.leave, None)
        elif self.account is None:
            self._respond(message, {"error": "log in first"})
        elif message.watch is not None:
            self._watch(message.watch, message, self.account)
        elif message.do not in self.account.actions:
            self._respond(message, {"error": f"unknown action {message.do!r}"})
        else:
            self._start(message, self.account.actions[message.do], message.arguments)

    def _respond(self, message: _BrowserMessage, response: Mapping[str, object]) -> None:
        self.push(("response", message.id), msgspec.json.encode({"id": message.id, **response}))

    def _watch(self, number: int, message: _BrowserMessage, account: Dashboard) -> None:
        self._watches.pop(number, lambda: None)()
        if len(self._watches) >= WATCHES_MAX:
            self._respond(message, {"error": f"cannot watch more than {WATCHES_MAX} feeds"})
            return

        def take(reading: bytes) -> None:
            self.push(number, b'{"watch":%d,"reading":%b}' % (number, reading))

        try:
            self._watches[number] = account.feeds.watch(message.what, message.arguments, take)
        except KeyError:
            self._respond(message, {"error": f"unknown feed {message.what!r}"})
        account.sampler.hurry()

    def _start(self, message: _BrowserMessage, action: Action, arguments: Mapping[str, str]) -> None:
        async def act() -> None:
            response: Mapping[str, object] = {
                "error": f"timed out after {ACTION_S:g} s: check whether the action completed"
            }
            with trio.move_on_after(ACTION_S):
                response = await outcome("done", action(arguments))
            self._acting -= 1
            self._respond(message, response)

        if self._acting >= ACTIONS_MAX:
            self._respond(message, {"error": f"{ACTIONS_MAX} actions are already in progress: wait for one to finish"})
        else:
            self._acting += 1
            self.nursery.start_soon(act)

    async def _log_in(self, given: Mapping[str, str]) -> str:
        token = await self.logins.log_in(given.get("user", ""), given.get("secret", ""))
        self.account = self.logins.tokens[token]
        return token

"""The interface between the peer transport and a group."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raft.link import (
    Address,
)

__all__ = ["Endpoint", "Mismatch"]


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The reason why a group rejects a peer."""

    field: str
    detail: str


class Endpoint(Protocol):
    """A group, as seen by the transport. All methods are synchronous, and raise only the documented CodecError."""

    def hello(self) -> dict[str, Any]:
        """Return the handshake message that identifies this replica."""
        ...

    def check_hello(self, addr: Address, hello: dict[str, Any]) -> Mismatch | None:
        """Validate the hello of the replica at `addr`. Raises CodecError if it is malformed."""
        ...

    def link_up(self, addr: Address) -> None:
        """Called when the group is accepted on a session. Messages can be sent from now on."""
        ...

    def link_down(self, addr: Address) -> None:
        """Called when the session ends. Messages in flight may or may not have been delivered."""
        ...

    def peer_gone(self, addr: Address) -> None:
        """Called when the session broke and no process listens at `addr` any more."""
        ...

    def receive(self, addr: Address, messages: Sequence[tuple[list[Any], memoryview]]) -> None:
        """Process the (fields, body) messages of one read, in order. A CodecError ends the session."""
        ...

    def receive_app(self, addr: Address, fields: list[Any], body: memoryview) -> None:
        """Process a frame of the application channel."""
        ...

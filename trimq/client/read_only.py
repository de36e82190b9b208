"""The owner of messages that were only read, as by a pull consumer."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta

from trimq.client.connection import Instance
from trimq.client.model import Received
from trimq.client.outcomes import DONE, Outcome
from trimq.client.request_reply import send_reply
from trimq.errors import BadRequest

__all__ = ["ReadOnly"]


class ReadOnly:
    """A `MessageOwner` for which acknowledging does nothing."""

    is_returned = False

    def __init__(self, instance: Instance | None = None, consumer_group: str = "") -> None:
        self.consumer_group = consumer_group
        self._instance = instance

    def entered(self) -> None: ...

    async def extend(self, message: Received, by: timedelta) -> None: ...

    async def settle(self, message: Received, outcome: Outcome) -> bool:
        if outcome is not DONE:
            raise BadRequest(
                "a message from a pull consumer cannot be retried, released or dead-lettered",
                advice="read it again from its offset, or use subscribe()",
            )
        return True

    async def leave(self, message: Received, outcome: Outcome | None, *, is_stated: bool) -> None:
        if outcome is not None:
            await self.settle(message, outcome)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        if self._instance is None:
            raise BadRequest("cannot reply to a message that was read without a client")
        await send_reply(self._instance, message, body, tag=tag, own=properties)

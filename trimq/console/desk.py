"""A cluster as one account sees it: the `Session` of `trimq admin`, on a client that follows leaders."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from trimq.cli.admin.consumer import connected
from trimq.cli.admin.session import Session, in_parallel
from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.model import Queue, Received
from trimq.client.pull_consumer import PullConsumer
from trimq.errors import BadRequest, BrokerError, TrimqError
from trimq.message.names import is_derived
from trimq.wire.command import Command

__all__ = ["Desk", "Told"]

T = TypeVar("T")


class Told(NamedTuple, Generic[T]):
    """What replica groups answered, by name, and why others did not."""

    answers: dict[str, T]
    silent: dict[str, str]


class Desk(Session):
    """Pages and actions pass it to the functions of the admin commands, so both ask a cluster alike."""

    def __init__(self, client: Client, reader: PullConsumer) -> None:
        super().__init__(client.instance.remoting, "")
        self.client = client
        self.admin = client.admin
        self.reader = reader
        """For looking: it commits nothing."""

    @property
    def namesrvs(self) -> list[str]:
        """Those that the client knows now: an address page may change them."""
        return list(self.client.instance.namesrv.addresses)

    async def ask(
        self, addr: str, code: int, ext: Mapping[str, str] | None = None, body: bytes = b"", *, ok: Iterable[int] = (0,)
    ) -> Command:
        """`addr` may be the name of a replica group: then its leader is asked, after an election if need be."""
        if ":" in addr:
            return await super().ask(addr, code, ext, body, ok=ok)
        answer = await self.client.instance.call(addr, Command(code=code, ext=dict(ext or {}), body=body))
        if answer.code not in ok:
            raise refusal(answer, addr)
        return answer

    async def groups(self) -> list[str]:
        """Names of all replica groups."""
        return [group.name for group in (await self.admin.cluster()).groups]

    async def at_each(self, question: Callable[[str], Awaitable[T]], groups: Iterable[str] = ()) -> Told[T]:
        """A question to all replica groups, or to these. Raises what the first said if none answered."""
        told = Told[T]({}, {})
        failures: list[TrimqError] = []

        async def one(name: str) -> None:
            try:
                told.answers[name] = await question(name)
            except TrimqError as error:
                failures.append(error)
                told.silent[name] = error.remark if isinstance(error, BrokerError) and error.remark else str(error)

        await in_parallel(list(groups) or await self.groups(), one)
        if failures and not told.answers:
            raise failures[0]
        return told

    async def everywhere(
        self, code: int, ext: Mapping[str, str] | None = None, groups: Iterable[str] = ()
    ) -> Told[Command]:
        """`at_each` with one request."""
        return await self.at_each(lambda name: self.ask(name, code, ext), groups)

    async def known(self, question: Callable[[str], Awaitable[T | None]], groups: Iterable[str] = ()) -> list[T]:
        """The answers of the replica groups that have one."""
        with suppress(TrimqError):
            return [each for each in (await self.at_each(question, groups)).answers.values() if each is not None]
        return []

    async def own_names(self) -> set[str]:
        """Names of clusters and replica groups: each has a topic of its own."""
        groups = (await self.admin.cluster()).groups
        return {group.name for group in groups} | {group.cluster for group in groups}

    async def people(self, group: str, at: Iterable[str] = ()) -> tuple[dict[str, dict[str, Any]], list[str]]:
        """Who is connected, by client id, and what silently loses them messages."""
        answers = await self.known(partial(connected, self, group), at)
        people = {
            each.clientId: {
                "id": each.clientId,
                "address": each.clientAddr,
                "language": each.language,
                "model": told.messageModel,
                "wants": {topic: it.subString for topic, it in told.subscriptionTable.items() if not is_derived(topic)},
            }
            for told, _ in answers
            for each in told.connectionSet
        }
        return people, sorted({each for _, remark in answers for each in remark.split("; ") if each})

    async def read_one(self, queue: Queue, offset: int) -> Received:
        """The message at a place of a queue. Raises `BadRequest` when there is none."""
        batch = await self.reader.read(queue, offset, max=1, wait=0)
        for message in batch.messages:
            if message.offset == offset:
                return message
        raise BadRequest(
            f"{queue.topic} has no message at {offset} of queue {queue.group}:{queue.id}",
            advice=f"it has those from {batch.first_offset} to {max(batch.first_offset, batch.end_offset - 1)}",
        )

"""The person who runs the cluster, with the admin library."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

import trimq
from tests.twins.cluster import SECRET, Cluster
from tests.twins.journal import Journal
from tests.twins.program import Program
from tests.twins.waits import Waits
from trimq.admin.accounts import rights_of
from trimq.admin.placement import Placement
from trimq.errors import BadRequest, Denied, NotStored, TrimqError

T = TypeVar("T")

POLL_S = 2.0
NOT_DONE = (NotStored, BadRequest, Denied)
"""The errors which say that a command has changed nothing."""


class Operator:
    mq: trimq.Client

    def __init__(self, cluster: Cluster, journal: Journal, waits: Waits) -> None:
        self._cluster = cluster
        self._journal = journal
        self._waits = waits
        self._session = trio.CancelScope()

    async def stay_connected(self, task_status: trio.TaskStatus[None]) -> None:
        """Open `mq`, and close an earlier one."""
        self._session.cancel()
        with trio.CancelScope() as self._session:
            async with trimq.connect(**self._cluster.login("root")) as self.mq:
                task_status.started()
                await trio.sleep_forever()

    async def set_up(self, program: Program) -> None:
        """Create the accounts, and the topics that their clients do not create."""
        admin = self.mq.admin
        if program.layout.accounts:
            rights = rights_of(send=["*"], read=["*"], use=["*"], configure=["*"], create=["*"])
            for name in "shop", "guest":
                await admin.create_account(name, secret=SECRET, rights=rights, log_in=False)
        for number, service in enumerate(program.services):
            topic = program.topic(number)
            if service.mode == "lite":
                await admin.create_topic(topic, queues=2, lite=True)
            elif service.topic == "created":
                await admin.create_topic(topic, queues=2)
            elif service.topic == "in one group":
                await admin.create_topic(topic, queues=4, groups=[self._cluster.group(number)])
            elif service.topic == "logical":
                placement = await Placement.of(admin.session, topic)
                await placement.change(await placement.spread(4))

    async def ask(self, what: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request until it is answered."""
        return await self.command(what, call)

    async def insist(self, what: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request that is part of an event, and is expected to fail at first."""
        with self._waits.waiting_for(what):
            while True:
                with suppress(TrimqError):
                    return await call()
                await trio.sleep(POLL_S)

    async def command(
        self, what: str, call: Callable[[], Awaitable[T]], has_effect: Callable[[], Awaitable[bool]] | None = None
    ) -> T:
        """Repeat a command until it succeeds, and check that each of its answers is true."""
        journal, may_have_effect = self._journal, False
        with self._waits.waiting_for(what):
            while True:
                began = trio.current_time()
                try:
                    result = await call()
                    break
                except TrimqError as error:
                    journal.enter("failed call", what, type(error).__name__, since=began, detail=str(error))
                    may_have_effect |= not isinstance(error, NOT_DONE)
                    if has_effect and not may_have_effect and await self.ask(what, has_effect):
                        journal.enter("untrue", what, f"took effect after {error!r}", since=began)
                await trio.sleep(POLL_S)
        if has_effect and not await self.ask(what, has_effect):
            journal.enter("untrue", what, "succeeded without its effect", since=began)
        return result

    async def has_topic(self, name: str) -> bool:
        return any(each.name == name for each in await self.mq.admin.list_topics())

    async def lag(self, group: str) -> int:
        return (await self.ask(f"the lag of {group}", partial(self.mq.admin.lag, group))).messages

"""`Admin`: all calls of the admin library on one object."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trimq.admin.accounts import AccountAdmin
from trimq.admin.consumers import GroupAdmin
from trimq.admin.dead_letters import DeadLetterAdmin
from trimq.admin.doctor import Finding, examine_with
from trimq.admin.history import HistoryAdmin
from trimq.admin.messages import MessageAdmin
from trimq.admin.replica_groups import BrokerAdmin
from trimq.admin.session import Session
from trimq.admin.topics import TopicAdmin
from trimq.client.client import connect
from trimq.wire.command import Command

__all__ = ["Admin", "open_admin"]


class Admin(TopicAdmin, GroupAdmin, MessageAdmin, DeadLetterAdmin, HistoryAdmin, BrokerAdmin, AccountAdmin):
    """Inspects and changes a cluster. Get it from `Client.admin`.

    A read raises `NoRoute` while a replica group that it needs is down. A change goes to every replica group, or to
    those that `cluster` or `broker` select; it raises `ChangeFailed` unless all apply it, and is safe to repeat.
    """

    async def diagnose(self) -> list[Finding]:
        """The findings of `trimq doctor`; none if the cluster is healthy."""
        return await examine_with(_direct(self), self._instance.clock)

    async def invoke(self, addr: str, command: Command) -> Command:
        """Send any request to any address and return its response, whatever its code. Raises `Disconnected`."""
        return await self._instance.remoting.invoke(addr, command)


def _direct(admin: Admin) -> Session:
    return Session(admin._instance.remoting, ";".join(admin.session.namesrvs))


@asynccontextmanager
async def open_admin(namesrv: str) -> AsyncIterator[Admin]:
    """An `Admin` for a command: it logs in as the environment says, and does not wait long for a leader."""
    async with connect(namesrv) as mq:
        yield Admin(mq.instance, _direct(mq.admin))

"""`Admin`, which combines all methods of the admin library."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trimq.admin.accounts import AccountAdmin
from trimq.admin.consumers import GroupAdmin
from trimq.admin.doctor import Finding, examine_with
from trimq.admin.history import HistoryAdmin
from trimq.admin.jobs import JobAdmin
from trimq.admin.messages import MessageAdmin
from trimq.admin.quotas import QuotaAdmin
from trimq.admin.replica_groups import BrokerAdmin
from trimq.admin.session import Session
from trimq.admin.topics import TopicAdmin
from trimq.client.client import connect
from trimq.wire.command import Command

__all__ = ["Admin", "open_admin"]


class Admin(TopicAdmin, GroupAdmin, MessageAdmin, JobAdmin, HistoryAdmin, BrokerAdmin, AccountAdmin, QuotaAdmin):
    """The API for inspecting and changing a cluster, available as `Client.admin`.

        await mq.admin.create_topic("bills", queues=4)
        lag = await mq.admin.lag("billing")
        print(lag.messages, "messages are waiting")

    A read raises `NoRoute` while a replica group that it needs is down. A change is sent to every replica group, or to
    those selected by `cluster` or `broker`. It raises `ChangeFailed` unless all of them apply it, and is safe to retry.
    """

    async def diagnose(self) -> list[Finding]:
        """Run the checks of `trimq doctor` and return the findings, which are empty for a healthy cluster.

        For example:

            findings = await mq.admin.diagnose()
            print([finding.seen for finding in findings])
        """
        return await examine_with(_direct(self), self._instance.clock)

    async def invoke(self, addr: str, command: Command) -> Command:
        """Send a raw request to an address and return the response, whatever its code. May raise `Disconnected`."""
        return await self._instance.remoting.invoke(addr, command)


def _direct(admin: Admin) -> Session:
    return Session(admin._instance.remoting, ";".join(admin.session.listed.given))


@asynccontextmanager
async def open_admin(namesrv: str) -> AsyncIterator[Admin]:
    """Open an `Admin` for a command. It takes credentials from the environment and waits only briefly for a leader."""
    async with connect(namesrv) as mq:
        yield Admin(mq.instance, _direct(mq.admin))

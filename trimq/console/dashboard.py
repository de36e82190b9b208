"""The feeds and actions of one account, shared by all its browsers.

A feed's arguments come from the page's URL, and its result is encoded as JSON. Times are milliseconds since the Unix
epoch.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from trimq.admin.session import optional
from trimq.client.client import Client
from trimq.console.accounts import AccountPages
from trimq.console.arguments import Arguments, Row, integer
from trimq.console.brokers import BrokerPages
from trimq.console.dead_letters import DeadLetterPages
from trimq.console.drills import Drills
from trimq.console.feeds import Feed, Feeds, Notifier
from trimq.console.groups import GroupPages
from trimq.console.jobs import JobPages
from trimq.console.messages import MessagePages
from trimq.console.sampler import Sampler
from trimq.console.scheduled import ScheduledPages
from trimq.console.topics import TopicPages
from trimq.console.traffic import Traffic
from trimq.errors import Disconnected, NoRoute

__all__ = ["Action", "Dashboard"]

Action = Callable[[Arguments], Awaitable[object]]


class Dashboard:
    """The feeds and actions that use one client. Background tasks run in `nursery`."""

    def __init__(self, client: Client, drills: Drills, nursery: trio.Nursery) -> None:
        self.admin = admin = client.admin
        self.sampler = sampler = Sampler(client)
        self._traffic = traffic = Traffic(admin)
        self._drills = drills
        self._changed = Notifier()
        topics, groups = TopicPages(admin, traffic), GroupPages(client, traffic)
        jobs = JobPages(admin)
        messages, dead = MessagePages(client, traffic, jobs), DeadLetterPages(admin, traffic)
        scheduled, brokers, accounts = ScheduledPages(admin), BrokerPages(admin), AccountPages(admin)
        self.kinds = {
            "cluster": Feed(self._cluster, 0.5, sampler.news),
            "pulse": Feed(self._cluster, 3.0, sampler.news),
            "health": Feed(self._health, 15.0, sampler.news),
            "drill": Feed(self._last_drill, 60.0, drills.news),
            "traffic": self._page(traffic.summary, 5.0, traffic.news),
            "history": self._page(traffic.history, 10.0, traffic.news),
            "topics": self._page(topics.topics, 5.0, traffic.news),
            "groups": self._page(groups.groups, 5.0, traffic.news),
            "topic": self._page(topics.topic, 3.0),
            "group": self._page(groups.group, 3.0),
            "messages": self._page(messages.messages, 2.0),
            "message": self._page(messages.message, 5.0),
            "search": self._page(messages.search, 10.0, filtered=True),
            "tasks": self._page(jobs.tasks, 3.0, filtered=True),
            "jobs": self._page(jobs.jobs, 3.0),
            "job": self._page(jobs.job, 2.0),
            "waiting": self._page(scheduled.waiting, 3.0, filtered=True),
            "dead": self._page(dead.dead, 5.0, filtered=True),
            "settings": self._page(brokers.settings, 30.0),
            "accounts": self._page(accounts.accounts, 30.0),
        }
        previews: list[Action] = [topics.preview_delete_topic, groups.preview_reset, groups.stack]
        previews += [dead.export_letters, brokers.definitions, self.drill, self.stop_drill]
        changes: list[Action] = [
            *(topics.create_topic, topics.update_topic, topics.set_retention, topics.delete_topic),
            *(groups.create_group, groups.enable, groups.reset, groups.clone, groups.delete_group),
            *(messages.send, messages.consume, dead.redrive, brokers.set_config, brokers.transfer),
            *(jobs.retry_jobs, jobs.cancel_jobs),
            *(scheduled.cancel_timer, scheduled.create_schedule, scheduled.delete_schedule),
            *(accounts.add_account, accounts.grant, accounts.revoke, accounts.enable_account),
            *(accounts.rotate, accounts.finish_rotation, accounts.remove_account),
        ]
        self.actions = {it.__name__: it for it in previews} | {it.__name__: self._change(it) for it in changes}
        self.feeds = feeds = Feeds(self.kinds, nursery)
        sampler.viewing = lambda: "cluster" if "cluster" in feeds.watched else "else" if feeds.watched else ""
        traffic.watched = lambda: bool(feeds.watched)
        nursery.start_soon(sampler.run)
        nursery.start_soon(traffic.run)

    def _page(
        self,
        read: Callable[[Arguments], Awaitable[Row]],
        every_s: float,
        news: Notifier | None = None,
        *,
        filtered: bool = False,
    ) -> Feed:
        """Return a feed that reports missing data, with the reasons, under the key `silent`.

        Pass `filtered` if the brokers silently omit what the account may not see.
        """

        async def with_gaps(arguments: Arguments) -> Row:
            async with self.admin.session.partial_results() as gaps:
                data = await read(arguments)
                if filtered:
                    with optional("the brokers"):
                        await self.admin.session.require_full_view()
            return {**data, "silent": gaps}

        return Feed(with_gaps, every_s, news or self._changed)

    def _change(self, action: Action) -> Action:
        """Wrap an action so that pages refresh after it, even if it fails: it may have been partly applied."""

        async def run(arguments: Arguments) -> object:
            try:
                return await action(arguments)
            finally:
                self._traffic.invalidate()
                self._changed.notify()
                self.sampler.news.notify()

        return run

    async def _cluster(self, _: Arguments) -> object:
        return self.sampler.snapshot()

    async def _health(self, _: Arguments) -> object:
        return {"changes": self.sampler.changes, "findings": await self.admin.diagnose()}

    async def _last_drill(self, _: Arguments) -> object:
        return self._drills.last

    async def drill(self, arguments: Arguments) -> None:
        await self._require_admin()
        self._drills.start(arguments.get("fault", "kill"), integer(arguments, "rounds", 1, 20, default=3))

    async def stop_drill(self, _: Arguments) -> None:
        await self._require_admin()
        self._drills.stop()

    async def _require_admin(self) -> None:
        """Raise `TrimqError` unless the account is an admin.

        A drill involves none of the cluster's brokers, so this checks by sending them an admin-only request.
        """
        if self.admin.session.logged_in:
            async with self.admin.session.partial_results():
                await self.admin.accounts()
            return
        # Accounts may have been enabled since this page was opened without a login.
        with suppress(NoRoute, Disconnected):
            async with self.admin.session.partial_results():
                await self.admin.list_groups()

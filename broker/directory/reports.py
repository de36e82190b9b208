"""This replica group's own parts, and the list of those that the directory does not have yet.

Nothing is stored for a report. It is pending for as long as the tables differ from the copy, so a new leader finds it
again, and so does a replica group whose home has lost it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

import msgspec
from msgspec import structs

from broker.cluster import shared_accounts, shared_groups
from broker.cluster.catalog_entries import is_tool
from broker.cluster.live_config import in_force
from broker.config import BrokerConfig
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.directory.copy import Copy, own_share
from broker.directory.messages import PAGE_BYTES, PAGE_ITEMS, Report
from broker.directory.rules import after_report
from broker.log.admission import Admission
from broker.log.charging import payer_of_group, payer_of_topic
from broker.log.metadata_ops import TEMPLATE_TOPIC
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.directory import BINDING, Bound, Member, Name, Part, Subscribed, Versioned
from broker.metadata.lite import bound_topic
from broker.slices import Sliced
from trimq.message.names import is_users_topic
from trimq.message.permissions import PERM_READ, PERM_READ_WRITE, PERM_WRITE
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP, SUBSCRIPTION, TOPIC

__all__ = ["OwnParts", "Reports", "one_page"]


class OwnParts:
    """Reads the parts from the tables."""

    def __init__(self, config: BrokerConfig, admission: Admission, subscriptions: SubscriptionRegistry) -> None:
        self._config = config
        self._admission = admission
        self._state = admission.state
        self._subscriptions = subscriptions
        self.intended_bindings: list[tuple[str, str]] = []
        """The consumer groups that are about to be bound, each with its parent."""

    def member(self) -> Member:
        """Every replica group has a topic of its own name, which a drain makes read-only."""
        config, topics = in_force(self._config, self._state), self._state.topics
        own, template = topics.get(config.broker_name.encode()), topics.get(TEMPLATE_TOPIC)
        auto_queues = config.default_topic_queues if template is None else template.write_queues
        is_open = template is None or template.perm & PERM_READ_WRITE == PERM_READ_WRITE
        is_writable = bool(config.permission & PERM_WRITE)
        return Member(
            is_draining=own is not None and own.perm & config.permission & PERM_READ_WRITE == PERM_READ,
            is_writable=is_writable,
            auto_queues=auto_queues if config.auto_create_topic and is_open and is_writable else 0,
        )

    async def names(self) -> list[Name]:
        """List all that may have a part. Accounts go first."""
        state = self._state
        found = sorted(state.rows.keys(VERSIONS))
        found += [(TOPIC, topic.name) async for topic in Sliced(state.topics.all(), 4_096)]
        async for group in Sliced(state.groups.by_id.values(), 32):
            found += [(BINDING, group.name)] if bound_topic(group) else []
            found += [(SUBSCRIPTION, f"{group.name} {topic}") for topic in self._subscriptions.names(group)]
        return found

    def get(self, record: Name) -> Part | None:
        (kind, name), tables = record, self._state.tables
        if kind == TOPIC:
            return own_share(tables, name) if self.has_record(name) else None
        if kind == SUBSCRIPTION:
            return self._subscription(*name.split(" ", 1))
        if kind == BINDING:
            parent = bound_topic(self._admission.latest_tables.groups.get(name))
            parent = parent or dict(self.intended_bindings).get(name, "")
            return Bound(parent, shared_groups.generation_of(tables, name)) if parent else None
        if tables.rows.get(VERSIONS, record) is None:
            return None
        if kind == ACCOUNT:
            return Versioned(*shared_accounts.export(tables, name))
        return Versioned(
            *shared_groups.export(tables, name), payer_of_group(tables, name), tables.groups.get(name) is None
        )

    def has_record(self, topic: str) -> bool:
        """System, retry and dead-letter topics have none."""
        return is_users_topic(topic, self._config.cluster_name, self._config.broker_name)

    def _subscription(self, name: str, topic: str) -> Subscribed | None:
        state = self._state
        group = state.groups.get(name)
        if group is None or is_tool(name) or (found := self._subscriptions.record(group, topic)) is None:
            return None
        time_ms = max(found.sinceMs, state.change_times.deleted[CONSUMER_GROUP].get(name, -1) + 1)
        return Subscribed(
            found, time_ms, shared_groups.generation_of(state.tables, name), payer_of_group(state.tables, name)
        )


class Reports:
    """The pending reports during one term, which every other leader reads in pages."""

    def __init__(self, group: str, admission: Admission, own: OwnParts, copy: Copy, token: str) -> None:
        """`token` tells this object's cursors from those of an earlier one."""
        self._group = group
        self._tables = admission.state.tables
        self._own = own
        self._copy = copy
        self._token = token
        self.pending: dict[Name, int] = {}
        """Each with its number in `_log`, which rises when it changes again."""
        self._log: list[tuple[int, Name]] = []
        self._last = 0

    def check(self, name: Name) -> None:
        """Compare a part with the copy."""
        recorded = self._copy.get(name).parts.get(self._group)
        if not self._is_to_spread(name) and _gist(self._own.get(name)) == _gist(recorded):
            self.pending.pop(name, None)
        else:
            self._last = self.pending[name] = self._last + 1
            self._log.append((self._last, name))
        if len(self._log) > 2 * len(self.pending) + PAGE_ITEMS:
            self._log = [(number, each) for number, each in self._log if self.pending.get(each) == number]

    def _is_to_spread(self, name: Name) -> bool:
        """Return whether other replica groups are yet to get a new topic. Its record may be a deleted namesake's."""
        spreading, header = self._tables.topics.spreading, self._copy.header
        if name[0] != TOPIC or name[1] not in spreading or not header or not (report := self._report(name)).origin:
            return False
        record = self._copy.get(name).with_part(self._group, report.part)
        if after_report(record, self._group, report, header.members, 0).shares != record.shares:
            return True
        del spreading[name[1]]
        return False

    def has_more(self, after: str) -> bool:
        return bool(self.pending) and self._number(after) < self._last

    def page(self, after: str) -> tuple[tuple[Report, ...], str]:
        """Return the reports after a cursor, and the next cursor."""
        start = bisect_left(self._log, (self._number(after) + 1,))
        items = [each for each in self._log[start : start + PAGE_ITEMS] if self.pending.get(each[1]) == each[0]]
        reports = one_page(self._report(name) for _, name in items)
        if len(reports) < len(items):
            last = items[len(reports) - 1][0]
        else:
            last = self._log[start + PAGE_ITEMS - 1][0] if start + PAGE_ITEMS < len(self._log) else self._last
        return reports, f"{self._token} {last}"

    def _number(self, cursor: str) -> int:
        token, _, number = cursor.partition(" ")
        return int(number) if token == self._token and number.isdecimal() else 0

    def _report(self, name: Name) -> Report:
        report = Report(name, self._own.get(name), self._copy.seen(self._copy.get(name)))
        topics = self._tables.topics
        if name[0] == TOPIC and name[1] in topics.spreading and (topic := topics.get(name[1].encode())):
            payer = payer_of_topic(self._tables, topic.tid)
            return structs.replace(report, origin=topics.spreading[topic.name], payer=payer)
        return report


def one_page(reports: Iterable[Report]) -> tuple[Report, ...]:
    """Return the first reports, as many as fit in a response."""
    page, size = list[Report](), 0
    for report in reports:
        page.append(report)
        size += len(msgspec.msgpack.encode(report))
        if size >= PAGE_BYTES or len(page) == PAGE_ITEMS:
            break
    return tuple(page)


def _gist(part: Part | None) -> object:
    """Return what must be reported when it changes. Times differ between clocks, and filters change too often."""
    match part:
        case Versioned(version=version):
            return structs.replace(version, since_ms=0, copied=""), part.fields is None, part.payer, part.is_deleted
        case Subscribed(subscription=subscription):
            return part.generation, subscription.start, subscription.readers, subscription.retryTopics
    return part

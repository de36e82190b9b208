"""Exports a replica group's tables as catalog entries, and merges entries from elsewhere into them.

A merge only adds. Existing values are kept, since RocketMQ's admin requests may set them per broker. An entry is
ignored if the replica group deleted its object after the entry was written, or knows of a later generation of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from math import inf
from typing import TypeVar

import msgspec
import trio

from broker.accounts import Account, Policy, Secret
from broker.cluster import shared_accounts, shared_groups
from broker.cluster.group_settings import check_config, copied_settings, settings_ops
from broker.cluster.wire_forms import group_config, group_scalars
from broker.config import BrokerConfig
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.log.admission import Admission
from broker.log.charging import copy_charges, payer_of_group
from broker.log.requests import Refusals
from broker.metadata.accounts import AccountPut, Audited
from broker.metadata.catalog_versions import VERSIONS, Version
from broker.metadata.change_times import configured
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import ACCOUNTS_LEVEL, Op, RequestMode
from broker.metadata.state import GroupState
from broker.metadata.tables import Tables
from broker.peers import Peers
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused
from broker.slices import Sliced
from trimq.errors import BadName
from trimq.message import names
from trimq.wire.body.base import convert_body
from trimq.wire.body.catalog import (
    ACCOUNT,
    CONSUMER_GROUP,
    REQUEST_MODE,
    SUBSCRIPTION,
    AccountRecord,
    CatalogEntry,
    PolicyRecord,
    combine,
)
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.pop import POP, PULL, SetRequestModeRequest
from trimq.wire.body.quotas import LEVEL_8_QUOTAS, check_quotas
from trimq.wire.body.subscriptions import SubscriptionRecord
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import check_name, check_secret

__all__ = ["Catalog", "is_tool", "position"]

T = TypeVar("T")

SLICE = 512
"""The number of groups and subscriptions to list before yielding to other tasks."""
_KINDS = (ACCOUNT, CONSUMER_GROUP, REQUEST_MODE, SUBSCRIPTION)


class Catalog:
    """The catalog of one replica group. Any replica can list it, but only the ready leader can merge."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        subscriptions: SubscriptionRegistry,
        peers: Peers,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._subscriptions = subscriptions
        self._peers = peers

    async def entries(self, topics: Collection[str] = (), after: str = "", limit: float = inf) -> list[CatalogEntry]:
        """Return all entries, including account secrets, or only those that the consumer groups of `topics` need.

        They are unsorted. For a page, they include at least the first `limit` of those whose `position` follows
        `after`. The entries of a group that is deleted in the meantime are superseded by its deletion entry.
        Each value is read together with its version: an old value with newer stamps would never be corrected.
        """
        state, changed = self._state, self._state.change_times.changed
        if topics and all(state.topics.get(topic.encode(errors="replace")) is None for topic in topics):
            return []
        found = []
        async for topic, group in Sliced(state.pop.modes()):
            if (not topics or topic in topics) and state.groups.get(group) and (known := state.pop.mode(topic, group)):
                mode, share = known
                value = SetRequestModeRequest(topic=topic, consumerGroup=group, mode=mode, popShareQueueNum=share)
                found.append(self._entry(REQUEST_MODE, group, value, changed[CONSUMER_GROUP].get(group, 0), topic))
        if topics:
            subscriptions = await _collect(self._readers_of(topics), self.subscriptions_of)
            found += [entry for entry in subscriptions if entry.topic in topics]
            groups = filter(None, map(state.groups.get, sorted({entry.name for entry in found})))
            found += await _collect(groups, self._settings_of)
            return found + self._deletions(CONSUMER_GROUP)
        for kind, entries_of in (CONSUMER_GROUP, self._settings_of), (SUBSCRIPTION, self.subscriptions_of):
            if after < kind or after.startswith(kind):
                first = "" if after < kind else after[len(kind) + 1 :].partition(" ")[0]
                listed = await _collect(state.groups.starting_at(first), entries_of, after, limit)
                found += listed
                limit -= len(listed)
        found += [
            self._entry(ACCOUNT, name, _record(account), changed[ACCOUNT].get(name, 0))
            async for name in Sliced(state.accounts.by_name)
            if (account := state.accounts.by_name.get(name)) is not None
        ]
        return [*found, *self._deletions(ACCOUNT), *self._deletions(CONSUMER_GROUP)]

    def _settings_of(self, group: GroupInfo) -> list[CatalogEntry]:
        if not configured(group.settings) or is_tool(group.name):
            return []
        changed_ms = self._state.change_times.changed[CONSUMER_GROUP].get(group.name, 0)
        return [self._entry(CONSUMER_GROUP, group.name, group_config(group), changed_ms)]

    def _readers_of(self, names: Iterable[str]) -> Iterator[GroupInfo]:
        found: set[int] = set()
        for name in names:
            found |= self._state.tables.subscriptions.groups(name)
            if (topic := self._state.topics.get(name.encode(errors="replace"))) is not None:
                found |= self._state.offsets.readers(topic.tid)
        return filter(None, map(self._state.groups.by_id.get, sorted(found)))

    def subscriptions_of(self, group: GroupInfo) -> list[CatalogEntry]:
        """Return a group's subscriptions. They postdate its last deletion here, even if derived from offsets."""
        if is_tool(group.name):
            return []
        earliest_ms = self._state.change_times.deleted[CONSUMER_GROUP].get(group.name, -1) + 1
        return [
            self._entry(SUBSCRIPTION, record.group, record, max(record.sinceMs, earliest_ms), record.topic)
            for record in self._subscriptions.records(group)
        ]

    def _entry(self, kind: str, name: str, value: object, time_ms: int, topic: str = "") -> CatalogEntry:
        """Return an entry with its owner's present version. `value` must have been read since the last checkpoint."""
        entry = CatalogEntry.of(kind, name, value, time_ms, topic)
        version = _version_of(self._state.tables, entry)
        whole = msgspec.to_builtins(version) if entry.kind in (ACCOUNT, CONSUMER_GROUP) else None
        payer = "" if kind == ACCOUNT else payer_of_group(self._state.tables, name)
        return msgspec.structs.replace(entry, generation=version.generation, version=whole or None, payer=payer)

    def _deletions(self, kind: str) -> list[CatalogEntry]:
        times = self._state.change_times.deleted[kind]
        return [CatalogEntry(kind=kind, name=name, timeMs=time_ms) for name, time_ms in times.items()]

    def _is_deleted(self, entry: CatalogEntry) -> bool:
        """Return whether an entry is from before the last known deletion of its account or consumer group.

        Of an earlier generation, only a subscription that was made after the deletion counts, as use of a new group.
        """
        kind, name = entry.owner
        version = _version_of(self._admission.view.tables, entry)
        is_behind = entry.generation is not None and entry.generation < version.generation
        if is_behind and (entry.kind != SUBSCRIPTION or entry.timeMs <= version.since_ms):
            return True
        return entry.timeMs <= self._state.change_times.deleted[kind].get(name, -1)

    def without_topics_after(self, highest: int, entries: Iterable[CatalogEntry]) -> list[CatalogEntry]:
        """Drop the entries of topics with a higher id. If read before their creation, they may be a predecessor's."""
        view = self._admission.view
        return [
            entry for entry in entries if (topic := view.topic(entry.topic.encode())) is None or topic.tid <= highest
        ]

    async def add_subscriptions(self, entries: Iterable[CatalogEntry]) -> None:
        """Add those of another replica group's subscriptions that are missing here. Raises as `merge` does."""
        wanted = [entry for entry in entries if self._lacks(entry, restore=False) and not self._is_deleted(entry)]
        missing: list[SubscriptionRecord] = []
        for record in map(_subscription, sorted(wanted, key=lambda entry: entry.timeMs)):
            if self._is_covered(record):
                continue
            if not self._has(record):
                missing.append(record)
            elif "*" in record.topic:  # its time stays: each conversion between clocks would make it a little earlier
                missing.append(msgspec.structs.replace(record, sinceMs=self._admission.log_time()))
        if missing:
            await self._subscriptions.merge(missing)
            await self._charge(wanted)

    def _is_covered(self, record: SubscriptionRecord) -> bool:
        """Return whether a pattern decides the start here. Its pops subscribe to a topic from the first message."""
        group = self._admission.view.group(record.group)
        is_named = "*" not in record.topic and record.start == "first"
        return is_named and group is not None and self._subscriptions.by_pattern(group, record.topic) is not None

    async def _charge(self, copied: Iterable[CatalogEntry]) -> None:
        async for entry in Sliced(copied):
            if ops := copy_charges(self._admission.view.tables, entry.name, entry.payer):
                self._admission.put_ops(ops)
                await self._replicator.capacity()

    async def merge(
        self, entries: Sequence[CatalogEntry], *, by: tuple[str, str] | None = None, restore: bool = False
    ) -> list[CatalogEntry]:
        """Add the entries that are missing locally, and return them. Ignore entries of unknown kinds.

        `by` is the account and address for the audit trail. With `restore`, also bring back deleted consumer groups.
        Raises `Refused` or `ProtocolError` for an invalid entry before adding any, and the errors of `Admission.apply`.
        An entry that exceeds a limit is refused after the others have been added.
        """
        if any(entry.kind == ACCOUNT and entry.value is not None for entry in entries):
            await self._peers.raise_level(ACCOUNTS_LEVEL, "accounts")
        await self._admission.settle()

        def is_current(entry: CatalogEntry) -> bool:
            return entry.value is None or (restore and entry.kind != ACCOUNT) or not self._is_deleted(entry)

        missing = [each for each in combine(filter(is_current, entries)) if self._lacks(each, restore=restore)]
        accounts = [_account(each) for each in missing if each.kind == ACCOUNT]
        configs = [(each, _config(each)) for each in missing if each.kind == CONSUMER_GROUP]
        modes = [(each, _mode(each)) for each in missing if each.kind == REQUEST_MODE]
        subscriptions = [_subscription(each) for each in missing if each.kind == SUBSCRIPTION]
        versions = {each.owner: convert_body(each.version, Version) for each in missing if each.version}

        unchanged: set[tuple[str, str, str]] = set()
        refusals = Refusals()

        async def is_overtaken(entry: CatalogEntry) -> bool:
            """Wait for room in the log, and return whether the entry's object was set or deleted in the meantime."""
            await self._replicator.capacity()
            if not (is_current(entry) and self._lacks(entry, restore=restore)):
                unchanged.add(entry.key)
            return entry.key in unchanged

        if accounts:
            ops = self._account_ops(accounts, by)
            for account in accounts:
                if version := versions.get((ACCOUNT, account.name)):
                    ops += shared_accounts.copy_ops(self._admission.view.tables, account.name, version)
            self._admission.put_ops(ops)
        for entry, config in configs:
            if await is_overtaken(entry):
                continue
            with refusals:
                self._add_settings(config, versions.get(entry.owner))
        for entry, mode in modes:
            if await is_overtaken(entry):
                continue
            with refusals:
                is_new = self._admission.view.group(mode.group) is None
                self._admission.put_ops([*self._admission.group_ops(mode.group), mode] if is_new else [mode])
        if subscriptions:
            unchanged |= {(SUBSCRIPTION, each.group, each.topic) for each in subscriptions if self._has(each)}
            await self._subscriptions.merge(subscriptions)
        if not restore:
            await self._charge(missing)
        await self._admission.settle()
        refusals.check()
        return [entry for entry in missing if entry.key not in unchanged]

    def _add_settings(self, config: SubscriptionGroupConfig, version: Version | None) -> None:
        admission, name = self._admission, config.groupName
        ops = settings_ops(admission, name, copied_settings(admission, name, group_scalars(config, None)))
        if version:
            ops += shared_groups.copy_ops(admission.view.tables, name, version)
        admission.put_ops(ops)

    def _lacks(self, entry: CatalogEntry, *, restore: bool) -> bool:
        tables = self._admission.view.tables
        if entry.kind == ACCOUNT:
            open_on_purpose = self._state.accounts.trail and not tables.accounts.by_name and not restore
            return entry.name not in tables.accounts.by_name and not open_on_purpose
        if entry.kind == CONSUMER_GROUP:
            known = tables.groups.get(entry.name)
            return known is None or not configured(known.settings)
        if entry.kind == REQUEST_MODE:
            return self._state.pop.mode(entry.topic, entry.name) is None
        if entry.topic and "*" not in entry.topic and tables.topics.get(entry.topic.encode()) is None:
            return False  # it would outlive the topic's deletion, and the directory has it if the topic is created
        return entry.kind in _KINDS

    def _has(self, record: SubscriptionRecord) -> bool:
        view = self._admission.view
        group, topic = view.group(record.group), view.topic(record.topic.encode())
        if group is None:
            return False
        if topic is None:
            return self._subscriptions.pattern(group, record.topic) is not None
        return self._subscriptions.get(group, topic) is not None

    def _account_ops(self, accounts: Sequence[Account], by: tuple[str, str] | None) -> list[Op]:
        all_accounts = [*self._admission.view.tables.accounts.by_name.values(), *accounts]
        if not any(each.admin and not each.disabled for each in all_accounts):
            raise _bad("the first account must be an enabled admin, because creating it turns on authentication")
        why = "from a catalog" if by else "as another replica group has it"
        ops: list[Op] = []
        for account in accounts:
            what = f"created {account.name}{' as an admin' if account.admin else ''}, {why}"
            ops += [AccountPut(account), Audited(*(by or ("", self._config.node_id)), what)]
        return ops


def _version_of(tables: Tables, entry: CatalogEntry) -> Version:
    return tables.rows.get(VERSIONS, entry.owner) or Version()


def is_tool(group: str) -> bool:
    """Return whether a consumer group belongs to a tool. Tools create theirs wherever they need them."""
    return names.is_system_group(group) or group.startswith("TRIMQ_")


def _record(account: Account) -> AccountRecord:
    return AccountRecord(
        secrets=[(each.text, each.since_ms) for each in account.secrets],
        admin=account.admin,
        disabled=account.disabled,
        policies=[msgspec.convert(each, PolicyRecord, from_attributes=True) for each in account.policies],
        quotas={quota: limit for quota, limit in account.quotas if quota not in LEVEL_8_QUOTAS},
        laterQuotas={quota: limit for quota, limit in account.quotas if quota in LEVEL_8_QUOTAS},
    )


def _value(entry: CatalogEntry, kind: type[T]) -> T:
    try:
        if entry.kind != ACCOUNT:
            names.check_group(entry.name)
        if entry.kind in (SUBSCRIPTION, REQUEST_MODE):
            (names.check_pattern if "*" in entry.topic else names.check_topic)(entry.topic)
    except BadName as error:
        raise _bad(f"{entry.kind}: {error}") from None
    return convert_body(entry.value, kind)


def _account(entry: CatalogEntry) -> Account:
    record = _value(entry, AccountRecord)
    try:
        if not 1 <= len(record.secrets) <= 2:
            raise ValueError("an account must have one or two secrets")
        check_quotas(record.all_quotas)
        return Account(
            check_name(entry.name),
            tuple(Secret(check_secret(text), since_ms) for text, since_ms in record.secrets),
            record.admin,
            record.disabled,
            tuple(Policy(**msgspec.structs.asdict(each)).check() for each in record.policies),
            tuple(sorted(record.all_quotas.items())),
        )
    except ValueError as error:
        raise _bad(f"account {entry.name[:64]!r}: {error}") from None


def _config(entry: CatalogEntry) -> SubscriptionGroupConfig:
    config = msgspec.structs.replace(_value(entry, SubscriptionGroupConfig), groupName=entry.name)
    check_config(config)
    return config


def _mode(entry: CatalogEntry) -> RequestMode:
    value = _value(entry, SetRequestModeRequest)
    if value.mode not in (PULL, POP):
        raise _bad(f"{entry}: mode must be PULL or POP")
    return RequestMode(entry.topic, entry.name, value.mode, max(0, value.popShareQueueNum))


def _subscription(entry: CatalogEntry) -> SubscriptionRecord:
    return msgspec.structs.replace(_value(entry, SubscriptionRecord), group=entry.name, topic=entry.topic)


def _bad(text: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, text)


def position(entry: CatalogEntry) -> str:
    """Return the key by which entries are paged."""
    return " ".join((*entry.key, "deleted" if entry.value is None else ""))


async def _collect(
    groups: Iterable[GroupInfo],
    entries_of: Callable[[GroupInfo], list[CatalogEntry]],
    after: str = "",
    limit: float = inf,
) -> list[CatalogEntry]:
    """List the entries of one group after another until there are `limit`, yielding to other tasks between slices."""
    found, work = list[CatalogEntry](), 0
    for group in groups:
        if len(found) >= limit:
            break
        entries = entries_of(group)
        found += [entry for entry in entries if position(entry) > after]
        work += 1 + len(entries)
        if work >= SLICE:
            work = 0
            await trio.lowlevel.checkpoint()
    return found

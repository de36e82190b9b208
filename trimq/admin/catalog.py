"""Reading, comparing and synchronizing the catalogs of a cluster's replica groups."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

from msgspec import structs

from trimq.admin.session import Session, if_supported, in_parallel
from trimq.admin.topic_requests import topic_table
from trimq.errors import BrokerError
from trimq.message.lite import BIND_TOPIC
from trimq.message.names import retry_topic
from trimq.remoting.catalog import merge_catalog, read_catalog
from trimq.remoting.system import SystemClock
from trimq.wire.body.base import decode_body
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP, SUBSCRIPTION, TOPIC, CatalogEntry, combine, topic_kind
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.topic_config import TopicConfigTable
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason

__all__ = [
    "NAMED_MAX",
    "Difference",
    "catalog_at",
    "copy_catalog",
    "differences",
    "kind_conflicts",
    "merge_at",
    "problems_at",
    "read_catalogs",
    "split_bindings",
    "summary",
    "topic_tables",
    "unshared",
]

Catalogs = Mapping[str, Sequence[CatalogEntry]]
"""Catalog entries by replica group."""

NAMED_MAX = 5
SETTLED_MS = 60_000
"""After this time, a consumer's subscription should have reached every replica group."""


async def _invoke(session: Session, address: str, request: Command) -> Command:
    ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    return await session.request(address, request.code, request.ext, request.body, ok=ok)


async def catalog_at(
    session: Session, address: str, *, topics: Collection[str] = (), challenge: str = ""
) -> list[CatalogEntry] | None:
    """Return a replica group's catalog, or only its subscriptions to `topics`.

    Returns None if the broker does not support catalogs. Given a fresh `challenge`, an admin also receives the
    accounts' secrets.
    """
    secret = session.credentials.secret if challenge and session.credentials else ""
    return await read_catalog(partial(_invoke, session, address), topics=topics, secret=secret, challenge=challenge)


async def merge_at(
    session: Session, address: str, entries: Sequence[CatalogEntry], *, restore: bool = False
) -> list[CatalogEntry] | None:
    """Add the entries that a replica group is missing and return them, or None if the broker has no catalog."""
    return await merge_catalog(partial(_invoke, session, address), entries, restore=restore)


async def read_catalogs(session: Session, leaders: Mapping[str, str], *, accounts: bool = False) -> Catalogs:
    """Return the catalogs of these replica groups, omitting brokers that do not support one.

    `accounts` includes the accounts' secrets, and requires an admin.
    """

    async def read(address: str) -> list[CatalogEntry] | None:
        try:
            return await catalog_at(
                session, address, challenge=f"{address} {SystemClock().wall_ms()}" if accounts else ""
            )
        except BrokerError as error:
            if error.reason == Reason.AWAITING_ACCOUNTS:
                return []  # the broker is locked until it receives the accounts
            raise

    catalogs = await in_parallel(leaders.values(), read)
    return {group: entries for group, entries in zip(leaders, catalogs, strict=True) if entries is not None}


async def copy_catalog(
    session: Session, leaders: Mapping[str, str], targets: Collection[str], *, source: str | None = None
) -> dict[str, list[CatalogEntry] | None]:
    """Copy missing entries from the catalogs of `leaders` to `targets`. With `source`, copy only entries that it has.

    Returns the entries added to each target, or None for a broker without a catalog.
    """
    catalogs = await read_catalogs(session, leaders)
    wanted = _combined(catalogs, source)
    accounts = {entry.key for entry in wanted if entry.kind == ACCOUNT}
    if any(not accounts <= _values(catalogs[group]).keys() for group in targets if group in catalogs):
        wanted = _combined(await read_catalogs(session, leaders, accounts=True), source)
    else:
        wanted = [entry for entry in wanted if entry.kind != ACCOUNT]
    added: dict[str, list[CatalogEntry] | None] = {group: None if wanted else [] for group in targets}
    for group in targets:
        if group in catalogs:
            has = _values(catalogs[group])
            lacks = [entry for entry in wanted if entry.key not in has or entry.kind in (SUBSCRIPTION, TOPIC)]
            added[group] = await merge_at(session, leaders[group], lacks)
    return added


def summary(entries: Sequence[CatalogEntry]) -> str:
    """Return the names of the first few entries, followed by a count of the rest."""
    more = f" and {len(entries) - NAMED_MAX:,} more" if len(entries) > NAMED_MAX else ""
    return ", ".join(map(str, entries[:NAMED_MAX])) + more


def _values(entries: Sequence[CatalogEntry]) -> dict[tuple[str, str, str], CatalogEntry]:
    return {entry.key: entry for entry in entries if entry.value is not None}


def _combined(catalogs: Catalogs, source: str | None) -> list[CatalogEntry]:
    entries = combine(entry for catalog in catalogs.values() for entry in catalog)
    if source is None:
        return entries
    own = _values(catalogs.get(source, ()))
    return [entry for entry in entries if entry.key in own]


@dataclass(frozen=True, slots=True)
class Difference:
    """An entry on which replica groups disagree."""

    subject: str
    problem: Literal["missing", "deleted", "unequal"]
    """`deleted` means that some replica groups still have an entry that was later deleted in others."""
    groups: tuple[str, ...]
    """The replica groups that have the entry or, if it is unequal, that have its newest value."""
    others: tuple[str, ...]


def differences(catalogs: Catalogs, topics: Mapping[str, TopicConfigTable], now_ms: int) -> Iterator[Difference]:
    """Compare all entries except topic kinds. An entry for a topic counts only where the topic has queues."""
    values = {group: _values(list(map(_unbound, entries))) for group, entries in sorted(catalogs.items())}
    alive = _values(combine(entry for catalog in catalogs.values() for entry in catalog))
    for key in sorted({key for each in values.values() for key in each if key[0] != TOPIC}):
        topic = key[2]
        concerned = [group for group in values if not topic or _has_queues(topics[group], topic)]
        having = {group: values[group][key] for group in concerned if key in values[group]}
        if not any(_matters(entry, now_ms) for entry in having.values()):
            continue
        newest = max(having.values(), key=lambda entry: entry.timeMs)
        subject = str(newest) if newest.name else "the accounts"
        lacking = tuple(group for group in concerned if group not in having)
        outdated = tuple(group for group, entry in having.items() if entry.value != newest.value)
        if lacking:
            yield Difference(subject, "missing" if key in alive else "deleted", tuple(having), lacking)
        elif outdated and newest.kind != SUBSCRIPTION:
            yield Difference(subject, "unequal", tuple(group for group in having if group not in outdated), outdated)


async def unshared(session: Session, leaders: Mapping[str, str], group: str) -> list[str]:
    """Return the accounts and consumer groups on which one replica group disagrees with all other `leaders`."""
    catalogs = {
        name: [entry for entry in entries if entry.kind in (ACCOUNT, CONSUMER_GROUP)]
        for name, entries in (await read_catalogs(session, leaders)).items()
    }
    if group not in catalogs or len(catalogs) == 1:
        return []
    pairs = ({group: catalogs[group], other: catalogs[other]} for other in catalogs if other != group)
    return sorted(set.intersection(*({each.subject for each in differences(pair, {}, 0)} for pair in pairs)))


def _unbound(entry: CatalogEntry) -> CatalogEntry:
    """Remove a group's binding to lite topics, which its consumers establish only where the parent topic is."""
    if entry.kind != CONSUMER_GROUP or entry.value is None:
        return entry
    attributes = {name: value for name, value in entry.value.get("attributes", {}).items() if name != BIND_TOPIC}
    return structs.replace(entry, value={**entry.value, "attributes": attributes})


def split_bindings(catalogs: Catalogs, topics: Mapping[str, TopicConfigTable]) -> dict[str, str]:
    """Return the consumer groups that can read only part of a topic because of a binding, each with the evidence.

    A replica group that was unavailable could not object to the binding, and refuses the lite consumers later.
    """
    parents: dict[tuple[str, str], str] = {}
    subscribed: dict[tuple[str, str], set[str]] = {}
    for replica_group, entries in catalogs.items():
        for entry in entries:
            if entry.value is None:
                continue
            if entry.kind == SUBSCRIPTION:
                subscribed.setdefault((entry.name, replica_group), set()).add(entry.topic)
            elif entry.kind == CONSUMER_GROUP and (parent := entry.value.get("attributes", {}).get(BIND_TOPIC)):
                parents[entry.name, replica_group] = parent

    def obstacles(group: str, parent: str, replica_group: str) -> set[str]:
        """Return the topics because of which a replica group refuses this binding."""
        if bound := parents.get((group, replica_group)):
            return {bound} - {parent}
        if retry_topic(group, parent) in topics[replica_group].topicConfigTable:
            return {parent}
        return subscribed.get((group, replica_group), set()) - {parent}

    found: dict[str, str] = {}
    for (group, here), parent in sorted(parents.items()):
        for there in sorted(catalogs):
            for topic in sorted(obstacles(group, parent, there)):
                if _has_queues(topics[there], parent) or _has_queues(topics[here], topic):
                    use = f"those of {topic}" if (group, there) in parents else f"{topic} as an ordinary topic"
                    found.setdefault(group, f"it reads the lite topics of {parent} in {here}, but {use} in {there}")
    return found


async def problems_at(session: Session, address: str) -> dict[str, str]:
    """Return the replica groups whose changes do not reach this one, each with the reason."""
    response = await if_supported(session.request(address, RequestCode.GET_CATALOG_PROBLEMS))
    return {} if response is None else decode_body(response.body, dict[str, str])


def _has_queues(table: TopicConfigTable, topic: str) -> bool:
    """Return whether a replica group has queues of a topic.

    Every replica group reserves the name of a logical topic, but consumers connect only to the owners of its queues.
    """
    mapping = (table.topicQueueMappingInfoMap or {}).get(topic)
    return topic in table.topicConfigTable and (mapping is None or bool(mapping.currIdMap))


def _matters(entry: CatalogEntry, now_ms: int) -> bool:
    """Return whether a replica group would behave differently without this entry."""
    assert entry.value is not None
    if entry.kind == CONSUMER_GROUP:
        return entry.value != CatalogEntry.of(entry.kind, "", SubscriptionGroupConfig(groupName=entry.name)).value
    if entry.kind == SUBSCRIPTION:  # a client that manages its own offsets may read only some queues
        return entry.value.get("start") != "client" and 0 < entry.timeMs < now_ms - SETTLED_MS
    return True


def kind_conflicts(topics: Mapping[str, TopicConfigTable]) -> dict[str, dict[str, str]]:
    """Return topic → replica group → kind, for the topics whose kind differs between replica groups."""
    kinds: dict[str, dict[str, str]] = {}
    for group, table in sorted(topics.items()):
        for name, config in table.topicConfigTable.items():
            logical = name in (table.topicQueueMappingInfoMap or ())
            kinds.setdefault(name, {})[group] = topic_kind(config.attributes, logical=logical) or "plain"
    return {name: found for name, found in sorted(kinds.items()) if len(set(found.values())) > 1}


async def topic_tables(session: Session, leaders: Mapping[str, str]) -> dict[str, TopicConfigTable]:
    return await session.read_each(partial(topic_table, session), leaders)

"""Cluster-wide changes to consumer groups: their versions, and what another replica group's copy changes here.

A group's fields are its stored settings. Its generation counts its deletions, and its identity is a token of the
command that deleted it last, so that a deletion takes effect once however it arrives.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from msgspec import structs

from broker.cluster.group_settings import check_config, copied_settings, deletion_ops, settings_ops
from broker.cluster.wire_forms import group_config, group_scalars
from broker.log.admission import Admission
from broker.metadata.catalog_versions import FORGOTTEN_UNTIL, VERSIONS, Fields, Version
from broker.metadata.change_times import configured
from broker.metadata.groups import KEYS, RETRY_DELAYS, RETRY_LIMIT_SET, SINCE, GroupInfo
from broker.metadata.ops import Op, TopicDel
from broker.metadata.subscriptions import SUBSCRIPTIONS
from broker.metadata.tables import Tables
from trimq.message.imports import REDRIVE_PREFIX
from trimq.message.names import MAX_GROUP_BYTES, dlq_topic, retry_topic
from trimq.wire.body.catalog import CONSUMER_GROUP
from trimq.wire.body.consumer_group import SubscriptionGroupConfig

__all__ = [
    "Age",
    "adopt",
    "age_of",
    "copy_ops",
    "edit_ops",
    "export",
    "generation_of",
    "is_deleted",
    "is_forgotten",
    "keeps_offsets",
    "local_deletion_ops",
    "tombstone_op",
]

_KEEPS_OFFSETS = " keeps offsets"
"""Ends the identity of a deletion that leaves the offsets to a later group of the same name."""
_CONFIGURED = "configured"
"""A field without a value. Every edit names it, so that a group that is created with the defaults is passed on."""
_DEFAULTS = group_scalars(SubscriptionGroupConfig(groupName=""), None)


def export(tables: Tables, name: str) -> tuple[Version, Fields | None]:
    """Return a consumer group's version, and its settings if it has been configured."""
    version, group = tables.rows.get(VERSIONS, (CONSUMER_GROUP, name)) or Version(), tables.groups.get(name)
    if group is None or KEYS.keys().isdisjoint(group.settings):
        return version, None
    return version, _fields(group)


def generation_of(tables: Tables, name: str) -> int:
    """Return the number of a consumer group's cluster-wide deletions."""
    return (tables.rows.get(VERSIONS, (CONSUMER_GROUP, name)) or Version()).generation


def edit_ops(admission: Admission, config: SubscriptionGroupConfig, keys: Collection[str]) -> list[Op]:
    """Return the ops that set these keys of `config` cluster-wide. Its other values may be stale, and are ignored."""
    name, tables = config.groupName, admission.view.tables
    named = {key for key in keys if key in KEYS} | {change.lstrip("+-") for change in config.attributes}
    if "groupRetryPolicy" in keys:
        named.add(RETRY_DELAYS)
    if "retryMaxTimes" in keys:
        named.add(RETRY_LIMIT_SET)
    named.add(_CONFIGURED)
    known = tables.groups.get(name)
    before = _DEFAULTS | dict(known.settings if known is not None else {})
    after = {key: value for key, value in before.items() if key not in named}
    after |= {key: value for key, value in group_scalars(config, known).items() if key in named}
    version = export(tables, name)[0]
    version = version.edited(_fields(GroupInfo(0, name, before)), _fields(GroupInfo(0, name, after)), named)
    return [*settings_ops(admission, name, after), VERSIONS.put((CONSUMER_GROUP, name), version)]


def tombstone_op(admission: Admission, name: str, token: str, *, drop_offsets: bool) -> Op:
    """Return the op that makes a deletion cluster-wide."""
    known = export(admission.view.tables, name)[0]
    identity = token if drop_offsets else token + _KEEPS_OFFSETS
    if known.identity != identity:
        dropped = (known.generation + 1, identity) if drop_offsets else known.dropped
        known = Version(known.generation + 1, identity, admission.log_time(), dropped=dropped)
    return VERSIONS.put((CONSUMER_GROUP, name), known)


def local_deletion_ops(tables: Tables, name: str) -> list[Op]:
    """Return the ops that stop a replica group from passing on the settings of a group that only it deletes."""
    known = export(tables, name)[0]
    stamps = {field: stamp._replace(value=None) for field, stamp in known.stamps.items()}
    if stamps == known.stamps:
        return []
    return [VERSIONS.put((CONSUMER_GROUP, name), structs.replace(known, stamps=stamps))]


class Age(NamedTuple):
    """What tells another replica group whether it has seen the deletion of this consumer group."""

    generation: int
    idle_ms: int


def age_of(admission: Admission, group: GroupInfo) -> Age:
    generation = export(admission.view.tables, group.name)[0].generation
    return Age(generation, admission.log_time() - _last_use_ms(admission, group))


def is_deleted(admission: Admission, name: str, age: Age) -> bool:
    """Return whether another replica group's consumer group will be deleted once that learns what this one knows."""
    known = export(admission.view.tables, name)[0]
    return age.generation < known.generation and admission.log_time() - age.idle_ms < known.since_ms


def is_forgotten(tables: Tables, name: str, deletion: Version) -> bool:
    """Return whether a deletion is older than those that are kept, and nothing of its consumer group is left here."""
    is_old = deletion.since_ms <= (tables.rows.single(FORGOTTEN_UNTIL) or 0)
    return is_old and tables.groups.get(name) is None and tables.rows.get(VERSIONS, (CONSUMER_GROUP, name)) is None


def keeps_offsets(tables: Tables, name: str) -> bool:
    """Return whether a consumer group's last cluster-wide deletion has left its offsets to a later group."""
    return export(tables, name)[0].identity.endswith(_KEEPS_OFFSETS)


def copy_ops(tables: Tables, name: str, version: Version) -> list[Op]:
    """Return the ops that give copied settings their stamps. A deletion that is unknown here is left to `adopt`."""
    known = export(tables, name)[0]
    if known.identity != version.identity:
        return [VERSIONS.put((CONSUMER_GROUP, name), structs.replace(known, copied=version.identity))]
    return [VERSIONS.put((CONSUMER_GROUP, name), structs.replace(known, stamps=version.stamps))]


def adopt(admission: Admission, name: str, version: Version, fields: Fields | None) -> None:
    """Write what is newer in another replica group's copy. Raises the errors of `Admission.put_ops`."""
    tables = admission.view.tables
    known, before = export(tables, name)
    merged, after, version = known, before, structs.replace(version, copied="")
    if version.identity != known.identity:
        if not version.supersedes(known):
            return
        merged = structs.replace(version, stamps={})
        _delete_unless_used(admission, name, merged, drop_offsets=_drops_offsets(version, known))
        after = None
        if known.copied == version.identity and before is not None and before == fields:
            merged, after = version, before
        before = export(tables, name)[1]
    if fields is not None or tables.groups.get(name) is not None:
        stamps = merged.stamps
        merged, edited = merged.merged(after or _fields(GroupInfo(0, name, _DEFAULTS)), version, fields or {})
        if merged.stamps != stamps:
            after = edited
    merged = structs.replace(merged, generation=max(known.generation, version.generation))
    ops: list[Op] = []
    if after != before:
        settings = copied_settings(admission, name, after or {})
        check_config(group_config(GroupInfo(0, name, settings)))
        ops = settings_ops(admission, name, settings)
    if ops or merged != known:
        admission.put_ops([*ops, VERSIONS.put((CONSUMER_GROUP, name), merged)])


def _drops_offsets(deletion: Version, known: Version) -> bool:
    """Return whether this deletion keeps no offsets, or an earlier one that is not known here.

    Replica groups may give one deletion different generations, so its identity must differ too.
    """
    (generation, identity), (known_generation, known_identity) = deletion.dropped, known.dropped
    is_missed = identity != known_identity and generation > known_generation
    return is_missed or not deletion.identity.endswith(_KEEPS_OFFSETS)


def _delete_unless_used(admission: Admission, name: str, deletion: Version, *, drop_offsets: bool) -> None:
    """Delete a group with its retries and dead letters, unless consumers have used it here since the deletion.

    Those consumers would have created a new group, whose offsets and messages are not to be lost.
    """
    tables = admission.view.tables
    group = tables.groups.get(name)
    if group is None:
        if drop_offsets:
            _drop_kept_offsets(admission, name, deletion)
        return
    if _last_use_ms(admission, group) >= deletion.since_ms:
        return
    ops = deletion_ops(tables, name, drop_offsets=drop_offsets)
    if len(REDRIVE_PREFIX + name) < MAX_GROUP_BYTES:  # a name that was cut short may serve other groups too
        ops += deletion_ops(tables, REDRIVE_PREFIX + name, drop_offsets=True)
    for owned in (retry_topic(name), dlq_topic(name)):
        if (topic := tables.topics.get(owned.encode())) is not None and TopicDel(topic.tid) not in ops:
            ops.append(TopicDel(topic.tid))
    admission.put_ops([*ops, VERSIONS.put((CONSUMER_GROUP, name), deletion)])


def _drop_kept_offsets(admission: Admission, name: str, deletion: Version) -> None:
    """Drop the offsets that an earlier deletion has kept."""
    ops = deletion_ops(admission.view.tables, name, drop_offsets=True)
    is_earlier = admission.state.change_times.deleted[CONSUMER_GROUP].get(name, 0) < deletion.since_ms
    if ops and is_earlier:
        admission.put_ops([*ops, VERSIONS.put((CONSUMER_GROUP, name), deletion)])


def _last_use_ms(admission: Admission, group: GroupInfo) -> int:
    times = [found.since_ms for found in admission.view.tables.rows.of_group(SUBSCRIPTIONS, group.gid).values()]
    times += [int(since_ms) for key, since_ms in group.settings.items() if key.startswith(SINCE)]
    return max([*times, admission.state.change_times.used.get(group.gid, 0)])


def _fields(group: GroupInfo) -> Fields:
    return {key: value for key, value in configured(group.settings).items() if not isinstance(value, bytes)}

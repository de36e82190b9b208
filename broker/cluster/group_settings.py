"""Validates the settings of a consumer group, and turns them into ops."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from broker.cluster.wire_forms import ATTRIBUTES, group_scalars
from broker.consuming.subscriptions.registry import check_binding
from broker.log.admission import Admission
from broker.metadata.groups import PRIORITY_FACTOR, SINCE, settings_of
from broker.metadata.lite import attribute_error, bound_topic
from broker.metadata.ops import GroupDel, GroupPut, Op, Scalar
from broker.metadata.retry_topics import deletions_with_group, deletions_with_offsets
from broker.metadata.tables import Tables
from broker.server.request import Refused
from trimq.errors import BadName, BadRequest
from trimq.message import names
from trimq.message.lite import BIND_TOPIC
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = ["check_config", "config_ops", "copied_settings", "deletion_ops", "settings_ops"]

QUEUES_MAX = 65_536


def config_ops(admission: Admission, config: SubscriptionGroupConfig) -> list[Op]:
    """Return the ops that create or update a consumer group as a request describes it."""
    return settings_ops(admission, config.groupName, group_scalars(config, admission.view.group(config.groupName)))


def settings_ops(admission: Admission, name: str, settings: Mapping[str, Scalar]) -> list[Op]:
    """Return the ops that create or update a consumer group with these stored settings. Raises `Refused`."""
    queues = settings_of(settings).retry_queue_nums
    if (known := admission.view.group(name)) is not None:
        check_binding(admission.state, known, str(settings.get(BIND_TOPIC, "")))
    ops = admission.group_ops(name, settings, retry_queues=queues)
    retry = admission.view.topic(names.retry_topic(name).encode())
    if retry is not None and retry.read_queues < queues:
        # Only add queues, because the existing ones may hold messages.
        ops.append(replace(retry.op, read_queues=queues, write_queues=queues))
    return ops


def copied_settings(admission: Admission, name: str, settings: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the settings to store when a consumer group takes over those of another replica group.

    What its consumers have established here stays: its patterns, and whether it reads lite topics or ordinary ones.
    """
    known = admission.view.group(name)
    if known is None:
        return dict(settings)
    copied = {**settings, **{key: value for key, value in known.settings.items() if key.startswith(SINCE)}}
    try:
        check_binding(admission.state, known, str(settings.get(BIND_TOPIC, "")))
    except Refused:
        copied.pop(BIND_TOPIC, None)
        if parent := bound_topic(known):
            copied[BIND_TOPIC] = parent
    return copied


def deletion_ops(tables: Tables, name: str, *, drop_offsets: bool) -> list[Op]:
    """Return the ops that delete a consumer group and its pop retry topics, or the offsets that it has left.

    With the offsets, its own retry topic goes too if another group could take it for a legacy one.
    """
    own = deletions_with_offsets(tables, name) if drop_offsets else []
    if (group := tables.groups.get(name)) is not None:
        return [*own, *deletions_with_group(tables, name), GroupDel(group.gid, drop_offsets)]
    if drop_offsets and (gid := tables.groups.retired.get(name)) is not None:
        return [*own, GroupPut(gid, name, {}), GroupDel(gid, True)]  # the op deletes only a group that exists
    return []


def check_config(config: SubscriptionGroupConfig) -> None:
    """Raise `Refused` for an invalid name and for invalid or unsupported settings."""
    try:
        names.check_group(config.groupName)
    except BadName as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid consumer group name: {error}") from None
    for change, value in config.attributes.items():
        name = change.lstrip("+-")
        if name not in ATTRIBUTES:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"attribute {name} is not supported: use one of {', '.join(ATTRIBUTES)}",
                Reason.UNKNOWN_ATTRIBUTE.ext,
            )
        problem = attribute_error(name, value)
        if name == PRIORITY_FACTOR and value not in map(str, range(101)):
            problem = "must be 0 to 100"
        if problem and not change.startswith("-"):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"{name} = {value[:20]}: {problem}")
    if not 0 <= config.retryQueueNums <= QUEUES_MAX:
        raise Refused(
            ResponseCode.INVALID_PARAMETER, f"retryQueueNums must be 0 to {QUEUES_MAX}, got {config.retryQueueNums}"
        )
    try:
        config.retry_policy()
    except BadRequest as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, error.message) from None

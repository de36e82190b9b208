"""Finds the topic and consumer group that this account can use for a task queue.

The first release ignored virtual hosts and replaced special characters with `-`. Its deployments may have granted
rights on those names only, or created only those topics. The old names are used for as long as that is so.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import product

from trimq.celery.names import GROUP, Names, legacy_topic
from trimq.celery.notices import warn_once
from trimq.celery.topics import TopicMissing, Topics
from trimq.client.connection import Instance
from trimq.client.pop_api import PopApi
from trimq.client.requests import BrokerApi
from trimq.errors import BadName, BrokerError, Denied, Disconnected, TrimqError
from trimq.message.names import DEFAULT_TOPIC, check_topic
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = ["Place", "find_place", "is_unusable", "old_place", "warn_old_names"]


@dataclass(frozen=True, slots=True)
class Place:
    """Where workers consume a task queue."""

    topic: str
    group: str


@lru_cache(maxsize=1024)
def old_place(queue: str) -> Place | None:
    """Return the place that the first release used, or None if it could not have had this queue."""
    with suppress(BadName):
        return Place(check_topic(legacy_topic(queue)), GROUP)
    return None


def is_unusable(error: TrimqError) -> bool:
    """Return whether an error rules out a name. One that an operator has paused, such as a read-only topic, stays."""
    if isinstance(error, BrokerError):
        return error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    return isinstance(error, BadName | TopicMissing) or error.reason == Reason.MISSING_RIGHT


def warn_old_names(queue: str, used: str, error: TrimqError) -> None:
    warn_once(f"the queue {queue!r} uses {used}, as in release 0.2, because its own name is unusable: {error.message}")


async def find_place(instance: Instance, topics: Topics, names: Names, queue: str) -> Place:
    """Return the first place that this account can consume. If there is none, raise the error of the current names."""
    places: list[Place] = []
    errors: list[TrimqError] = []
    try:
        places += [Place(names.queue(queue), names.group), Place(names.queue(queue), GROUP)]
    except BadName as error:
        errors.append(error)
    if (old := old_place(queue)) is not None:
        places.append(old)
    if len(set(places)) == 1 and not errors:
        return places[0]
    for place in dict.fromkeys(places):
        try:
            await _check(instance, topics, place)
        except TrimqError as error:
            if not is_unusable(error):
                raise
            errors.append(error)
            continue
        if errors:
            warn_old_names(queue, f"topic {place.topic} and consumer group {place.group}", errors[0])
        if place.group != GROUP and await _is_consumed_by_old_group(instance, topics, place):
            return Place(place.topic, GROUP)
        return place
    raise errors[0]


async def _is_consumed_by_old_group(instance: Instance, topics: Topics, place: Place) -> bool:
    """Return whether only the old group has consumed the topic. The new one would run all its tasks again."""
    route, api = await topics.find(place.topic), BrokerApi(instance)
    if route is None:
        return False
    found: set[str] = set()

    async def look(replica_group: str) -> None:
        queues = [queue for queue in route.read_queues if queue.group == replica_group]
        for group, queue in product((place.group, GROUP), queues):
            with suppress(BrokerError, Denied):
                if not found and await api.committed(group, queue):
                    found.add(group)

    await topics.outages.on_each([group.name for group in route.groups], look)
    return GROUP in found


async def _check(instance: Instance, topics: Topics, place: Place) -> None:
    """Raise an exception if the place is unusable, or if no broker can tell."""
    route = await topics.find(place.topic) or await topics.find(DEFAULT_TOPIC) or await topics.ensure(place.topic)
    for group in route.groups:
        try:
            await PopApi(instance, place.group).has_messages(group.name, place.topic, hold_s=0)
        except Disconnected:
            if group is route.groups[-1]:
                raise
            continue
        except TrimqError as error:
            if is_unusable(error):
                raise
        return

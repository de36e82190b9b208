"""Planted bugs that the specification must find, one for each class of error that the broker's design prevents."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch
from zlib import crc32

from broker.cluster.catalog_entries import Catalog
from broker.consuming.position.cursor import Cursor
from broker.consuming.subscriptions.starts import Starts
from broker.metadata import retry_topics
from broker.metadata.topics import Topics
from broker.producing.pipeline import Pipeline
from broker.topics.keys import KeyRouter
from tests.sim.bug import replaced
from trimq.message import imports, properties
from trimq.wire.body.catalog import CONSUMER_GROUP, SUBSCRIPTION


@dataclass(frozen=True)
class PlantedBug:
    patch: Callable[[], AbstractContextManager[object]]
    seed: int
    """A seed that finds it. When steps change, `python -m tests.spec --plant NAME --no-shrink` shows others."""


PLANTED: dict[str, PlantedBug] = {}


def planted(seed: int) -> Callable[[Any], None]:
    return lambda make: PLANTED.update({make.__name__.replace("_", "-"): PlantedBug(make, seed)})


@planted(seed=50582)
def start_is_guessed() -> Any:
    """The client picks the start of a queue with no committed offset, even one added after the subscription."""
    return patch.object(Starts, "known", lambda *_, **__: None)


@planted(seed=24)
def retry_topics_collide() -> Any:
    """A pop's retry topic is named by joining group and topic with `_`."""
    return replaced(
        retry_topics, "retry_topic", lambda name: lambda group, topic="": name(f"{group}_{topic}" if topic else group)
    )


@planted(seed=1)
def release_uses_an_attempt() -> Any:
    def failing(self: Cursor, change: Any, pop_ms: int, offset: int, until_ms: int, *, at_once: bool) -> bool:
        return self.fail(change, pop_ms, offset, until_ms)

    return patch.object(Cursor, "release", failing)


@planted(seed=2)
def topics_are_known_by_name() -> Any:
    """Timers, half messages and retries of a deleted topic arrive in a new topic with the same name."""
    return patch.object(Topics, "deleted_after", lambda *_: False)


@planted(seed=5)
def copies_are_replayed() -> Any:
    """A redrive strips all broker-owned properties, so the copy loses its original topic."""
    return patch.object(
        imports, "properties_for", lambda raw, topic, keep=(): properties.without(raw, *properties.BROKER_OWNED)
    )


@planted(seed=66922)
def catalog_stays_local() -> Any:
    """Consumer groups and subscriptions are not propagated to other replica groups."""

    def without_groups(entries: Any) -> Any:
        async def listed(*args: Any) -> Any:
            return [each for each in await entries(*args) if each.kind not in (CONSUMER_GROUP, SUBSCRIPTION)]

        return listed

    @contextmanager
    def both() -> Any:
        with replaced(Catalog, "entries", without_groups), patch.object(Catalog, "add_subscriptions"):
            yield

    return both()


@planted(seed=2)
def grpc_has_its_own_key_rule() -> Any:
    """A gRPC message group is hashed only over the queues of the replica group that received the send."""

    def choose(self: KeyRouter, name: str, key: str) -> tuple[str, int]:
        return self._name, crc32(key.encode()) % self._tables.topics.get(name.encode()).write_count

    return patch.object(KeyRouter, "choose", choose)


@planted(seed=107)
def batches_skip_a_check() -> Any:
    """Batches skip one validation, so a batch without keys is accepted by a compacted topic."""

    def key(self: Pipeline, entrance: Any, topic: Any, message: Any, batch: Any) -> None:
        if not batch:
            Pipeline._key(self, entrance, topic, message, batch)

    return replaced(Pipeline, "CHECKS", lambda checks: [key if each is Pipeline._key else each for each in checks])

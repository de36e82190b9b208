"""Fixtures for pytest, there as soon as trimq is installed."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from trimq.standalone import BrokerThread
    from trimq.testing.cluster import ClusterThread

__all__ = ["mq", "mq_cluster"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "trimq(disk=False, broker={}): what the fixture `mq` stores on, and fields of `BrokerConfig` for the brokers of"
        " `mq` and `mq_cluster`",
    )


def _asked(request: pytest.FixtureRequest, *, disk: bool = False, broker: dict[str, Any] | None = None) -> Any:
    """What the test's marker says: the nearest one."""
    marker = request.node.get_closest_marker("trimq")
    given = marker.kwargs if marker is not None else {}
    if (marker is not None and marker.args) or given.keys() - {"disk", "broker"}:
        raise pytest.UsageError("@pytest.mark.trimq takes disk= and broker=")
    return given.get("disk", disk), given.get("broker", broker or {})


@contextmanager
def _assertions_count() -> Iterator[None]:
    """A message's block takes any exception as "deliver it again": a test that asserts there could never fail."""
    failed: list[AssertionError] = []

    def note(record: logging.LogRecord) -> bool:
        if record.exc_info and isinstance(record.exc_info[1], AssertionError):
            failed.append(record.exc_info[1])
        return True

    log = logging.getLogger("trimq.client.model")
    log.addFilter(note)
    try:
        yield
    finally:
        log.removeFilter(note)
    if failed:
        failed[0].add_note("This failed in a handler or a message's block, which handed the message back and went on.")
        raise failed[0]


@pytest.fixture
def mq(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerThread]:
    """An empty broker for this test, on a real port and in memory: `trimq.connect(mq.namesrv)`."""
    from broker.config import BrokerConfig
    from trimq.standalone import BrokerThread

    disk, settings = _asked(request)
    directory: Path | None = tmp_path_factory.mktemp("trimq") if disk else None
    configure = BrokerConfig(broker_name="standalone", cluster_name="standalone", **settings) if settings else None
    with _assertions_count(), BrokerThread(directory, configure) as broker:
        yield broker


@pytest.fixture
def mq_cluster(request: pytest.FixtureRequest) -> Iterator[ClusterThread]:
    """Three replicas on real ports, to break: `mq_cluster.kill("leader")`, `partition("leader")`, `heal()`."""
    from trimq.testing.cluster import ClusterThread

    _, settings = _asked(request)
    with _assertions_count(), ClusterThread(broker=settings) as cluster:
        yield cluster

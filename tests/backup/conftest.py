"""Two clusters of one real broker each: a source, and an empty destination."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from broker.config import BrokerConfig, FlushDiskType
from tests.client.conftest import fresh
from tests.support.ports import free_port
from trimq.standalone import BrokerThread

__all__ = ["fresh"]

CONFIG = BrokerConfig(broker_name="old", flush_disk_type=FlushDiskType.ASYNC_FLUSH, segment_bytes=8 << 20)


@pytest.fixture(scope="package")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    store = tmp_path_factory.mktemp("old")
    with BrokerThread(store, CONFIG, port=free_port(), broker_port=free_port()) as broker:
        yield broker.namesrv


@pytest.fixture
def new(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    store = tmp_path_factory.mktemp("new")
    config = replace(CONFIG, broker_name="new")
    with BrokerThread(store, config, port=free_port(), broker_port=free_port()) as broker:
        yield broker.namesrv

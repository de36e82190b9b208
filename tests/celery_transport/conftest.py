from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from broker.config import BrokerConfig, FlushDiskType
from trimq import blocking
from trimq.standalone import BrokerThread

_numbers = itertools.count()


@pytest.fixture(scope="package")
def broker() -> Iterator[BrokerThread]:
    with BrokerThread(None, BrokerConfig(broker_name="solo", flush_disk_type=FlushDiskType.ASYNC_FLUSH)) as broker:
        yield broker


@pytest.fixture(scope="package")
def client(broker: BrokerThread) -> Iterator[blocking.Client]:
    with blocking.connect(broker.namesrv) as client:
        yield client


@pytest.fixture
def vhost() -> str:
    return f"v{next(_numbers)}"


@pytest.fixture
def url(broker: BrokerThread, vhost: str) -> str:
    """The URL of a virtual host that only this test uses."""
    return f"trimq://{broker.namesrv}/{vhost}"

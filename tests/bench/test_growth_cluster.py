"""The growth benchmark wraps the broker's main function, so a change to that can break it."""

import os
from unittest.mock import patch

import pytest

from bench.growth.cluster import open_cluster


@pytest.mark.slow
@pytest.mark.trio
async def test_its_cluster_starts():
    with patch.dict(os.environ):
        async with open_cluster() as cluster:
            assert cluster.address

"""The campaign of `tasks.py`, and that it notices a planted bug in each feature."""

from collections import Counter
from unittest.mock import patch

import pytest

from tests.spec.tasks import explore
from tests.support.seeds import tiered


@pytest.mark.parametrize("seed", tiered(4, in_ci=1))
def test_random_programs(seed):
    assert explore(seed, Counter()) == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "difference"),
    [
        ("broker.cluster.idempotency.keys.Keys.get", "has two jobs"),
        ("broker.cluster.idempotency.placement.Placements._fetch_keys", "has two jobs"),
        ("trimq.tasks.topics.DeclaredTopic._check", "have not run"),
        ("trimq.tasks.declaring.TaskWorker.store_failure", "callers have no result"),
    ],
)
def test_a_missing_part_is_noticed(target, difference):
    with patch(target, return_value=None):
        assert any(difference in explore(seed, Counter()) for seed in range(12))

"""Helpers that `test_consumer_lag.py` shares with other tests."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from broker.admin.http_status import make_pages
from broker.replica import Replica
from tests.broker.support import User
from trimq.wire.codes import RequestCode


async def shown(replica: Replica, name: str, by: str = "consumer_group") -> dict[str, float]:
    """Return a metric's values for topic T, by consumer group or by queue."""
    _, _, page = await make_pages(replica.parts)["/metrics/queues" if by == "queue_id" else "/metrics"]({"topic": "T"})
    samples = [each for family in text_string_to_metric_families(page.decode()) for each in family.samples]
    return {each.labels[by]: each.value for each in samples if each.name == name and each.labels["topic"] == "T"}


async def commit(user: User, group: str, offset: int) -> None:
    where = {"consumerGroup": group, "topic": "T", "queueId": "0", "commitOffset": str(offset)}
    assert (await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, where)).code == 0

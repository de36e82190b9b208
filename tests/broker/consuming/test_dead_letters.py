"""A message that a consumer sends directly to its retry topic gets another attempt or becomes a dead letter."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.broker.support import User, messages, open_local
from trimq.wire.body.heartbeat import MQ, LockRequest
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio


async def lock(user: User, group: str) -> None:
    queues = [MQ(brokerName="broker-a", queueId=0, topic="T")]
    body = LockRequest(clientId="c1", consumerGroup=group, mqSet=queues).to_json()
    assert (await user.request(RequestCode.LOCK_BATCH_MQ, body=body)).code == 0


async def retry(user: User, *, attempts: int, most: int) -> None:
    """Send a retry as Java's ordered listener does, with a retry delay and the attempts so far."""
    props = {"DELAY": str(3 + attempts), "UNIQ_KEY": f"U{attempts}"}
    response = await user.send(
        "%RETRY%g", b"x", props=props, reconsume_times=attempts, max_reconsume_times=most, producer_group="CLIENT_INNER"
    )
    assert response.code == 0, response


async def test_an_ordered_consumers_last_attempt_makes_a_dead_letter_at_once(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await user.send("T", b"x")
        await user.heartbeat("c1", "g", {"T": "*"})
        await lock(user, "g")
        await retry(user, attempts=2, most=2)
        (dead,) = messages(await user.pull("%DLQ%g", 0, 0))
        assert dead.body == b"x"
        assert "DELAY" not in dead.properties


async def test_without_locks_the_last_attempt_is_still_made(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await user.heartbeat("c1", "g", {"T": "*"})
        await retry(user, attempts=2, most=2)
        await trio.sleep(61)
        (again,) = messages(await user.pull("%RETRY%g", 0, 0))
        assert again.reconsume_times == 2
        await retry(user, attempts=3, most=2)
        (dead,) = messages(await user.pull("%DLQ%g", 0, 0))
        assert dead.reconsume_times == 3

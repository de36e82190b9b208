"""A producer cannot make its message appear to come from another topic."""

import pytest
import trio

from broker.log.requests import PutMessage
from tests.broker.helpers.any_message import Drawn, atomic, batch, binary, single
from tests.broker.pop_user import PopUser
from tests.broker.support import drained, messages, open_local
from trimq import Queue
from trimq.client.encoding import decode_records
from trimq.wire.codes import RequestCode
from trimq.wire.headers.send import SendBackHeader

pytestmark = pytest.mark.trio
FORGED = b"RETRY_TOPIC\x01B\x02DLQ_ORIGIN_TOPIC\x01B\x02__DLQ_REASON\x01B\x02"


@pytest.mark.parametrize("entrance", [single, binary, batch, atomic])
async def test_an_origin_is_dropped_from_a_send(entrance, autojump_clock):
    async with open_local() as (_, user, _):
        await user.send("A", b"creates the topic")
        assert (await user.client.invoke(user.address, entrance(Drawn(b"x", FORGED, 0, 0, 1, 0), "A"))).code == 0
        (stored,) = await drained(user, "A", 0, 2, start=1)
        assert "B" not in stored.properties.values()


async def test_an_origin_stored_by_an_older_version_is_not_trusted(autojump_clock):
    async with open_local() as (replica, user, _):
        await user.heartbeat("c", "g", {"A": "*"})
        replica.admission.ensure_topic(b"A")
        replica.admission.put_batch([PutMessage(b"A", 0, b"x", FORGED, own=True)])
        pulled = await user.pull("A", 0, 0, hold_ms=1000)
        assert [each.topic for each in decode_records(pulled.body, Queue("A", "broker-a", 0), None, None)] == ["A"]
        popper = PopUser(user, "g", "A")
        await popper.pop(invisible_ms=1000)
        await trio.sleep(2)
        for failed in (*messages(pulled), *(each.message for each in await popper.pop())):
            back = SendBackHeader(offset=failed.position, group="g", delay_level=-1)
            assert (await user.request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())).code == 0
        assert [each.properties["RETRY_TOPIC"] for each in await drained(user, "%DLQ%g", 0, 2)] == ["A", "A"]

"""A oneway request gets no response, even if it is refused in the background."""

import pytest
import trio

from tests.broker.support import open_local
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_ONEWAY, Command, decode, encode


@pytest.mark.trio
async def test_a_refused_cancellation_of_a_timer(autojump_clock):
    ext = {"a": "p", "b": "t", "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "1", "h": "0"}
    ext["i"] = "TIMER_DEL_UNIQKEY\x01unknown\x02TIMER_DELAY_SEC\x0160\x02"
    async with open_local() as (_, user, world):
        await user.send("t", b"x")
        stream = await world.at("10.0.9.1").connect("10.0.0.1", 10911)
        for opaque, flag in (1, FLAG_ONEWAY), (2, 0):
            request = Command(code=RequestCode.SEND_MESSAGE_V2, opaque=opaque, flag=flag, ext=ext, body=b"x")
            await stream.send_all(encode(request))
            await trio.sleep(1)
        response = decode(bytes(await stream.receive_some(4096))[4:])
        assert (response.opaque, response.code) == (2, ResponseCode.MESSAGE_ILLEGAL)

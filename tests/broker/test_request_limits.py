"""Every request that a broker or a name server serves has a size limit, checked before its body is decoded."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import ADMIN, with_accounts
from tests.auth.helpers.rights import RIGHTS
from tests.broker.support import open_local, open_user
from tests.namesrv.support import client_of, namesrv_running
from trimq.errors import ProtocolError
from trimq.remoting.request_limits import BODY_LIMITS, DEFAULT_LIMIT, FIELDS_MAX, NAME_MAX
from trimq.wire.body import fastjson
from trimq.wire.body.heartbeat import LockRequest
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode, SerializeType
from trimq.wire.command import Command, decode, encode
from trimq.wire.frame import MAX_FRAME_BYTES, FrameDecoder

BOUNDED_BY_THE_FRAME = {
    Code.SEND_MESSAGE, Code.SEND_MESSAGE_V2, Code.SEND_BATCH_MESSAGE, Code.SEND_ATOMIC, Code.SEND_REPLY_MESSAGE,
    Code.SEND_REPLY_MESSAGE_V2, Code.SEND_ONCE, Code.PUT_SCHEDULE, Code.HAND_OVER_QUEUES, Code.REGISTER_BROKER,
}  # fmt: skip
"""Exempt requests: their handlers check `maxMessageSize`, or they come from brokers. Avoid adding more."""


def over_the_limit(response: Command) -> bool:
    return response.code == ResponseCode.MESSAGE_ILLEGAL and "over the limit" in response.remark


@pytest.fixture
def dialect_reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each body that went to the slow parser."""
    sizes, parse = [], fastjson.parse
    monkeypatch.setattr(fastjson, "parse", lambda data: sizes.append(len(data)) or parse(data))
    return sizes


def test_few_requests_may_fill_a_frame() -> None:
    assert {code for code, limit in BODY_LIMITS.items() if limit.size >= MAX_FRAME_BYTES} == BOUNDED_BY_THE_FRAME


@pytest.mark.trio
async def test_every_route_refuses_a_body_over_its_limit(autojump_clock: MockClock, dialect_reads: list[int]) -> None:
    async with open_local() as (_, user, _):
        for code in RIGHTS.keys() - BOUNDED_BY_THE_FRAME:
            size = BODY_LIMITS.get(code, DEFAULT_LIMIT).size
            assert over_the_limit(await user.request(code, body=b" " * (size + 1))), code
        for code in RIGHTS.keys() & BODY_LIMITS.keys():
            if (values := BODY_LIMITS[code].values) is not None:
                assert over_the_limit(await user.request(code, body=b"[" + b"0," * values + b"0]")), code
        assert dialect_reads == []
        assert (await user.request(Code.HELLO, body=b"{}".ljust(DEFAULT_LIMIT.size))).code == 0


@pytest.mark.trio
async def test_a_name_server_has_the_same_limits() -> None:
    async with namesrv_running() as address, client_of() as client:
        for code in (Code.QUERY_DATA_VERSION, Code.REGISTER_TOPIC_IN_NAMESRV, Code.GET_ROUTEINFO_BY_TOPIC):
            body = b" " * (BODY_LIMITS.get(code, DEFAULT_LIMIT).size + 1)
            assert over_the_limit(await client.invoke(address, Command(code=code, body=body)))
        values = b"[" + b"0," * 2_000_000 + b"0]"
        assert over_the_limit(await client.invoke(address, Command(code=Code.REGISTER_BROKER, body=values)))


@pytest.mark.trio
async def test_a_large_body_never_reaches_the_slow_reader(autojump_clock: MockClock, dialect_reads: list[int]) -> None:
    queues = [{"topic": "T", "queueId": number} for number in range(10_000)]
    whole = json.dumps({"clientId": "c", "consumerGroup": "g", "mqSet": queues}).encode()
    async with open_local() as (_, user, _):
        assert (await user.request(Code.LOCK_BATCH_MQ, body=whole)).code == 0
        for body in (whole[:-1], whole.replace(b'"clientId"', b'"$ref"')):
            assert "must be standard JSON" in (await user.request(Code.LOCK_BATCH_MQ, body=body)).remark
        assert "clientId" in (await user.request(Code.LOCK_BATCH_MQ, body=whole.replace(b'"c"', b"[]"))).remark
        assert dialect_reads == []
        assert (await user.request(Code.LOCK_BATCH_MQ, body=b'{clientId:"c",consumerGroup:"g"}')).code == 0


def test_standard_json_of_the_wrong_shape_is_read_once(dialect_reads: list[int]) -> None:
    with pytest.raises(ProtocolError, match="LockRequest body: Expected `object`"):
        LockRequest.from_json(b"[0]")
    assert dialect_reads == []


@pytest.mark.trio
@pytest.mark.parametrize("form", SerializeType)
async def test_names_and_fields_of_a_header(autojump_clock: MockClock, form: SerializeType) -> None:
    async with open_local() as (_, user, _):

        async def invoke(ext: dict[str, str]) -> Command:
            return await user.client.invoke(user.address, Command(code=Code.HELLO, ext=ext, serialize=form))

        assert (await invoke({"client": "c" * NAME_MAX, "SecurityToken": "t" * 10_000})).code == 0
        assert over_the_limit(await invoke({"client": "c" * (NAME_MAX + 1)}))
        assert (await invoke({f"f{number}": "x" for number in range(FIELDS_MAX)})).code == 0
        assert over_the_limit(await invoke({f"f{number}": "x" for number in range(FIELDS_MAX + 1)}))
        assert over_the_limit(await invoke({f"f{number}": "x" for number in range(100_000)}))


@pytest.mark.trio
async def test_a_second_code_in_the_header_borrows_no_limit(autojump_clock: MockClock) -> None:
    header = b'{"code":34,"opaque":1,"code":310}'
    frame = len(header).to_bytes(4) + header + b'{"clientID":"c"}'.ljust(5 << 20)
    async with open_local() as (replica, _, world):
        stream = await world.at("10.0.9.7").connect("10.0.0.1", replica.port)
        await stream.send_all(len(frame).to_bytes(4) + frame[:1000])
        with trio.fail_after(5):
            assert await stream.receive_some(100) == b""


@pytest.mark.trio
@pytest.mark.parametrize(
    ("code", "refusal"),
    [(Code.HELLO, ResponseCode.MESSAGE_ILLEGAL), (Code.SEND_MESSAGE_V2, ResponseCode.NO_PERMISSION)],
)
async def test_a_large_frame_is_refused_before_its_body_arrives(
    autojump_clock: MockClock, code: int, refusal: int
) -> None:
    async with with_accounts() as (replica, *_, world):
        stream = await world.at("10.0.9.7").connect("10.0.0.1", replica.port)

        async def response() -> tuple[int, int]:
            with trio.fail_after(5):
                [frame] = FrameDecoder().feed(await stream.receive_some(1 << 20))
            return decode(frame).opaque, decode(frame).code

        large = encode(Command(code=code, opaque=1, body=bytes(1 << 20)))
        for piece in (large[:6], large[6:20], large[20:1000]):
            await stream.send_all(piece)
            await trio.sleep(0.1)
        assert await response() == (1, refusal)
        await stream.send_all(large[1000:] + encode(Command(code=Code.HELLO, opaque=2)))
        assert await response() == (2, ResponseCode.SUCCESS)


@pytest.mark.trio
async def test_a_large_signed_send_may_be_the_first_request(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, *_, world), open_user(world, replica.address, account=ADMIN) as user:
        assert (await user.send("T", bytes(4 << 20))).code == 0

"""Tables keyed by queues: RocketMQ's Java libraries from 5.4 on read them only with bare objects as keys."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

from tests.broker.machines import open_cluster
from tests.broker.support import open_user
from trimq.wire.body import fastjson
from trimq.wire.codes import LanguageCode, RequestCode
from trimq.wire.command import Command, decode, encode
from trimq.wire.frame import FrameDecoder

QUEUE = {"brokerName": "b", "queueId": 0, "topic": 'T"\\'}
V5_3_3, V5_5_0 = 479, 513


def test_only_keys_that_hold_a_queue_become_bare() -> None:
    text = json.dumps(QUEUE, separators=(",", ":"))
    others = {"value": text, "{not json": 1, '{"topic":"T"}': 2, "quoted": f'"{text}":'}
    body = json.dumps({"table": {text: 7}, **others}, separators=(",", ":")).encode()
    bare = fastjson.bare_keys(body)
    assert bare == body.replace(json.dumps(text).encode() + b":7", text.encode() + b":7")
    assert fastjson.parse(bare) == fastjson.parse(body)
    assert fastjson.bare_keys(bare) == bare


@pytest.mark.trio
@pytest.mark.parametrize("at_leader", [True, False], ids=["leader", "follower"])
async def test_the_form_of_the_keys_follows_the_tools_version(autojump_clock: MockClock, at_leader: bool) -> None:
    requests = {
        RequestCode.GET_TOPIC_STATS_INFO: {"topic": "T"},
        RequestCode.GET_CONSUME_STATS: {"consumerGroup": "g", "topic": "T"},
        RequestCode.GET_BROKER_CONSUME_STATS: {"isOrder": "false"},
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET: {"topic": "T", "group": "g", "timestamp": "0", "isForce": "true"},
    }
    async with open_cluster(admin_allow=("10.0.9.1/32",)) as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            await user.send("T", b"x")
            await user.heartbeat("c", "g", {"T": "*"})
            await user.pull("T", 0, 0, commit=1)
            await trio.sleep(1)
        node = leader if at_leader else cluster.followers()[0]
        stream = await cluster.world.at("10.0.9.1").connect(node.ip, node.replica().config.listen_port)
        decoder = FrameDecoder()

        async def body_of(code: int, version: int) -> bytes:
            request = Command(code=code, ext=requests[code], language=LanguageCode.JAVA, version=version)
            await stream.send_all(encode(request))
            while not (frames := decoder.feed(await stream.receive_some(1 << 16))):
                pass
            response = decode(frames[0])
            assert response.code == 0, response
            return bytes(response.body)

        for code in requests:
            old, new = await body_of(code, V5_3_3), await body_of(code, V5_5_0)
            assert b'"offsetTable":{"{' in old
            assert b'"offsetTable":{{"brokerName"' in new
        await stream.aclose()

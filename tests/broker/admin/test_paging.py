"""Long lists come in pages, which add up to the response that a client without paging gets."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import pytest
from trio.testing import MockClock

from tests.broker.support import open_local
from tests.cli.site import open_site
from trimq.admin.accounts import rights_of
from trimq.errors import ProtocolError
from trimq.wire.body.heartbeat import HeartbeatData, ProducerData
from trimq.wire.body.stats import read_consume_stats_list
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.paging import PAGED, all_pages

pytestmark = pytest.mark.trio

FIELDS = {"consumerGroup": "g", "group": "g", "topic": "T", "name": "cut"}
ACCOUNT_LISTS = {RequestCode.AUTH_LIST_USER, RequestCode.AUTH_LIST_ACL}
AT_NAME_SERVERS = {
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    RequestCode.GET_TOPICS_BY_CLUSTER,
    RequestCode.GET_UNIT_TOPIC_LIST,
    RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST,
    RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
}


def content(code: int, response: Command) -> Any:
    assert response.code == 0, response
    body = json.loads(response.body)
    if isinstance(body, dict):
        body.pop("dataVersion", None)
    if code == RequestCode.GET_BROKER_CONSUME_STATS:
        body["consumeStatsList"] = read_consume_stats_list(response.body)
    return body


@pytest.mark.parametrize("page_bytes", [1, 700])
async def test_pages_add_up(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, page_bytes: int) -> None:
    monkeypatch.setattr("trimq.wire.paging.PAGE_BYTES", page_bytes)
    async with open_local() as (_, user, _world):
        for topic in ("T-2", "T", "A"):
            for _ in range(2):
                await user.send(topic, b"x")
            for group in ("g-2", "g", "a"):
                ext = {"consumerGroup": group, "topic": topic, "queueId": "0", "commitOffset": "1"}
                assert (await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
                mode = json.dumps({"consumerGroup": group, "topic": topic, "mode": "POP"}).encode()
                assert (await user.request(RequestCode.SET_MESSAGE_REQUEST_MODE, body=mode)).code == 0
        for group in ("old-2", "old", "b"):
            config = json.dumps({"groupName": group}).encode()
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=config)).code == 0
            assert (await user.request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": group})).code == 0
        assert (await user.request(RequestCode.CREATE_CUT, {"name": "cut"})).code == 0
        sent: list[Command] = []

        async def send(command: Command) -> Command:
            sent.append(command)
            return await user.client.invoke(user.address, command)

        beat = HeartbeatData(clientID="c", producerDataSet=[ProducerData(groupName=it) for it in ("p", "q", "r")])
        assert (await user.request(RequestCode.HEART_BEAT, body=beat.to_json())).code == 0
        for code in PAGED.keys() - AT_NAME_SERVERS - ACCOUNT_LISTS:
            ext = {"consumerGroup": "g"} if code == RequestCode.GET_CONSUME_STATS else FIELDS
            whole = await user.request(code, dict(ext))
            sent.clear()
            assert content(code, await all_pages(send, Command(code=code, ext=dict(ext)))) == content(code, whole)
            assert "next" not in whole.ext
            assert len(sent) >= 3 or page_bytes > 1, code


async def test_accounts_and_a_clusters_topics(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await mq.admin.create_account("root", admin=True)
        for name in ("one", "two"):
            await mq.admin.create_account(name, rights=rights_of(send=[name]))
        cluster = {"cluster": (await mq.admin.cluster()).groups[0].cluster}
        list_topics = partial(mq.admin.session.request_namesrv, RequestCode.GET_TOPICS_BY_CLUSTER)
        whole = await mq.admin.accounts(), (await list_topics(cluster)).body
        monkeypatch.setattr("trimq.wire.paging.PAGE_BYTES", 1)
        assert (await mq.admin.accounts(), (await list_topics(cluster)).body) == whole
        assert "next" in (await list_topics({**cluster, "after": ""})).ext
        for code in ACCOUNT_LISTS:
            assert len(json.loads((await mq.admin.session.request("broker-a", code, {"after": ""})).body)) == 1


async def test_a_server_without_paging_gets_one_request() -> None:
    responses = [Command(code=0, body=b'{"offsetTable":{{"queueId":0}:{}}}')]

    async def send(command: Command) -> Command:
        return responses.pop()

    expected = responses[0]
    assert await all_pages(send, Command(code=RequestCode.GET_CONSUME_STATS)) is expected


async def test_a_failed_page_fails_the_list() -> None:
    first = Command(code=0, ext={"next": "a"}, body=b'{"topicList":["a"]}')
    responses = [first, Command(code=ResponseCode.SYSTEM_BUSY), first, first]

    async def send(command: Command) -> Command:
        return responses.pop(0)

    request = Command(code=RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
    assert (await all_pages(send, request)).code == ResponseCode.SYSTEM_BUSY
    with pytest.raises(ProtocolError, match="does not advance"):
        await all_pages(send, request)

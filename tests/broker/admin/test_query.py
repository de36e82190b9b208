"""Finding messages by tag, paging through results, and the filter of a notification."""

from __future__ import annotations

import pytest
import trio

from broker.store import tag_search
from tests.broker.support import open_local
from trimq.message.record import iter_records, unpack_record
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pop import NotificationHeader
from trimq.wire.headers.pull import QueryMessageHeader

pytestmark = pytest.mark.trio


async def send(user, number, tag, key="all"):
    props = {"TAGS": tag, "KEYS": key, "UNIQ_KEY": f"{number:032X}", "n": str(number)}
    assert (await user.send("T", b"%d" % number, queue=number % 4, props=props)).code == 0


async def query(user, index_type, key, *, count=64, begin=0, end=1 << 60, last_key=""):
    header = QueryMessageHeader(
        topic="T", key=key, max_num=count, begin_timestamp=begin, end_timestamp=end, index_type=index_type,
        last_key=last_key,
    )  # fmt: skip
    return await user.request(RequestCode.QUERY_MESSAGE, header.to_ext())


def records(response):
    assert response.code in (0, ResponseCode.QUERY_NOT_FOUND), response.remark
    return [unpack_record(response.body[head.at : head.at + head.size]) for head in iter_records(response.body)]


def numbers(response):
    return [int(bytes(each.body)) for each in records(response)]


def index_key(record, index_type, key):
    hour = record.store_ms - record.store_ms % 3_600_000
    return f"{hour}@T@{index_type}@{key}@{int(bytes(record.body)):032X}@{record.position}"


async def test_a_tag_is_found_in_all_queues_and_within_its_times(autojump_clock):
    async with open_local() as (_, user, _):
        for number in range(12):
            await send(user, number, ("Aa", "BB", "other")[number % 3])  # the first two have the same hash
            await trio.sleep(1)
        found = await query(user, "T", "Aa")
        assert numbers(found) == [9, 6, 3, 0]
        _, end, begin, _ = (each.store_ms for each in records(found))
        assert numbers(await query(user, "T", "Aa", begin=begin, end=end)) == [6, 3]
        assert numbers(await query(user, "T", "Aa", count=1)) == [9]
        for index_type, key in (("T", "all"), ("K", "Aa"), ("U", "all")):
            assert numbers(await query(user, index_type, key)) == []
        assert numbers(await query(user, "U", f"{5:032X}")) == [5]


@pytest.mark.parametrize(("index_type", "key"), [("K", "a@b"), ("T", "red")])
async def test_pages_have_every_message_once(autojump_clock, monkeypatch, index_type, key):
    monkeypatch.setattr(tag_search, "_STEP", 16)
    async with open_local() as (replica, user, _):
        for number in range(600):  # all in one millisecond
            await send(user, number, "red", "a@b")
            if number == 300:
                await replica.store.snapshot()
        seen, last_key = [], ""
        while page := records(await query(user, index_type, key, last_key=last_key)):
            seen += [int(bytes(each.body)) for each in page]
            last_key = index_key(page[-1], index_type, key)
        assert seen == list(reversed(range(600)))


async def test_the_key_of_an_unknown_message_continues_at_its_hour(autojump_clock):
    async with open_local() as (_, user, _):
        await send(user, 0, "red")
        await trio.sleep(1)
        [first] = records(await query(user, "T", "red"))
        foreign = index_key(first, "T", "red").replace(f"{0:032X}", "F" * 32)
        assert numbers(await query(user, "T", "red", last_key=foreign)) == [0]
        earlier = f"{first.store_ms - 2 * 3_600_000}@T@T@red@F@1"
        assert numbers(await query(user, "T", "red", last_key=earlier)) == []


async def test_bad_queries_are_refused(autojump_clock, monkeypatch):
    monkeypatch.setattr(tag_search, "SCAN_MAX", 3)
    async with open_local() as (_, user, _):
        for number in range(8):
            await send(user, number, "red")
        for response, text in (
            (await query(user, "X", "red"), "indexType"),
            (await query(user, "K", "all", last_key="17"), "lastKey"),
            (await query(user, "T", "rare"), "shorter time range"),
        ):
            assert (response.code, text in response.remark) == (ResponseCode.INVALID_PARAMETER, True)


@pytest.mark.parametrize(("kind", "expression"), [("TAG", "red"), ("SQL92", "n = 2")])
async def test_a_notification_waits_for_a_message_that_its_filter_selects(autojump_clock, kind, expression):
    async with open_local() as (_, user, _):

        async def notified(expression):
            header = NotificationHeader(
                consumer_group="g", topic="T", queue_id=-1, poll_time=2_000, exp_type=kind, exp=expression
            )
            return await user.request(RequestCode.NOTIFICATION, header.to_ext())

        async def send_later(number, tag):
            await trio.sleep(1)
            await send(user, number, tag)

        await send(user, 0, "blue")
        for number, tag, expected in ((1, "blue", "false"), (2, "red", "true")):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_later, number, tag)
                assert (await notified(expression)).ext["hasMsg"] == expected
        if kind == "SQL92":
            assert (await notified("n = =")).code == ResponseCode.SUBSCRIPTION_PARSE_FAILED

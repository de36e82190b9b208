"""Raw atomic sends (code 9021) are stored as one entry and deduplicated on retry, even by the next leader."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from tests.broker.helpers.atomic import messages, send
from tests.broker.machines import open_cluster
from tests.broker.support import drained, open_local, open_user
from trimq.wire.body.atomic import AtomicMessage, decode_places, encode_atomic
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.send import AtomicHeader

pytestmark = pytest.mark.trio


async def test_several_topics_go_into_one_entry(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        before = replica.store.log.last.index
        given = messages(("A", 0), ("A", 0), ("B", 1), ("A", 0), ("A", 1))
        response = await send(user, given, 0)
        assert response.code == 0, response
        assert replica.store.log.last.index == before + 1
        places = decode_places(response.body)
        assert [place[:2] for place in places] == [(0, 0), (0, 1), (1, 0), (0, 2), (1, 0)]
        assert [message.body for message in await drained(user, "A", 0, 3)] == [b"0", b"1", b"3"]
        (other,) = await drained(user, "B", 1, 1)
        assert (other.body, other.offset_message_id) == (b"2", places[2][2])

        again = await send(user, given, 0)
        assert (again.code, again.ext["dup"], again.body) == (0, "1", response.body)
        assert (await send(user, given[:1], 9, floor=0)).code == ResponseCode.OUT_OF_SEQUENCE
        following = await send(user, messages(("B", 1)), 5)
        assert [place[:2] for place in decode_places(following.body)] == [(1, 1)]
        assert (await send(user, given, 0)).code == ResponseCode.STALE_SEQUENCE


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (b"", "not a CBOR array"),
        (b"\x80", "1 to 1024 messages"),
        (encode_atomic([AtomicMessage("A", 70_000, 0, 0, b"", b"")]), "is not a valid [topic"),
        (encode_atomic([AtomicMessage("A", 0, 0, 0, b"DELAY\x013\x02", b"")]), "cannot contain delayed"),
        (encode_atomic([AtomicMessage("A", 0, 0, 0, b"TRAN_MSG\x01TRUE\x02", b"")]), "cannot contain delayed"),
    ],
)
async def test_an_invalid_atomic_send_is_refused_with_the_reason(
    autojump_clock: MockClock, body: bytes, words: str
) -> None:
    async with open_local() as (replica, user, _world):
        last = replica.store.log.last.index
        response = await user.request(RequestCode.SEND_ATOMIC, AtomicHeader(born_timestamp=1).to_ext(), body)
        assert response.code == ResponseCode.MESSAGE_ILLEGAL
        assert words in (response.remark or "")
        assert replica.store.log.last.index == last
        assert replica.parts.counters.put_refused == 1


async def test_a_delay_of_zero_means_no_delay(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        assert (await send(user, [AtomicMessage("A", 0, 0, 0, b"DELAY\x010\x02", b"now")], 0)).code == 0
        assert [each.body for each in await drained(user, "A", 0, 1)] == [b"now"]


async def test_the_next_leader_deduplicates_an_atomic_send(autojump_clock: MockClock) -> None:
    async with open_cluster() as cluster:
        old = await cluster.ready()
        given = messages(("A", 0), ("B", 0), ("B", 0))
        async with open_user(cluster.world, old.replica().address) as user:
            first = await send(user, given, 0)
        await old.kill()
        new = await cluster.ready()
        async with open_user(cluster.world, new.replica().address) as user:
            again = await send(user, given, 0)
            assert (again.code, again.ext["dup"]) == (0, "1")
            assert [each[:2] for each in decode_places(again.body)] == [each[:2] for each in decode_places(first.body)]

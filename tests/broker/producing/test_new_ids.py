"""If a client declares that every send has a new id, a known id is always treated as a retry."""

from __future__ import annotations

import pytest

from tests.broker.helpers.deleted_topics import bodies, recreate
from tests.broker.support import open_local

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("new_id", [True, False])
async def test_the_header_decides_and_not_a_property_that_grpc_clients_set(new_id: bool, autojump_clock) -> None:
    props = {"UNIQ_KEY": "ID", "__BORNHOST": "laptop"}  # as when a gRPC producer's message is re-sent
    async with open_local() as (_, user, _world):
        sent = [await user.send("T", b"x", props=props, producer_group="T", new_id=new_id) for _ in range(2)]
    assert [each.ext["queueOffset"] for each in sent] == ["0", "0" if new_id else "1"]


async def test_a_copy_in_a_deleted_topic_does_not_count(autojump_clock) -> None:
    async with open_local() as (_, user, _world):
        await user.send("T", b"x", props={"UNIQ_KEY": "ID"}, new_id=True)
        await recreate(user)
        assert "dup" not in (await user.send("T", b"x", props={"UNIQ_KEY": "ID"}, new_id=True)).ext
        assert await bodies(user) == [b"x"]

"""HOLD_QUEUES, in the cases that trimq's client causes only by bad luck, or never."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from broker.metadata.holds import HOLDS
from tests.broker.helpers.resets import commit, committed
from tests.broker.support import User, open_local, open_user
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.holds import PAIRS_MAX, HoldChange, HoldRequest, HoldResponse, HoldResult, QueueProgress
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.offset import ResetOffsetHeader

QUEUE = MQ(topic="T", queueId=0)
GAP = QueueProgress(finished=((3, 10),))
pytestmark = pytest.mark.trio


class Member:
    def __init__(self, user: User, name: str) -> None:
        self.user, self.name, self._serials = user, name, count(1)

    def change(self, action: str, **fields: object) -> HoldChange:
        return HoldChange(mq=QUEUE, action=action, serial=next(self._serials), **fields)

    async def request(self, *changes: HoldChange) -> Command:
        body = HoldRequest(consumerGroup="g", clientId=self.name, token=self.name, changes=list(changes))
        return await self.user.request(RequestCode.HOLD_QUEUES, body=body.to_json())

    async def send(self, change: HoldChange) -> HoldResult:
        (result,) = HoldResponse.from_json((await self.request(change)).body).results
        return result

    async def do(self, action: str, **fields: object) -> HoldResult:
        return await self.send(self.change(action, **fields))


@asynccontextmanager
async def two_members() -> AsyncIterator[tuple]:
    async with open_local() as (replica, user, world), open_user(world, replica.address) as other:
        for number in range(10):
            await user.send("T", b"%d" % number)
        await user.heartbeat("a", "g", {"T": "*"})
        await other.heartbeat("b", "g", {"T": "*"})
        await trio.sleep(1)
        yield replica, Member(user, "a"), Member(other, "b")


async def test_every_change_is_safe_to_repeat_and_to_delay(autojump_clock) -> None:
    async with two_members() as (_, a, b):
        take, keep = a.change("take"), a.change("keep", resets=0, offset=1)
        release = a.change("release", resets=0, offset=2, progress=GAP)
        for change in (take, keep, release):
            assert await a.send(change) == await a.send(change)
        assert [(await a.send(late)).status for late in (take, keep)] == ["retry", "retry"]
        taken = await b.do("take")
        assert (taken.status, taken.offset, taken.progress) == ("held", 2, GAP)
        assert [(await a.send(late)).status for late in (take, keep, release)] == ["refused"] * 3
        assert await b.do("take") == taken


@pytest.mark.parametrize("overtaken_by", ["release", "refused release", "refused repeat"])
@pytest.mark.parametrize(("action", "offset"), [("take", None), ("keep", 0)])
async def test_a_delayed_change_does_not_get_a_free_queue_for_a_member_that_has_given_up(
    autojump_clock, overtaken_by: str, action: str, offset: int | None
) -> None:
    async with two_members() as (_, a, b):
        delayed = a.change(action, offset=offset)
        if overtaken_by == "release":
            assert (await a.do("release")).status == "released"
        await b.do("take")
        if overtaken_by != "release":
            overtaking = delayed if overtaken_by == "refused repeat" else a.change("release")
            assert (await a.send(overtaking)).status == "refused"
        await b.do("release", resets=0, offset=2)
        assert (await a.send(delayed)).status == "refused"
        assert (await b.do("take")).status == "held"
        await b.do("release", resets=0, offset=2)
        assert (await a.do("take")).status == "held"


async def test_a_member_that_never_mentions_its_hold_loses_it(autojump_clock) -> None:
    async with two_members() as (_, a, b):
        await a.do("take")
        for _ in range(4):
            assert (await b.do("take")).holder == "a"
            await trio.sleep(20)
            await a.user.heartbeat("a", "g", {"T": "*"})
            assert (await a.do("keep", resets=0, offset=0)).status == "held"
        statuses = []
        for _ in range(4):
            statuses.append((await b.do("take")).status)
            await trio.sleep(21)
        assert statuses == ["refused", "refused", "refused", "held"]


@pytest.mark.parametrize("action", ["keep", "release"])
async def test_progress_from_before_a_reset_is_not_stored_even_after_its_fence(autojump_clock, action: str) -> None:
    async with two_members() as (_, a, _):
        await a.do("take")
        await a.do("keep", resets=0, offset=2, progress=GAP)
        header = ResetOffsetHeader(topic="T", group="g", queue_id=0, offset=2)
        await a.user.request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, header.to_ext())
        await a.user.pull("T", 0, 2)
        await a.do(action, resets=0, offset=10)
        taken = await a.do("take")
        assert (taken.offset, taken.progress, taken.resets) == (2, QueueProgress(), 1)


async def test_finished_offsets_do_not_apply_after_another_client_has_moved_the_offset_back(autojump_clock) -> None:
    async with two_members() as (_, a, b):
        await a.do("release", offset=2, progress=GAP)
        await b.user.pull("T", 0, 1)
        await commit(b.user, 1)
        taken = await a.do("take")
        assert (taken.offset, taken.progress) == (1, QueueProgress())


async def test_a_holder_does_not_undo_the_commit_of_a_successor_without_holds(autojump_clock) -> None:
    async with two_members() as (_, a, b):
        await a.do("take")
        await b.user.pull("T", 0, 0)
        await commit(b.user, 10)
        await a.do("release", resets=0, offset=2, progress=GAP)
        assert await committed(b.user) == 10


async def test_a_pending_commit_does_not_overwrite_a_release(autojump_clock) -> None:
    async with two_members() as (replica, a, _):
        await a.do("take")
        await a.user.pull("T", 0, 1, commit=1)
        await a.do("release", resets=0, offset=2, progress=GAP)
        await trio.sleep(10)
        assert await committed(a.user) == 2
        (hold,) = replica.state.tables.rows.all(HOLDS).values()
        assert hold.progress_at(2) == GAP


@pytest.mark.parametrize("claim", [{"offset": 11}, {"offset": 2, "progress": QueueProgress(finished=((9, 11),))}])
async def test_nothing_beyond_the_end_is_stored(autojump_clock, claim: dict) -> None:
    async with two_members() as (_, a, _):
        await a.do("take")
        await a.do("keep", resets=0, offset=1)
        result = await a.do("keep", resets=0, **claim)
        assert (result.status, result.offset, result.progress) == ("moved", 1, QueueProgress())


async def test_invalid_requests_are_refused(autojump_clock) -> None:
    async with two_members() as (replica, a, _):
        too_many = tuple((2 * number, 2 * number + 1) for number in range(PAIRS_MAX + 1))
        for finished in (((5, 3),), ((1, 4), (3, 6)), too_many):
            response = await a.request(a.change("keep", offset=0, progress=QueueProgress(finished=finished)))
            assert response.code == ResponseCode.INVALID_PARAMETER
        assert (await a.request(a.change("take"), a.change("take"))).code == ResponseCode.INVALID_PARAMETER
        assert (await a.request(a.change("keep", offset=-1))).code != ResponseCode.SUCCESS
        assert (await a.do("take", uid="7")).status == "missing"
        assert replica.state.tables.rows.all(HOLDS) == {}

"""Settings that operators change at run time take effect, including on automatic creation."""

from __future__ import annotations

import json
from typing import Any

import pytest
from trio.testing import MockClock

from tests.broker.support import User, World, messages, open_local, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

pytestmark = pytest.mark.trio
HERE: dict[str, Any] = {"admin_allow": ("10.0.9.0/24",)}
"""Configuration overrides that give the test's clients admin access."""


async def change(user: User, text: str) -> Command:
    return await user.request(Code.UPDATE_BROKER_CONFIG, {}, text.encode())


async def shown(user: User, key: str) -> str:
    body = (await user.request(Code.GET_BROKER_CONFIG)).body.decode()
    return dict(line.split("=", 1) for line in body.splitlines())[key]


async def topic(user: User, name: str) -> Any:
    """Return the topic's configuration as parsed JSON."""
    response = await user.request(Code.GET_TOPIC_CONFIG, {"topic": name})
    return json.loads(bytes(response.body)) if response.code == ResponseCode.SUCCESS else None


async def test_an_empty_value_reverts_to_the_configuration_file(autojump_clock: MockClock) -> None:
    async with open_local(**HERE, reserved_hours=24) as (replica, user, _world):
        assert (await change(user, "fileReservedTime=48\ndefaultTopicQueueNums=3\n")).code == ResponseCode.SUCCESS
        assert await shown(user, "fileReservedTime") == "48"
        assert (await change(user, "fileReservedTime=\ndefaultTopicQueueNums=\n")).code == ResponseCode.SUCCESS
        assert await shown(user, "fileReservedTime") == "24"
        assert replica.store.config.retention.reserved_ms == 24 * 3_600_000
        assert (await topic(user, "TBW102"))["writeQueueNums"] == 8
        refused = await change(user, "listenPort=\n")
        assert (refused.code, "listenPort" in refused.remark) == (ResponseCode.NO_PERMISSION, True)


async def test_raising_the_disk_usage_limit_also_raises_the_forced_cleanup_ratio(
    autojump_clock: MockClock,
) -> None:
    async with open_local(**HERE) as (replica, user, _world):
        assert (await change(user, "diskMaxUsedSpaceRatio=92\n")).code == ResponseCode.SUCCESS
        assert await shown(user, "diskSpaceCleanForciblyRatio") == "92"
        assert replica.store.config.retention.disk_share_force == 0.92


async def test_the_template_may_have_as_many_queues_as_any_topic(autojump_clock: MockClock) -> None:
    async with open_local(**HERE) as (_, user, _world):
        header = CreateTopicHeader(topic="TBW102", read_queue_nums=65_536, write_queue_nums=65_536, perm=6)
        assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == ResponseCode.SUCCESS
        assert await shown(user, "defaultTopicQueueNums") == "65536"


async def test_a_line_that_is_no_setting_changes_nothing(autojump_clock: MockClock) -> None:
    async with open_local(**HERE) as (_, user, _world):
        refused = await change(user, "fileReservedTime=48\nautoCreateTopicEnable\n")
        assert refused.code == ResponseCode.INVALID_PARAMETER
        assert "line 2" in refused.remark
        assert await shown(user, "fileReservedTime") == "72"


async def test_the_default_queue_count_changes_immediately_and_permanently(autojump_clock: MockClock) -> None:
    world = World()
    async with open_local(world, **HERE) as (_, user, _w):
        assert (await change(user, "defaultTopicQueueNums=3\n")).code == ResponseCode.SUCCESS
        await user.send("Few", b"x", default_topic_queue_nums=16)
        assert (await topic(user, "Few"))["writeQueueNums"] == 3
    async with open_local(world, **HERE) as (_, user, _w):
        await user.send("Later", b"x", default_topic_queue_nums=16)
        assert (await topic(user, "Later"))["writeQueueNums"] == 3


async def test_the_template_can_be_changed_without_ending_automatic_creation(autojump_clock: MockClock) -> None:
    world = World()
    async with open_local(world) as (_, user, _w):
        header = CreateTopicHeader(topic="TBW102", read_queue_nums=2, write_queue_nums=2, perm=6)
        assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == ResponseCode.SUCCESS
        assert (await user.send("New", b"x", default_topic_queue_nums=16)).code == ResponseCode.SUCCESS
        assert (await topic(user, "New"))["writeQueueNums"] == 2
    async with open_local(world) as (_, user, _w):
        assert (await topic(user, "TBW102"))["writeQueueNums"] == 2, "a new leader leaves it"


async def test_automatic_creation_can_be_switched_on_while_the_group_runs(autojump_clock: MockClock) -> None:
    async with open_local(**HERE, auto_create_topic=False) as (replica, user, world):
        assert (await user.send("New", b"x")).code == ResponseCode.TOPIC_NOT_EXIST
        assert await topic(user, "TBW102") is None
        assert (await change(user, "autoCreateTopicEnable=true\n")).code == ResponseCode.SUCCESS
        assert await topic(user, "TBW102") is not None, "clients look for its route before they send"
        async with open_user(world, replica.address) as other:
            assert (await other.send("New", b"x")).code == ResponseCode.SUCCESS


async def test_tools_can_read_when_consumer_group_auto_creation_is_off(autojump_clock: MockClock) -> None:
    async with open_local(auto_create_group=False) as (_, user, _world):
        await user.send("T", b"x")
        for group in ("TOOLS_CONSUMER", "SELF_TEST_C_GROUP", "TRIMQ_PULL"):
            response = await user.pull("T", 0, 0, group=group)
            assert (response.code, len(messages(response))) == (ResponseCode.SUCCESS, 1), (group, response.remark)
        assert (await user.pull("T", 0, 0, group="own")).code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST

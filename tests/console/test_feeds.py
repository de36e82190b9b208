"""A feed is read once for all watchers, and a slow watcher gets only the newest reading."""

from __future__ import annotations

import msgspec
import pytest
import trio
import trio.lowlevel
import trio.testing

from trimq.console.feeds import Feed, Feeds, Notifier
from trimq.errors import NoRoute

pytestmark = pytest.mark.trio


async def test_watchers_of_one_feed_share_its_readings(nursery, autojump_clock):
    reads = []

    async def read(arguments):
        reads.append(arguments)
        return len(reads)

    feeds = Feeds({"a": Feed(read, 2.0)}, nursery)
    first, second, other = [], [], []
    leave = [feeds.watch("a", {"q": "x"}, first.append), feeds.watch("a", {"q": "x"}, second.append)]
    await trio.sleep(5)
    assert first == second == [b'{"data":1}', b'{"data":2}', b'{"data":3}']
    late = []
    leave.append(feeds.watch("a", {"q": "x"}, late.append))
    assert late == first[-1:], "who comes later has the newest reading at once"
    leave.append(feeds.watch("a", {}, other.append))
    await trio.sleep(0.5)
    assert other == [b'{"data":4}'], "other arguments are another feed"
    for each in leave:
        each()
    await trio.sleep(60)
    assert len(reads) == 4, "what nobody watches is not read"
    assert not feeds.watched


async def test_a_notification_triggers_an_early_reading(nursery, autojump_clock):
    began = trio.current_time()

    async def read(arguments):
        return trio.current_time() - began

    got, news = [], Notifier()
    Feeds({"a": Feed(read, 100.0, news)}, nursery).watch("a", {}, got.append)
    await trio.sleep(10)
    news.notify()
    await trio.sleep(0.001)
    news.notify()  # while the feed is busy with the first
    await trio.sleep(5)
    assert [round(msgspec.json.decode(each)["data"]) for each in got] == [0, 10, 10]


@pytest.mark.parametrize(
    ("error", "declared"),
    [
        (NoRoute("no broker", advice="start one"), "no broker"),
        (ExceptionGroup("two", [NoRoute("no\nbroker"), OSError("x")]), "no broker"),
        (KeyError("oops"), "internal console error: KeyError"),
    ],
)
async def test_an_error_is_delivered_as_a_reading(nursery, autojump_clock, error, declared):
    async def read(arguments):
        raise error

    got = []
    Feeds({"a": Feed(read, 1.0)}, nursery).watch("a", {}, got.append)
    await trio.sleep(0.1)
    assert declared in msgspec.json.decode(got[0])["error"]


async def test_a_reading_that_hangs_times_out(nursery, autojump_clock):
    async def read(arguments):
        await trio.sleep_forever()

    got = []
    Feeds({"a": Feed(read, 1.0)}, nursery).watch("a", {}, got.append)
    await trio.sleep(20)
    assert "no response within" in msgspec.json.decode(got[0])["error"]

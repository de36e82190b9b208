"""Every page and action in headless Chromium, against `trimq standalone`, three nodes, and Apache's brokers."""

# ruff: noqa: TID251  (a blocking program around a browser)

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path
from tempfile import gettempdir

import pytest
import trio
from anyio.from_thread import start_blocking_portal

import trimq
from broker.metadata.settings import ALLOWED
from tests.console.visitor import ENTER, ESCAPE, Visitor, in_terminal, visit
from tests.interop import java_home
from tests.interop.apache import apache
from tests.support.processes import local_cluster
from trimq import blocking
from trimq.testing import status

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1200)]

PAGES = (
    "cluster",
    "jobs",
    "nodes",
    "topics",
    "groups",
    "messages",
    "waiting",
    "dead",
    "health",
    "accounts",
    "settings",
)


@contextmanager
def shop(namesrv: str) -> Iterator[None]:
    """Run a sample application: `billing` reads orders and rejects three, `archive` has left, a transaction is open."""

    async def run(*, task_status) -> None:
        async with trimq.connect(namesrv, trace=True) as mq, trio.open_nursery() as nursery:

            async def bill() -> None:
                async with mq.subscribe("orders", group="billing", start=trimq.Start.FIRST) as orders:
                    async for order in orders:
                        async with order:
                            if order.tag == "torn":
                                raise trimq.DeadLetter("no such customer")

            async def order(number: int) -> None:
                body = json.dumps({"order": number, "item": "green tea", "cents": 450 + number % 7 * 50})
                await mq.send("orders", body, keys=[f"order-{number}"], tag="torn" if number < 3 else "paid")

            async def undecided(_) -> None:
                return None

            for topic in ("orders", "payments", "reminders"):
                await mq.admin.create_topic(topic, queues=2)
            for number in range(20):
                await order(number)
            async with (
                mq.subscribe("orders", group="archive", start=trimq.Start.FIRST) as orders,
                await anext(aiter(orders)),
            ):
                pass
            nursery.start_soon(bill)
            await mq.send("reminders", "pay", keys=["order-7"], delay=timedelta(hours=2))
            async with (
                mq.producer("checkout", check=undecided) as producer,
                producer.transaction(trimq.Message(topic="payments", body=b"450")),
            ):
                task_status.started()
                for number in count(20):
                    await order(number)
                    await trio.sleep(0.05 + number % 150 / 1000)

    with start_blocking_portal("trio") as portal:
        running, _ = portal.start_task(run)
        try:
            yield
        finally:
            running.cancel()


@pytest.fixture
def cluster(tmp_path):
    with local_cluster(tmp_path / "cluster", groups=2, traceTopicEnable="true") as running:
        yield running


@pytest.fixture
def at_shop(cluster, tmp_path) -> Iterator[Visitor]:
    with shop(cluster.namesrv_address), visit(tmp_path, "console", "-n", cluster.namesrv_address) as visitor:
        yield visitor


def saved(path: Path) -> str:
    while not path.exists():
        time.sleep(0.1)
    return path.read_text(encoding="utf-8")


def test_a_new_user_sends_a_message_finds_it_and_sees_who_consumed_it(tmp_path):
    with visit(tmp_path, "standalone", "--dir", str(tmp_path / "data")) as user:
        for page in reversed(PAGES):
            user.go(page)
            user.inspect(f"new-{page}")
        user.press("Send a message")
        body = '{"id":9007199254740993,"say":"<i>a,  b</i>"}'
        user.fill(body=body)
        user.inspect("new-send")
        user.browser.type("dialog [name=topic]", f"orders{ENTER}")
        line = user.text(".steps code")
        user.inspect("new-sent")
        assert body in in_terminal(f"{line} --count 1")
        user.text(".steps .done + .done")
        user.press("Messages")
        user.press(user.text("td.when a"))
        assert user.text("pre.text") == '{\n  "id": 9007199254740993,\n  "say": "<i>a,  b</i>"\n}', "text stays text"
        user.sees("demo\tconsumed")
        user.browser.type("main", "/")
        user.browser.type(":focus", f"dem{ENTER}")
        assert user.text(".names") == "demo"
        for query, is_found in [("q=say&from=1000", True), ("q=other", False), ("from=4000000000000", False)]:
            user.go(f"messages?topic=orders&{query}")
            assert ("9007199254740993" in in_terminal(user.text(".terminal code"))) == is_found


def test_each_page_in_both_languages(at_shop):
    user = at_shop
    user.go("messages?topic=orders&key=order-7")
    pages = {
        "message": user.run("return (await until(() => document.querySelector('td.when a'))).hash.slice(2)"),
        "topic": "topics/orders",
        "group": "groups/billing",
        "browse": "messages?topic=orders",
        "letters": "dead/billing",
        "node": "nodes/n0",
        "schedules": "waiting/schedules",
        "figures": "settings/figures",
        "search": "search?q=i",
    } | {page: page for page in PAGES}
    for language in ("en", "zh"):
        user.speak(language)
        for name, page in pages.items():
            user.go(page)
            user.inspect(name)
            if language == "en":
                in_terminal(user.text(".terminal code"))
    user.go("health")
    user.sees("archive 没有消费者")


def test_tables_sort_and_page_and_charts_follow_the_traffic(at_shop):
    user = at_shop
    column = "return [...document.querySelectorAll(args[0])].map((each) => each.textContent.trim())"
    user.go("topics")
    user.press("Topic")
    user.text("th:first-child[aria-sort=ascending]")
    assert user.run(column, "tbody td.name") == ["orders", "payments", "reminders"]
    user.go("settings")
    first = user.run(column, "section:last-child td b")
    user.press("›")
    user.sees("26–50 of")
    assert not set(first) & set(user.run(column, "section:last-child td b"))
    assert len(user.run(column, "td button")) == len(ALLOWED), "only what can be changed has a button"

    user.go("groups/archive")
    user.press("5 min")
    user.run("await until(() => document.querySelector('.chart path.lag:not(.area)').getAttribute('d').includes('L'))")
    user.run("await until(() => document.querySelector('.chart path.lag').getAttribute('d').startsWith('M0.00'))")
    user.sees("▲")
    assert "archive has no consumers" in user.text("header .state")

    user.go("messages?topic=orders")
    user.press("Pause")
    user.text("main:not(.old) .pager a")
    newest = user.run(column, "td.keys")
    user.press("Older ›")
    user.run("await until(() => document.querySelector('td.keys').textContent !== args[0])", newest[0])
    assert not set(newest) & set(user.run(column, "td.keys"))
    user.press("‹ Newer")
    user.run("await until(() => document.querySelector('td.keys').textContent === args[0])", newest[0])
    user.browser.type("td.body summary", ENTER)
    assert user.text("td.body pre").startswith('{\n  "order": ')


def work_with_topics_and_groups(user: Visitor, *, reason: str, skipped: str) -> None:
    """Exercise the actions that both trimq's and Apache's brokers support.

    `reason` is shown for the dead letters, and `skipped` for a skipped message, of which Apache's keep no record.
    """
    user.go("topics")
    user.press("Create topic")
    user.confirm(name="parcels", queues="3")
    user.sees("broker-b:2")
    user.press("Edit")
    user.confirm(queues="4")
    user.sees("broker-b:3")
    user.press("Send a message")
    user.confirm(body="a parcel", keys="p1", properties="weight=3")
    user.press("View")
    user.sees("weight\t3")
    message_id = user.text("td.wrap")
    user.press("Send a copy")
    user.confirm(body="another")
    user.press("View")
    user.sees("another")
    user.sees("weight\t3")
    for way in ("key=p1", f"key={message_id}", "q=parcel", "from=1000"):
        user.go(f"messages?topic=parcels&{way}")
        user.sees("a parcel")
    user.go(f"search?q={message_id}")
    user.sees("a parcel")
    user.go("topics/parcels")
    user.press("Delete")
    user.sees("This deletes 2 messages")
    user.confirm(typed="parcels")

    user.go("groups/archive")
    user.press("Skip backlog")
    user.sees("will be skipped")
    user.confirm(typed="archive")
    user.go("messages?topic=orders&key=order-15")
    user.press(user.text("td.when a"))
    user.sees(f"archive\t{skipped}")
    user.press("Redeliver")
    user.confirm(group="billing")
    user.sees("CR_SUCCESS")
    user.press("archive")
    user.press("Reset offsets")
    user.press("the earliest message")
    user.sees("will be delivered again")
    user.inspect("reset")
    user.confirm()
    user.run("await until(() => [...scope().querySelectorAll('td.right a')].map((a) => a.text).join('') === '0000')")
    user.press("Clone")
    user.confirm(name="archive-2")
    user.sees("group show archive-2")
    user.sees("No consumer of this group is connected")
    user.press("Edit")
    user.confirm(retries="5")
    user.sees("Maximum retries\n5")
    user.press("Pause")
    user.press("Resume")
    user.sees("was resumed")
    user.press("Delete")
    user.confirm(typed="archive-2")
    user.press("Create consumer group")
    user.confirm(name="audit")
    user.sees("This group has no subscriptions")

    user.go("groups/billing")
    user.press("Stack")
    user.sees("reports no stack traces")
    user.browser.type("dialog pre", ESCAPE)
    user.go("dead/billing")
    user.sees(reason)
    user.press("Export")
    user.sees("3 dead letters exported")
    user.browser.type("td input", " ")
    user.press("Redrive selected")
    user.confirm(body="corrected")
    user.sees("1 dead letter redriven")
    user.press("Redrive all open")
    user.confirm()
    user.sees("dead letters redriven")
    user.go("groups/billing")
    user.press("Reset offsets")
    user.confirm()
    user.sees("The offsets of billing were reset in 4 queues")
    user.go("settings?q=fileReservedTime")
    user.press("Edit")
    user.confirm(value="96")
    user.sees("fileReservedTime is now 96")


def test_each_action(at_shop, tmp_path):
    user = at_shop
    work_with_topics_and_groups(user, reason="no such customer", skipped="will not be delivered")
    assert [json.loads(line)["tag"] for line in saved(tmp_path / "billing.jsonl").splitlines()] == ["torn"] * 3
    user.press("Export definitions")
    (tmp_path / "other.json").write_text(
        saved(tmp_path / "trimq-definitions.json").replace("payments", "refunds"), "utf-16"
    )
    user.press("Import definitions")
    user.browser.type("dialog [type=file]", str(tmp_path / "other.json"))
    user.confirm()
    user.go("topics")
    user.sees("refunds")
    user.go("waiting")
    user.press("Cancel")
    user.confirm()
    user.sees("There are no delayed messages")
    user.press("Schedules")
    user.press("Create schedule")
    user.confirm(topic="reminders", name="nightly", cron="0 3 * * *")
    user.sees("nightly\treminders")
    user.press("Delete")
    user.confirm()
    user.sees("There are no schedules")
    user.go("topics/reminders")
    user.press("Retention")
    user.confirm(age="6h")
    user.sees("Retention\n6h")
    user.go("cluster")
    user.press("Transfer leadership")
    user.confirm(node=(node := user.text("dialog option:last-child")))
    user.run(
        "await until(() => scope().querySelector('.group:last-child').innerText.includes(args[0]))", f"{node} leader"
    )


def test_the_successor_of_a_killed_leader_is_shown_with_the_pause(at_shop, cluster):
    """With -s, prints the time from just before the signal to the frame that shows the new leader."""
    user = at_shop
    leader = "document.querySelector('.group:first-child .role.leads')?.parentNode.textContent"
    for left in reversed(range(10)):
        status.wait_ready_blocking(cluster, within_s=120)
        user.sees("6 of 6 replicas up")
        old = user.run(f"return await until(() => {leader})").split()[0]
        user.run(
            f"window.shown = until(() => {leader}?.endsWith('leader') && !{leader}.startsWith(args[0]))"
            ".then(() => new Promise(requestAnimationFrame)).then(Date.now)",
            old,
        )
        killed = time.time() * 1000
        cluster.kill(old)
        took = user.run("return await shown") - killed
        reported = user.text(".group:first-child summary")
        print(f"shown after {took:.0f} ms: {reported}")
        assert re.fullmatch(rf"(?!{old})n\d took over .* for [\d.]+ m?s", reported)
        if left:
            cluster.start(old)
    user.sees(f"{old} of broker-a is not responding")  # the doctor's words
    for language in ("en", "zh"):
        user.speak(language)
        user.inspect("election")


def test_figures_that_an_outage_affects_say_so(cluster, tmp_path):
    with blocking.connect(cluster.namesrv_address) as mq:
        mq.admin.create_topic("orders", queues=1)
        with mq.subscribe("orders", group="billing"):
            pass
        mq.send("orders", b"tea")
    with visit(tmp_path, "console", "-n", cluster.namesrv_address) as user:
        user.sees("billing")
        for node in cluster.nodes:
            cluster.kill(node)
        user.sees("Some data could not be read.")
        assert "Loading" not in user.text(".glances .glance:has(.warn)")
        assert "term 0" not in user.text(".group")
        user.inspect("outage")


def test_the_header_shows_an_outage_after_going_back_from_a_dialog(cluster, tmp_path):
    with visit(tmp_path, "console", "-n", cluster.namesrv_address) as user:
        user.go("nodes")
        user.go("topics")
        user.press("Create topic")
        user.text("dialog[open]")
        user.run("history.back(); await until(() => !document.querySelector('dialog'))")
        user.text("header .dot.good")
        for node in cluster.nodes:
            cluster.kill(node)
        user.text("header .dot.bad")


def test_a_failure_is_reported_after_its_dialog_has_closed_and_old_rates_disappear(tmp_path):
    with visit(tmp_path, "standalone", "--memory") as user:
        user.go("topics")
        user.press("Send a message")
        user.fill(topic="orders", properties="no equals sign")
        user.run(
            "const { close } = await import('./dialog.js'); scope().querySelector('[type=submit]').click(); close()"
        )
        user.sees("NAME=VALUE")
        user.text("header .rates")
        user.run(  # one minute passes without a reading
            "const { frame } = await import('./parts.js'), now = Date.now; Date.now = () => now() + 61000;"
            "frame.redraw(); window.header = document.querySelector('header').innerText; Date.now = now"
        )
        header = user.run("return window.header")
        assert "Health is unknown" in header
        assert "produced/s" not in header


def test_health_is_unknown_while_the_console_hangs(tmp_path):
    with visit(tmp_path, "standalone", "--memory") as user:
        user.text("header .dot.good")
        user.console.send_signal(signal.SIGSTOP)
        try:
            assert "Health is unknown" in user.text("header .state:has(.dot.warn)")
            age_s = re.fullmatch(r"updated (.+) s ago", user.text("footer small"))[1]
            assert float(age_s) < 40, "a reading would expire anyway after a minute"
            user.inspect("hung")
        finally:
            user.console.send_signal(signal.SIGCONT)
        user.text("header .dot.good")


def test_a_copy_keeps_its_lite_topic_or_priority(cluster, tmp_path):
    kinds = {"chat": ({"lite": True}, {"lite_topic": "a"}), "tickets": ({"priority": True}, {"priority": 0})}
    with (
        blocking.connect(cluster.namesrv_address) as mq,
        visit(tmp_path, "console", "-n", cluster.namesrv_address) as user,
    ):
        for topic, (kind, options) in kinds.items():
            mq.admin.create_topic(topic, queues=2, **kind)
            sent = mq.send(topic, "tea", keys=["k"], **options)
            user.go(f"messages?topic={topic}&id={sent.id}")
            user.press("Send a copy")
            user.confirm()
            found = mq.admin.find(topic, "k")
            marks = [(each.lite_topic, each.priority) for each in found]
            assert marks == 2 * [("a", None) if topic == "chat" else (None, 0)]


def test_accounts_from_the_first_to_a_login_with_few_rights(cluster, tmp_path):
    with visit(tmp_path, "console", "-n", cluster.namesrv_address) as user:
        user.go("accounts")
        secrets = {}
        for name, rights in (("root", {}), ("shop", {"send": "orders", "read": "stock-*"}), ("till", {})):
            user.press("Create account")
            user.inspect("account-new")
            user.confirm(name=name, **rights)
            secrets[name] = user.text("dialog code")
            user.press("Close")
            user.sees(f"{name}\t")
        for language in ("zh", "en"):
            user.speak(language)
            for name, page in (("account-all", "accounts"), ("account", "accounts/shop")):
                user.go(page)
                user.inspect(name)
        user.go("accounts/till")
        for button, fields, then in (
            ("Grant rights", {"send": "sales"}, "send to sales"),
            ("Revoke", {}, "has no rights"),
            ("Disable", {}, "disabled"),
            ("Enable", {}, "enabled"),
            ("Rotate secret", {}, "shown only once"),
        ):
            user.press(button)
            user.confirm(**fields)
            user.sees(then)
        user.press("Close")
        user.press("Revoke old secret")
        user.press("Revoke it anyway")
        user.confirm()
        user.sees("Rotate secret")
        user.press("Delete")
        user.confirm(typed="till")
        user.sees("deleted till")
        user.browser.type(".switches button:last-child", ENTER)
        user.fill(user="shop", secret="guessed")
        user.press("Log in")
        user.text("[role=alert]")
        user.inspect("login")
        user.fill(secret=secrets["shop"])
        user.press("Log in")
        user.sees("Only admins can see accounts")
        for page in ("cluster", "topics", "health"):
            user.go(page)
            user.inspect(f"few-{page}")


def test_a_drill_runs_on_a_cluster_of_its_own_and_leaves_nothing(tmp_path):
    before = set(Path(gettempdir()).glob("trimq-drill-*"))
    with visit(tmp_path, "standalone", "--memory") as user:
        user.go("health")
        user.fill(rounds="1")
        user.press("Start a drill")
        user.sees("Recovery time")
        user.sees("Passed")
        for language in ("zh", "en"):
            user.speak(language)
            user.inspect("drill")
        user.fill(rounds="20", fault="partition")
        user.press("Start a drill")
        user.press("Stop")
        user.sees("The drill was stopped")
        user.press("Start a drill")
        user.sees("Round 2 of 20")
    assert set(Path(gettempdir()).glob("trimq-drill-*")) <= before, "also when the console ends in the middle of one"


def test_unsupported_features_on_apache_rocketmq_give_a_reason(tmp_path):
    try:
        java_home.built()
    except java_home.Unavailable as error:
        pytest.skip(str(error))
    with (
        apache("server5", tmp_path / "apache") as servers,
        shop(servers.namesrv),
        visit(tmp_path, "console", "-n", servers.namesrv) as user,
    ):
        for page, words in {
            "topics": "billing",
            "groups": "archive",
            "waiting": "RocketMQ brokers cannot list these",
            "health": "could not be checked",
            "accounts": "These brokers have no accounts",
            "cluster": "needs trimq brokers",
        }.items():
            user.go(page)
            user.sees(words)
            user.inspect(f"apache-{page}")
        # The reason is trimq's own field of CONSUMER_SEND_MSG_BACK, which Apache's brokers ignore.
        work_with_topics_and_groups(user, reason="no reason recorded", skipped="consumed")

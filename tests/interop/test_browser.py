"""trimq's JavaScript client in headless Chromium, over WebSocket, against a cluster whose leaders are killed."""

from __future__ import annotations

import http.server
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.interop.bench import Killer, cluster_for_clients, create_topic, send, stored
from tests.interop.chromium import Browser, Unavailable, open_browser
from tests.interop.table import FAILED, NOT_TO_BE_HAD, PASSED, Row, record
from tests.support.ports import free_port
from trimq import blocking
from trimq.testing.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
CLIENT = "trimq.js (Chromium)"
MESSAGES = 10_000
KILLS = 3
pytestmark = [pytest.mark.interop, pytest.mark.timeout(1260)]


class _Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def web_server() -> Iterator[str]:
    """The repository served over HTTP, as a user would; yields its origin."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(_Quiet, directory=str(ROOT)))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Browser, LocalCluster, str]]:
    directory = tmp_path_factory.mktemp("browser")
    with web_server() as origin:
        try:
            with (
                open_browser(directory, free_port()) as browser,
                cluster_for_clients(directory / "cluster", webSocketAllowedOrigins=origin) as cluster,
            ):
                yield browser, cluster, origin
        except Unavailable as error:
            record(Row(client=CLIENT, version="-", feature="all", result=NOT_TO_BE_HAD, note=str(error)))
            pytest.skip(str(error))


@pytest.mark.parametrize(("has_own_id", "copies"), [(False, 1), (True, 2)])
def test_a_retry_is_stored_once_although_the_broker_had_responded(stage, has_own_id, copies) -> None:
    """A process may die while a response waits in its gateway. With the page's own id, a repeat may be deliberate."""
    browser, cluster, origin = stage
    topic = f"browser-retry-{copies}"
    create_topic(cluster.namesrv_address, topic)
    browser.open(f"{origin}/examples/browser/?namesrv={cluster.websocket_address}")
    browser.run(
        """
        const { connect } = await import(`${args[0]}/clients/js/trimq.js`);
        const mq = await connect(args[1]);
        const call = mq.call.bind(mq);
        mq.call = async (...request) => { await call(...request); return call(...request); };
        // The id among a received message's properties is not enumerable, and a send replaces it.
        const properties = Object.defineProperty({}, "UNIQ_KEY", { value: "0A".repeat(16), enumerable: args[3] });
        await mq.send(args[2], "paid", { properties });
        await mq.close();
        """,
        origin,
        cluster.websocket_address,
        topic,
        has_own_id,
    )
    assert len(stored(cluster.namesrv_address, topic).places["paid"]) == copies


def test_a_page_sends_and_subscribes_while_leaders_are_killed(stage: tuple[Browser, LocalCluster, str]) -> None:
    browser, cluster, origin = stage
    topic = "browser-many"
    create_topic(cluster.namesrv_address, topic)
    browser.open(f"{origin}/examples/browser/?namesrv={cluster.websocket_address}")
    browser.run(
        """
        const { connect } = await import(`${args[0]}/clients/js/trimq.js`);
        const [, gateway, topic, count] = args;
        const run = globalThis.run = { acked: [], errors: [], received: new Map() };
        const mq = run.mq = await connect(gateway, { timeout: 20_000 });
        run.subscription = await mq.subscribe(topic, { group: "browser-readers" }, (message) => {
          run.received.set(message.text, (run.received.get(message.text) ?? 0) + 1);
        });
        let next = 0;
        async function sender() {
          while (next < count) {
            const body = `body-${next++}`;
            try {
              await mq.send(topic, body, { tag: "TagA", keys: [body] });
              run.acked.push(body);
            } catch (error) { run.errors.push(`${body}: ${error.message}`); }
          }
        }
        run.sending = Promise.all(Array.from({ length: 8 }, sender));
        """,
        origin,
        cluster.websocket_address,
        topic,
        MESSAGES,
    )
    killer = Killer(cluster)
    try:
        for number in range(KILLS):
            at = MESSAGES * (number + 1) // (KILLS + 1)
            browser.run("while (run.acked.length < args[0]) await new Promise((done) => setTimeout(done, 50));", at)
            killer.kill()
        browser.run("await run.sending;")
    finally:
        killer.returned()
    killer.healed()
    browser.run(
        "const until = Date.now() + 60_000;"
        "while (run.received.size < run.acked.length && Date.now() < until)"
        "  await new Promise((resolve) => setTimeout(resolve, 50));"
    )
    acked = set(browser.run("return run.acked;"))
    errors = browser.run("return run.errors;")
    received = dict(browser.run("return [...run.received];"))
    browser.run("await run.subscription.close(); await run.mq.close();")
    there = stored(cluster.namesrv_address, topic)
    lost, twice = len(acked - there.bodies), there.twice_in_one_group + there.twice_elsewhere
    unseen = len(acked - set(received))
    again = sum(received.values()) - len(received)
    good = not lost and not unseen and not twice and not errors and len(acked) == MESSAGES
    record(
        Row(
            client=CLIENT,
            version=browser.version,
            feature="send and subscribe over WebSocket, leader kills",
            result=PASSED if good else FAILED,
            messages=len(acked),
            kills=killer.kills,
            lost=lost,
            twice=twice,
            errors=len(errors),
            note=f"{len(received)} received, {again} of them again",
        )
    )
    assert not lost, f"{lost} acknowledged messages are not stored"
    assert not unseen, f"{unseen} stored messages did not reach the page"
    assert not twice, f"{twice} messages are stored twice"
    assert not errors, errors[:5]


def test_a_page_shares_a_group_with_a_handler_that_fails_now_and_then(
    stage: tuple[Browser, LocalCluster, str],
) -> None:
    browser, cluster, origin = stage
    topic, count = "browser-group", 400
    create_topic(cluster.namesrv_address, topic)
    browser.open(f"{origin}/examples/browser/?namesrv={cluster.websocket_address}")
    browser.run(
        """
        const { connect } = await import(`${args[0]}/clients/js/trimq.js`);
        const run = globalThis.run = { seen: [[], []], attempts: new Map(), members: [] };
        for (const number of [0, 1]) {
          const mq = await connect(args[1], { timeout: 20_000 });
          run.members.push(mq);
          await mq.subscribe(args[2], { group: "sharing", tags: "TagA || TagB", start: "first" }, (message) => {
            run.attempts.set(message.text, message.attempt);
            if (message.attempt === 1 && message.text.endsWith("7")) throw new Error("not now");
            run.seen[number].push(message.text);
          });
        }
        """,
        origin,
        cluster.websocket_address,
        topic,
    )
    send(cluster.namesrv_address, topic, [f"n-{n}" for n in range(count)], tags=("TagA", "TagB", "TagC"))
    wanted = {f"n-{n}" for n in range(count) if n % 3 != 2}
    both = browser.run(
        "const until = Date.now() + 90_000;"
        "while (new Set(run.seen.flat()).size < args[0] && Date.now() < until)"
        "  await new Promise((resolve) => setTimeout(resolve, 50));"
        "for (const each of run.members) await each.close(); return run.seen;",
        len(wanted),
    )
    seen = set(both[0]) | set(both[1])
    attempts = dict(browser.run("return [...run.attempts];"))
    good = seen == wanted and all(both) and all(attempts[body] >= 2 for body in seen if body.endswith("7"))
    record(
        Row(
            client=CLIENT,
            version=browser.version,
            feature="two members share a group, tags, failed messages again",
            result=PASSED if good else FAILED,
            messages=len(wanted),
            lost=len(wanted - seen),
            note=f"{len(both[0])} and {len(both[1])} deliveries",
        )
    )
    assert seen == wanted
    assert all(both), "both members got a share"
    assert all(attempts[body] >= 2 for body in seen if body.endswith("7"))


PRELUDE = """
const { connect, gatewayOf } = await import(`${args[0]}/clients/js/trimq.js`);
const topic = args[2], group = topic, start = "first", seen = [];
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const until = async (holds, ms = 20_000) => { for (; !holds() && ms > 0; ms -= 50) await sleep(50); };
let gateway = gatewayOf;
const mq = await connect(args[1], { timeout: 2_000, gateway: (address) => gateway(address) });
"""


@pytest.fixture
def page(stage, request):
    """A function that runs a script with a client and a new topic, and returns its result."""
    browser, cluster, origin = stage
    browser.open(f"{origin}/examples/browser/?namesrv={cluster.websocket_address}")
    topic = re.sub(r"\W", "-", request.node.name)[-60:]

    def run(script, *more, **kind):
        with blocking.connect(cluster.namesrv_address) as mq:
            mq.admin.create_topic(topic, **kind)
        body = f"{PRELUDE} try {{ {script} }} finally {{ await mq.close(); }}"
        return browser.run(body, origin, cluster.websocket_address, topic, *more)

    run.topic = topic
    return run


def test_a_retry_that_cannot_be_stored_skips_no_message(page):
    script = """
    for (const body of "01234") await mq.send(topic, body, { orderKey: "one queue" });
    await mq.subscribe(topic, { group, start }, (message) => {
      if (seen.push(message.text) !== 2) return;
      gateway = () => `ws://127.0.0.1:${args[3]}`;
      setTimeout(() => { gateway = gatewayOf; }, 3_000);
      throw new Error("not now");
    });
    await until(() => seen.includes("4"));
    return seen.join("");
    """
    assert page(script, free_port()) == "011234"


def test_the_first_retry_of_a_group_does_not_wait_for_the_next_refresh(page):
    script = """
    await mq.subscribe(topic, { group, start }, (message) => {
      if (seen.push(message.attempt) === 1) throw new Error("not now");
    });
    await mq.send(topic, "job");
    await until(() => seen.length === 2);
    return seen;
    """
    assert page(script) == [1, 2]


@pytest.mark.parametrize(
    ("kind", "options", "fields"),
    [
        ({"compacted": True}, {"keys": ["k"]}, {"keys": ["k"]}),
        ({"lite": True}, {"properties": {"__LITE_TOPIC": "k"}}, {"lite_topic": "k"}),
        ({}, {"orderKey": 43}, {"order_key": "43"}),
        ({}, {"orderKey": 0}, {"order_key": "0"}),
    ],
)
def test_keys_select_the_same_queue_as_in_python(page, stage, kind, options, fields):
    script = """
    for (const body of "abcd") seen.push(await mq.send(topic, body, args[3]));
    return seen.map((receipt) => [receipt.broker, receipt.queue]);
    """
    queues = page(script, options, queues=8, **kind)
    with blocking.connect(stage[1].namesrv_address) as mq:
        queue = mq.send(page.topic, "e", **fields).queue
    assert queues == [[queue.group, queue.id]] * 4


@pytest.mark.parametrize("tags", ["", " * "])
def test_a_blank_filter_receives_everything(page, tags):
    script = """
    await mq.send(topic, "job", { tag: "paid" });
    await mq.subscribe(topic, { group, start, tags: args[3] }, (message) => seen.push(message.text));
    await until(() => seen.length);
    return seen;
    """
    assert page(script, tags) == ["job"]


def test_properties_that_are_passed_on_do_not_carry_the_id(page):
    script = """
    await mq.subscribe(topic, { group, start }, (message) => seen.push(message));
    const first = await mq.send(topic, "first");
    await until(() => seen.length);
    const second = await mq.send(topic, "second", { properties: { ...seen[0].properties } });
    await until(() => seen.length === 2);
    return [seen.map((message) => message.id), [first.id, second.id]];
    """
    received, sent = page(script)
    assert received == sent


def test_every_kind_of_bytes_is_sent_as_it_is_and_never_as_a_transaction(page):
    script = """
    const abc = new TextEncoder().encode("-abc");
    const bodies = [new Blob(["abc"]), new DataView(abc.buffer, 1), new Uint8ClampedArray(abc.buffer, 1), "abc"];
    for (const body of bodies) await mq.send(topic, body, { properties: { TRAN_MSG: "true", PGROUP: "other" } });
    await mq.subscribe(topic, { group, start }, (message) => seen.push(message.text));
    await until(() => seen.length === 4);
    return seen;
    """
    assert page(script) == ["abc"] * 4


def test_no_send_overtakes_a_blob(page):
    script = """
    await mq.send(topic, "first", { orderKey: "k" });
    const sends = [new Blob(["a"]), "b", new Blob(["c"]), "d"].map((body) => mq.send(topic, body, { orderKey: "k" }));
    return (await Promise.all(sends)).map((receipt) => receipt.offset);
    """
    assert page(script) == [1, 2, 3, 4]


def test_a_body_that_cannot_be_inflated_blocks_no_other_message(page):
    script = """
    const call = mq.call.bind(mq);
    mq.call = (name, code, ext, body, options) =>
      call(name, code, body?.length === 3 ? { ...ext, f: "1" } : ext, body, options);
    for (const body of ["before", "bad", "after"]) await mq.send(topic, body, { orderKey: "one queue" });
    await mq.subscribe(topic, { group, start }, (it) => seen.push([it.text, it.properties.COMPRESSION ?? ""]));
    await until(() => seen.length === 3);
    return seen;
    """
    assert page(script) == [["before", ""], ["bad", "zlib"], ["after", ""]]


def test_a_silent_connection_is_replaced(page):
    script = """
    await mq.send(topic, "first", { orderKey: "k" });
    for (const link of mq.links.values()) if (!mq.nameServers.includes(link.url)) link.socket.send = () => {};
    return (await mq.send(topic, "second", { orderKey: "k", timeout: 30_000 })).offset;
    """
    assert page(script) == 1


def test_a_handler_can_close_its_subscription(page):
    script = """
    const subscription = await mq.subscribe(topic, { group, start }, async () => {
      await sleep(10);
      subscription.close().then(() => seen.push("closed"));
    });
    await mq.send(topic, "job");
    await until(() => seen.length);
    return seen;
    """
    assert page(script) == ["closed"]


def test_the_demo_page_works_interactively(stage: tuple[Browser, LocalCluster, str], tmp_path: Path) -> None:
    browser, cluster, origin = stage
    browser.open(f"{origin}/examples/browser/?namesrv={cluster.websocket_address}")
    ready = "while (document.getElementById('body').disabled) await new Promise((r) => setTimeout(r, 50));"
    browser.run(ready)
    for line in ("hello from a browser", "<b>not bold</b>", "Grüße, 你好"):
        browser.type("#body", line + "\ue007")
    rows = browser.run(
        "const rows = document.getElementById('messages').rows; const until = Date.now() + 20_000;"
        "while (rows.length < 3 && Date.now() < until) await new Promise((r) => setTimeout(r, 50));"
        "return [...rows].map((row) => row.cells[0].textContent);"
    )
    browser.screenshot(Path(os.environ.get("TRIMQ_SCREENSHOT", tmp_path / "demo.png")))
    assert sorted(rows) == sorted(["hello from a browser", "<b>not bold</b>", "Grüße, 你好"])
    assert browser.run("return document.getElementById('error').textContent;") == ""


def test_a_page_of_another_origin_is_kept_out(stage: tuple[Browser, LocalCluster, str]) -> None:
    browser, cluster, _ = stage
    with web_server() as elsewhere:
        browser.open(f"{elsewhere}/examples/browser/?namesrv={cluster.websocket_address}")
        browser.run(
            "while (!document.getElementById('error').textContent) await new Promise((r) => setTimeout(r, 50));"
        )
        assert "webSocketAllowedOrigins" in browser.run("return document.getElementById('error').textContent;")
    record(Row(client=CLIENT, version=browser.version, feature="another origin is refused", result=PASSED))

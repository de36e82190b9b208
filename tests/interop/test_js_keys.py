"""trimq.js maps a key to the same queue as the Python client."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import trio

from tests.directory.site import GROUPS, OUTAGES, run
from trimq.admin.placement import Placement
from trimq.message.keys import pick_by_key
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

pytestmark = [pytest.mark.interop, pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")]

SOURCE = Path(__file__).resolve().parents[2] / "clients/js/trimq.js"
KEYS = ["order-1", "茶", "🍵", "a long key whose hash overflows", "polygenelubricants"]  # the last has the lowest hash
KEYS += [f"account-{number * 7919}" for number in range(12)]
TOPICS = "plain", "strict", "compacted", "logical"

PAGE = """
const client = new Client([], gatewayOf, 1000), places = {};
client.requestNameServer = async (_, ext) => ({ code: 0, ext: {}, body: utf8.encode(ext.keyMap && routes[ext.topic]) });
client.call = async (group, _, ext) => {
  if ((ext.c === "%DIRECTORY%") !== (group === down)) throw new Error("wrong template");
  return { ext: { queueId: ext.e } };
};
for (const topic in routes) {
  const sends = keys.map((orderKey) => client.send(topic, "", { orderKey }));
  places[topic] = await Promise.all(sends.map((send) => send.then((sent) => [sent.broker, sent.queue], () => null)));
}
await client.close();
console.log(JSON.stringify(places));
"""


async def routes_during(cluster, outage):
    """Return what a name server of the simulated cluster tells trimq.js."""
    async with cluster.sim.client() as mq:
        for topic in "plain", "strict", "compacted":
            await mq.admin.create_topic(topic, queues=2, compacted=topic == "compacted")
        placement = await Placement.of(mq.admin.session, "logical")
        await placement.change(await placement.spread(6))
        await trio.sleep(1)
        await mq.admin.update_topic("strict", attributes="+order.strict=true")
        await trio.sleep(1)
    await outage.begin(cluster)
    async with cluster.sim.client() as mq:
        ext = {"acceptStandardJsonOnly": "true", "keyMap": "true"}
        requests = {
            name: Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext={**ext, "topic": name}) for name in TOPICS
        }
        return {name: (await mq.instance.namesrv.request(each)).body.decode() for name, each in requests.items()}


def places_by_js(routes, down):
    inputs = f"const routes = {json.dumps(routes)}, keys = {json.dumps(KEYS)}, down = {json.dumps(down)};"
    script = "\n".join([SOURCE.read_text(encoding="utf-8"), inputs, PAGE])
    found = json.loads(subprocess.check_output(["node", "--input-type=module"], input=script.encode()))
    return {topic: [place and tuple(place) for place in places] for topic, places in found.items()}


@pytest.mark.parametrize("name", OUTAGES)
def test_keys_select_the_same_queues(name):
    outage = OUTAGES[name]
    places = places_by_js(run(lambda cluster: routes_during(cluster, outage)), outage.down)
    queues = [(group, number) for group in GROUPS for number in range(2)]
    running = [queue for queue in queues if queue[0] != outage.down]
    own = [pick_by_key(queues, key) for key in KEYS]

    assert [number for _, number in places["logical"]] == [pick_by_key(range(6), key) for key in KEYS]
    assert places["strict"] == places["compacted"] == own
    moved = [queue if queue in running else pick_by_key(running, key) for key, queue in zip(KEYS, own, strict=True)]
    assert places["plain"] == moved


RETRY = """
const client = new Client([], gatewayOf, 1000), tried = [];
const route = (count) => JSON.stringify({
  brokerDatas: [{ brokerName: "a", brokerAddrs: { 0: "127.0.0.1:1" } }],
  queueDatas: [{ brokerName: "a", perm: 6, readQueueNums: count, writeQueueNums: count, topicSysFlag: 0 }],
});
client.requestNameServer = async () => ({ code: 0, ext: {}, body: utf8.encode(route(tried.length ? 3 : 2)) });
client.link = () => ({
  request: async (_, ext) => tried.push(Number(ext.e)) > 1
    ? { code: 0, ext: { queueId: ext.e } }
    : { code: 2, ext: { reason: "keys_moving" } },
});
await client.send("t", "", { orderKey: "b" });
await client.close();
console.log(JSON.stringify(tried));
"""


def test_a_send_that_is_refused_because_keys_move_goes_to_its_new_queue():
    script = SOURCE.read_text(encoding="utf-8") + RETRY
    tried = json.loads(subprocess.check_output(["node", "--input-type=module"], input=script.encode()))
    assert tried == [pick_by_key(range(2), "b"), pick_by_key(range(3), "b")] == [0, 2]

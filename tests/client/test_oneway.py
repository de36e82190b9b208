"""Sends that wait for no response."""

import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Message


@in_cluster()
async def test_a_new_client_sends_to_a_given_queue(cluster, mq):
    queue = (await mq.send("t", "first")).queue
    async with cluster.connect(client_id="new") as new, new.producer() as producer:
        await producer.send_oneway(Message.of("t", "second"), queue=queue)
        await trio.sleep(1)
    assert (await mq.admin.message_at(queue, 1)).text == "second"

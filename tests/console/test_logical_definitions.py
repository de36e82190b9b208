"""An exported topic with logical queues can be imported, wherever its queues have been."""

import trio

from tests.broker.helpers.logical_queues import A, B, simulated
from trimq.console.brokers import BrokerPages
from trimq.console.topics import TopicPages
from trimq.console.traffic import Traffic


@simulated
async def test_moves_do_not_change_the_exported_number_of_queues(site):
    admin = site.mq.admin
    for owner in (B, A):
        await site.send([0])
        await site.place(owner)
    await trio.sleep(1)
    (saved,) = (await BrokerPages(admin).definitions({}))["topics"]
    assert saved["queues"] == 1
    form = {key: str(value) for key, value in saved.items()} | {"replace": "yes"}
    for name in ("T", "copy"):
        await TopicPages(admin, Traffic(admin)).create_topic(form | {"name": name})
    assert (await admin.topic_info("T")).logical_queues == 1
    assert {each.write_queues for each in (await admin.topic_info("copy")).brokers.values()} == {1}

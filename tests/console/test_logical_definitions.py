"""An exported topic with logical queues can be imported, wherever its queues have been."""

import pytest
import trio

from tests.broker.helpers.logical_queues import A, B, simulated
from trimq.console.brokers import BrokerPages
from trimq.console.topics import TopicPages
from trimq.console.traffic import Traffic
from trimq.errors import BadRequest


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
    pages = TopicPages(admin, Traffic(admin))
    for changed in ({}, {"queues": "2"}, {"name": "copy"}):  # earlier exports had the physical count
        await pages.create_topic(form | changed)
    with pytest.raises(BadRequest, match="has logical queues"):
        await pages.update_topic({"name": "T", "queues": "2", "perm": "4"})
    info = await admin.topic_info("T")
    assert (info.logical_queues, info.perm, info.perm_varies) == (1, 6, False)
    assert {each.write_queues for each in (await admin.topic_info("copy")).brokers.values()} == {1}

"""A change that reached only the first replica group is completed by repeating it."""

from tests.spec.catalog import in_cluster
from trimq.console.topics import TopicPages
from trimq.console.traffic import Traffic


async def settings(admin):
    return (await admin.topic_info("orders")).brokers.values()


@in_cluster
async def test_an_edit_evens_the_queue_counts_and_an_import_reports_them(cluster, mq, a, b):
    await mq.admin.create_topic("orders", queues=4)
    await mq.admin.update_topic("orders", queues=2, broker="broker-a")
    pages, form = TopicPages(mq.admin, Traffic(mq.admin)), {"name": "orders", "queues": "2"}
    assert (await pages.topic(form))["settings"]["writeVaries"]
    await pages.update_topic(form | {"queues": ""})
    assert await pages.create_topic(form | {"replace": "yes"}) == {"name": "orders", "varies": True}
    assert [each.write_queues for each in await settings(mq.admin)] == [2, 4]
    await pages.update_topic(form)
    assert [each.write_queues for each in await settings(mq.admin)] == [2, 2]
    assert await pages.create_topic(form | {"replace": "yes"}) == {"name": "orders"}


@in_cluster
async def test_a_type_and_limits_are_removed_from_the_group_that_still_has_them(cluster, mq, a, b):
    await mq.admin.create_topic("orders", queues=1)
    await mq.admin.update_topic("orders", attributes="+message.type=FIFO", broker="broker-b")
    await mq.admin.set_retention("orders", age="1h", queue_size="5MiB", broker="broker-b")
    pages = TopicPages(mq.admin, Traffic(mq.admin))
    await pages.update_topic({"name": "orders", "type": ""})
    await pages.set_retention({"name": "orders"})
    assert [each.attributes for each in await settings(mq.admin)] == [{}, {}]

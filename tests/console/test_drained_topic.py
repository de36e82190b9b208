"""A topic that is read-only in one of its replica groups, as during a drain."""

from tests.spec.catalog import in_cluster
from trimq.console.topics import TopicPages


@in_cluster
async def test_it_is_shown_as_writable_and_keeps_each_permission_until_one_is_chosen(cluster, mq, a, b):
    await mq.admin.create_topic("orders", queues=1)
    await mq.admin.update_topic("orders", perm=4, broker="broker-b")
    pages = TopicPages(mq.admin, None)
    await pages.create_topic({"name": "orders", "replace": "yes", "perm": "6"})
    await pages.update_topic({"name": "orders", "queues": "2", "perm": ""})
    info = await mq.admin.topic_info("orders")
    assert (info.perm, info.perm_varies, info.queues) == (6, True, 4)
    assert {name: each.perm for name, each in info.brokers.items()} == {"broker-a": 6, "broker-b": 4}
    await pages.update_topic({"name": "orders", "perm": "6"})
    assert [each.perm for each in (await mq.admin.topic_info("orders")).brokers.values()] == [6, 6]

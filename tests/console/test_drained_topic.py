"""A topic that is read-only in one of its replica groups, as during a drain."""

from tests.spec.catalog import in_cluster
from trimq.console.topics import TopicPages


@in_cluster
async def test_it_is_shown_as_writable_and_an_edit_keeps_each_permission(cluster, mq, a, b):
    await mq.admin.create_topic("orders", queues=1)
    await mq.admin.update_topic("orders", perm=4, broker="broker-b")
    await TopicPages(mq.admin, None).update_topic({"name": "orders", "queues": "2", "perm": "6"})
    info = await mq.admin.topic_info("orders")
    assert (info.perm, info.queues) == (6, 4)
    assert {name: each.perm for name, each in info.brokers.items()} == {"broker-a": 6, "broker-b": 4}

"""Every change of a topic that drops its unfinished messages needs the right to delete it."""

import pytest

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import SECRET, Setup
from trimq.admin.accounts import rights_of
from trimq.errors import Denied
from trimq.wire.codes import RequestCode
from trimq.wire.headers.admin import CreateTopicHeader

CHANGES = {
    "fewer queues": {"read_queue_nums": 1, "write_queue_nums": 1, "force": True},
    "fewer read queues": {"read_queue_nums": 1, "write_queue_nums": 4, "force": True},
    "unreadable new queues": {"read_queue_nums": 4, "write_queue_nums": 8, "force": True},
    "no longer kept": {"read_queue_nums": 4, "write_queue_nums": 4, "attributes": "-reserve.until.done"},
}


@pytest.mark.parametrize(("change", "is_kept"), [*((each, True) for each in CHANGES), ("fewer queues", False)])
def test_the_right_to_create_is_not_enough(change, is_kept):
    @in_cluster(Setup(accounts=True), groups=1)
    async def scenario(cluster, root):
        await root.admin.create_account("web", secret=SECRET, rights=rights_of(send=["bill"], create=["bill"]))
        await root.admin.create_topic("bill", queues=4, until_done=is_kept)
        for _ in range(8):
            await root.send("bill", "job")
        ext = CreateTopicHeader(topic="bill", perm=6, **CHANGES[change]).to_ext()
        async with cluster.connect("web") as web:
            with pytest.raises(Denied):
                await web.admin.session.request("broker-a", RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
        await root.admin.session.request("broker-a", RequestCode.UPDATE_AND_CREATE_TOPIC, ext)

    scenario()

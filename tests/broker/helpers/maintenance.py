"""Helpers that `test_maintenance.py` shares with other tests."""

from __future__ import annotations

import trio

from tests.broker.machines import Cluster, Node, until
from tests.broker.support import open_user
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.group import ChangeMembersHeader

GROUP = "broker-a"


async def change(cluster: Cluster, action: str, node: str, **fields: object) -> None:
    """Request a change at any replica as `trimq admin group` does, retrying transient refusals."""
    header = ChangeMembersHeader(group=GROUP, action=action, node=node, **fields)  # type: ignore[arg-type]
    with trio.fail_after(20):
        while True:
            requested = next(n for n in cluster.nodes if n.broker is not None and f"n{n.number}" != node)
            async with open_user(cluster.world, requested.replica().address) as user:
                response = await user.request(RequestCode.CHANGE_GROUP_MEMBERS, header.to_ext())
            if response.code == ResponseCode.SUCCESS:
                return
            later = (ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE)
            assert response.code in later, response.remark
            await trio.sleep(0.1)


async def replace(cluster: Cluster, node: Node) -> None:
    name = f"n{node.number}"
    await node.stop()
    del cluster.world.disks[f"{name}/{GROUP}"]
    await change(cluster, "remove", name, maintenance=True)
    await node.start()
    status = node.replica().replicator.status()
    await change(
        cluster,
        "add",
        name,
        peer_addr=status.peer_address,
        client_addr=node.replica().address,
        store_uuid=status.store_uuid,
    )
    await change(cluster, "promote", name)
    await until(lambda: name in dict(node.replica().replicator.replicas.voters))

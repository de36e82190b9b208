"""Grants and revocations that run at once all take effect."""

from itertools import product

import trio

from tests.auth.helpers.quotas import with_quotas

ACTIONS = ("Pub", "Sub", "Create")


async def change_at_once(cluster, had, takes):
    """Have one client for each action grant or revoke it on two topics. Return what the revocations report."""
    removed = {}

    async def change(mq, action, take):
        rights = [(f"Topic:{topic}", action) for topic in ("orders", "bills")]
        outcomes = await (mq.admin.revoke if take else mq.admin.grant)("clerk", rights)
        if take and action in had:
            removed[action] = max(len(outcome.changes) for outcome in outcomes)

    async with cluster.connect() as one, cluster.connect() as other, trio.open_nursery() as nursery:
        for mq, action, take in zip((one, one, other), ACTIONS, takes, strict=True):
            nursery.start_soon(change, mq, action, take)
    return removed


@with_quotas(nodes=3, replica_groups=2, topics=1)
async def test_no_change_of_rights_undoes_another(cluster, root, shop):
    await root.admin.create_account("clerk")
    had = set()
    for takes in product((False, True), repeat=len(ACTIONS)):
        removed = await change_at_once(cluster, had, takes)
        wanted = {action for action, take in zip(ACTIONS, takes, strict=True) if not take}
        assert removed == dict.fromkeys(had - wanted, 2)
        for _ in range(2):  # also after the replica groups have exchanged their changes
            rules = (await root.admin.account("clerk")).rules
            found = {(rule.resource, action) for rule in rules for action in rule.actions}
            assert found == set(product(("Topic:orders", "Topic:bills"), wanted))
            await trio.sleep(11)
        had = wanted

"""A simulated cluster with an account that has quotas."""

from dataclasses import replace
from math import inf

import trio

from tests.spec.deployment import SECRET, Deployment, Setup, simulated_tools
from tests.support.bugs import run_simulation
from trimq.admin.accounts import rights_of

RIGHTS = [*rights_of(send=["*"], read=["*"], use=["*"]), ("Topic:*", "Create"), ("Group:*", "Create")]


def with_quotas(nodes=1, config=None, replica_groups=1, **limits):
    """Turn `scenario(cluster, admin, shop's client)` into a test. The admin has created the topic `jobs`."""
    setup = Setup(accounts=True, nodes=nodes)
    settings = setup.settings(groups=replica_groups)
    settings = replace(settings, broker={**settings.broker, "auto_create_topic": True, **(config or {})})

    def decorate(scenario):
        async def main(sim):
            cluster = Deployment(sim, setup)
            await trio.sleep(1)
            async with cluster.connect() as root, cluster.connect("shop") as shop:
                await root.admin.create_account("shop", secret=SECRET, rights=RIGHTS)
                await root.admin.create_topic("jobs", queues=1)
                await root.admin.set_quotas("shop", limits)
                await scenario(cluster, root, shop)

        def test():
            with simulated_tools():
                run_simulation(main, seed=1, settings=settings, limit_s=inf)

        return test

    return decorate

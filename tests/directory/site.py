"""Three replica groups on machines of their own, and what can happen to them."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import trio

from tests.spec.deployment import simulated_tools
from tests.support.bugs import run_simulation
from tests.twins.cluster import SETTINGS, Cluster
from tests.twins.program import LEVEL, Layout
from trimq.client.routes import ROUTE_REFRESH_S
from trimq.errors import TrimqError, first_cause

GROUPS = A, B, C = "broker-a", "broker-b", "broker-c"
PATIENCE_S = 15
"""How long a caller waits, which is more than a client's default timeout."""


def run(scenario, replication="single", groups=GROUPS):
    """Run `scenario(cluster)` and return its result."""
    results = []

    async def main(sim):
        cluster = Cluster(sim, Layout(replication=replication, groups=len(groups), accounts=False, level=LEVEL))
        for _ in groups:
            await cluster.add_group()
        await cluster.wait_until_whole()
        await trio.sleep(3)
        if len(groups) > 1:
            async with sim.client() as mq:
                await mq.admin.move_home(A)
        results.append(await scenario(cluster))

    with simulated_tools():
        run_simulation(main, seed=1, settings=SETTINGS)
    return results[0]


@dataclass(frozen=True)
class Outage:
    group: str | None = None
    """The replica group that is killed."""
    seconds: float = 5
    """The time from then until the calls."""
    restarts_name_servers: bool = False
    """They restart ten seconds before the calls."""
    has_ended: bool = False
    """The replica group is back, and clients have had the time to refresh their routes."""

    @property
    def down(self):
        return None if self.has_ended else self.group

    async def begin(self, cluster):
        for machine in cluster.machines.get(self.group, ()):
            await machine.kill()
        await trio.sleep(self.seconds)
        if self.restarts_name_servers:
            for number in range(SETTINGS.name_servers):
                await cluster.sim.restart_name_server(number)
            await trio.sleep(10)
        if self.has_ended:
            await self.end(cluster)
            await trio.sleep(ROUTE_REFRESH_S)

    async def end(self, cluster):
        for machine in cluster.machines.get(self.group, ()):
            await machine.start()
        await cluster.wait_until_led()
        await trio.sleep(5)


OUTAGES = {
    "none": Outage(),
    "the name servers restart": Outage(restarts_name_servers=True),
    "the first group is down": Outage(A),
    "the last group is down": Outage(C),
    "the first group is down for long": Outage(A, 100),
    "the last group is down for long": Outage(C, 100),
    "a group is down, and the name servers restart": Outage(C, restarts_name_servers=True),
    "a group was down for long": Outage(C, 100, has_ended=True),
}
"""The first group is the home of the directory."""


async def succeeded(calls: dict[object, Callable[[], Awaitable[object]]]) -> set:
    """Make the calls at once, and return the names of those that return in time."""
    found = set()

    async def attempt(name):
        try:
            with trio.move_on_after(PATIENCE_S):
                await calls[name]()
                found.add(name)
        except Exception as error:
            if not isinstance(first_cause(error), TrimqError):
                raise

    async with trio.open_nursery() as nursery:
        for name in calls:
            nursery.start_soon(partial(attempt, name))
    return found

"""The commands of the page on quotas."""

import shlex

from tests.auth.helpers.quotas import with_quotas
from tests.docs.blocks import Block

COMMANDS = Block("reference/quotas", "trimq account quota")


@with_quotas()
async def test_the_commands_set_and_remove_quotas(cluster, root, shop):
    for line in COMMANDS.lines:
        done = await cluster.command(*shlex.split(line)[1:])
        assert done.ok, done.errors
    limits = {use.quota: use.limit for use in await shop.admin.quotas("shop") if use.limit}
    assert limits == {"groups": 50, "send_rate": 5 << 20}

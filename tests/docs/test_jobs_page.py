"""The example of the reference's page on jobs."""

import ast

import trio

from tests.client.helpers.clusters import in_cluster
from tests.docs.blocks import Block
from trimq.app import App

STATUS = Block("reference/jobs", "job = await")


def test_a_failing_job_is_found_and_cancelled(capsys):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app = App(cluster.connect, name="shop")

        @app.task
        async def bill() -> None:
            raise KeyError(42)

        async with app.open():
            job = await bill.options(idempotency_key="order-42").send()
            await trio.sleep(2)
            await eval(compile(STATUS.text, "jobs.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"bill": bill})
            assert (await job.status()).reason == "cancelled"

    scenario()
    assert capsys.readouterr().out.startswith("attempt 1 failed with KeyError: 42, next at ")

"""One command creates the account of the manual's service."""

import importlib
import json
import re
import sys
from pathlib import Path

import pytest
import trio

import trimq
from tests.auth.helpers.quotas import with_quotas
from tests.spec.deployment import SECRET
from trimq.errors import Denied, first_cause

MANUAL = Path(__file__).resolve().parents[2] / "docs/reference/handlers.md"


@pytest.fixture
def _billing(tmp_path, monkeypatch):
    (tmp_path / "manual_billing.py").write_text(re.findall(r"(?s)```python\n(.*?)```", MANUAL.read_text("utf-8"))[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("manual_billing", None)


@pytest.mark.usefixtures("_billing")
@with_quotas()
async def test_the_account_of_an_app_runs_it_and_has_no_other_rights(cluster, root, shop):
    async def account(*words):
        done = await cluster.command("account", *words)
        assert done.ok, done
        return done

    await root.admin.create_topic("orders", queues=1)
    await account("create", "billing", "--app", "manual_billing:app", "--secret", SECRET)
    rules = (await root.admin.account("billing")).rules
    assert {(rule.resource, *sorted(rule.actions)) for rule in rules} == {
        ("Topic:orders", "Sub"),
        ("Topic:bills", "Pub"),
        ("Group:billing", "Create", "Sub"),
    }
    app = sys.modules["manual_billing"].app

    await account("revoke", "billing", "--configure", "billing")
    with pytest.raises((Denied, ExceptionGroup)) as refusal:  # --use alone does not allow it
        async with app.open(lambda: cluster.connect("billing")):
            pass
    await account(*str(first_cause(refusal.value)).partition("trimq account ")[2].split()[:4])

    async with app.open(lambda: cluster.connect("billing")):
        await trio.sleep(5)
        for count in (2, 0):
            await root.send("orders", json.dumps({"item": "lamp", "count": count}))
        await trio.sleep(5)
    assert await root.admin.retry_policy("billing") == trimq.RetryPolicy(max_attempts=3, delays=[1, 10])
    assert [each.what for each in await root.admin.audit("billing")] == ["created or changed consumer group billing"]
    app.on("orders-*-eu", group="europe")(sys.modules["manual_billing"].bill)
    assert not (await cluster.command("account", "create", "wide", "--app", "manual_billing:app")).ok
    assert await root.admin.account("wide") is None
    for topic in ("bills", "%DLQ%billing"):
        assert sum(queue.messages for queue in await root.admin.topic_queues(topic)) == 1


@pytest.mark.usefixtures("_billing")
@with_quotas()
async def test_an_app_that_reads_every_topic_is_warned_of(cluster, root, shop):
    module = importlib.import_module("manual_billing")
    module.app.on("*", group="archive")(module.bill)
    done = await cluster.command("account", "create", "billing", "--app", "manual_billing:app")
    assert "billing will be able to read every topic" in str(done)

"""The service of the reference's page on handlers, with its middleware and resource."""

import runpy
import sys

from tests.docs.blocks import Block

SERVICE = Block("reference/handlers", "from dataclasses")
MIDDLEWARE = Block("reference/handlers", "import logging")


def test_the_service_bills_an_order(mq_app, tmp_path, monkeypatch, caplog) -> None:
    for name, block in {"billing": SERVICE, "more": MIDDLEWARE}.items():
        (tmp_path / f"{name}.py").write_text(block.text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        service = mq_app(runpy.run_path("more.py")["app"])
        service.send("orders", {"item": "lamp", "count": 2})
        service.send("orders", {"item": "lamp", "count": 0})
    finally:
        sys.modules.pop("billing", None)
    assert service.messages("bills", dict) == [{"item": "lamp", "total": 6}]
    assert [letter.reason for letter in service.dead_letters("billing")] == ["nothing to bill"]
    assert "attempt 1 at message" in caplog.text
    assert (tmp_path / "billing.db").exists()

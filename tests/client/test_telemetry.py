"""OpenTelemetry spans, recorded by its SDK."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import anyio
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import trimq
from trimq import Message, blocking, outbox
from trimq.errors import BadRequest


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # set_tracer_provider cannot be undone
    yield lambda: {span.name: span for span in exporter.get_finished_spans()}
    assert not [record for record in caplog.get_records("call") if record.name.startswith("opentelemetry")]


def span(name: str):
    return trace.get_tracer("test").start_as_current_span(name)


def assert_chain(found: dict, *names: str) -> None:
    for parent, child in zip(names, names[1:], strict=False):  # noqa: RUF007
        assert found[child].parent.span_id == found[parent].context.span_id, (parent, child)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_sending_and_processing_follow_the_conventions(mq, spans, backend: str) -> None:
    async def main() -> trimq.Receipt:
        async with trimq.connect(mq.namesrv) as client, client.pop("orders", group="billing") as orders:
            with span("checkout"):
                receipt = await client.send("orders", b"lamp", tag="paid")
            async with await anext(orders):
                with span("bill"):
                    pass
                raise trimq.Retry("later")
            with pytest.raises(BadRequest):
                await client.send("refused", b"", tag="a|b")
            async with client.producer() as producer:
                await producer.send_batch([Message.of("readings", n) for n in range(3)])
            assert not trace.get_current_span().get_span_context().is_valid
            return receipt

    receipt, found = anyio.run(main, backend=backend), spans()
    assert_chain(found, "checkout", "send orders", "process orders", "bill")
    sent, processed = found["send orders"], found["process orders"]
    assert (sent.kind, processed.kind) == (trace.SpanKind.PRODUCER, trace.SpanKind.CONSUMER)
    assert [link.context.span_id for link in processed.links] == [sent.context.span_id]
    assert dict(processed.attributes) == {
        "messaging.system": "rocketmq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "orders",
        "messaging.destination.partition.id": str(receipt.queue.id),
        "messaging.consumer.group.name": "billing",
        "messaging.message.id": receipt.id,
        "messaging.rocketmq.message.tag": "paid",
        "error.type": "Retry",
    }
    assert (sent.status.is_ok, found["send refused"].status.is_ok) == (True, False)
    assert found["send readings"].attributes["messaging.batch.message_count"] == 3


@pytest.mark.parametrize("by_run", [False, True])
def test_the_context_reaches_blocking_code(mq, spans, by_run: bool) -> None:
    def bill(_: blocking.Received) -> None:
        with span("bill"):
            client.send("bills", b"")
        orders.stop()

    with blocking.connect(mq.namesrv) as client, client.subscribe("orders", group="billing") as orders:
        with span("checkout"):
            client.send("orders", b"lamp")
        if by_run:
            orders.run(bill)
        else:
            with orders.get(timeout=60) as order:
                bill(order)
        assert not trace.get_current_span().get_span_context().is_valid
    assert_chain(spans(), "checkout", "send orders", "process orders", "bill", "send bills")
    assert spans()["process orders"].attributes["messaging.consumer.group.name"] == "billing"


def test_the_context_passes_through_the_outbox(mq, spans, tmp_path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        outbox.create(db)
        with db, span("checkout"):
            outbox.put(db, Message.of("orders", {"id": 42}))
    with (
        blocking.connect(mq.namesrv) as client,
        client.subscribe("orders", group="billing") as orders,
        client.outbox(tmp_path / "shop.db"),
        orders.get(timeout=60) as order,
    ):
        assert order.content_type == "application/json"
    assert_chain(spans(), "checkout", "process orders")

"""Helpers that `test_plain_runs.py` shares with other tests."""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from contextlib import suppress
from types import SimpleNamespace

from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import TIMER_QUEUES, TIMER_TOPIC, DelayRouter, Wheel
from broker.deferred.transactions import HALF_TOPIC, Deferral
from broker.log.dedup import stamps
from broker.log.leader_term import AdmissionConfig
from broker.log.plain_sends import PlainSends
from broker.log.requests import PutMessage
from broker.metadata.clients import ClientTable
from broker.metadata.id_window import PERIOD_MS
from broker.metadata.ops import TopicPut
from broker.metadata.topics import MULTI_TAG
from broker.producing.pipeline import Pipeline
from broker.producing.send import SendProcessor
from broker.replication.base import Overloaded
from broker.server.metrics import Counters
from broker.server.request import Refused
from broker.topics.compaction import Compaction
from tests.broker.support import local_config
from tests.support.admission_bench import HOST, Client, Replica
from trimq.errors import ProtocolError
from trimq.wire import header_binary
from trimq.wire.requests import decode_send


class OneId:
    """Always returns the same id, because on the single-send path a send that is refused as busy consumes an id."""

    def new_id(self) -> str:
        return "0" * 32

    def new_ids(self, count: int) -> list[str]:
        return [self.new_id()] * count


class Server:
    """One replica that supports both send paths."""

    def __init__(self, *, runs: bool, segment_bytes: int = 16 << 20, window_ms: int | None = None) -> None:
        window = PERIOD_MS if window_ms is None else window_ms
        config = AdmissionConfig(store_host=HOST, stamp=stamps("r", "c", trace_on=True))
        self.replica = Replica(segment_bytes=segment_bytes, config=config, window_ms=window)
        self.replica.lead()
        self.replica.admission.sends.ids = OneId()
        self.client = Client()
        self.config = local_config(max_message_bytes=3_000)
        self.counters = Counters()
        self.declared: list[str] = []
        """The refusals."""
        admission, clock = self.replica.admission, self.replica.clock
        roomy = SimpleNamespace(closed_to_producers=False)
        state = self.replica.state
        pipeline = Pipeline(
            self.config,
            admission,
            roomy,
            before_store=None,
            defer=Deferral(
                self.config, state, admission, DelayRouter(self.config, admission, clock, Wheel(3_600_000))
            ).defer,
            spend_credit=Compaction(state, roomy, admission, None, clock, self.counters).spend,
        )
        self._single = SendProcessor(admission, self.counters, ClientTable(), pipeline, lambda *_: None)
        self.plain = PlainSends(
            admission.sends,
            self.config,
            pipeline.idle,
            pipeline.over_quota,
            pipeline.checks_keys,
            pipeline.defer_all,
            self.counters.took,
        )
        self._take = self.plain.take if runs else None
        self.batches = 0
        plain_batch = admission.sends.plain_batch

        def counted(head: PutMessage, raw: bytes):
            batch = plain_batch(head, raw) if runs else None
            self.batches += batch is not None
            return batch

        admission.sends.plain_batch = counted
        self.taken = 0
        put_topics(self.replica)

    def serve(self, frames: Sequence[bytes]) -> None:
        """Serve the frames of one read, as the dispatcher does."""
        at = 0
        while at < len(frames):
            taken = self._take(self.client, frames, at) if self._take is not None else 0
            if taken:
                self.taken += taken
                at += taken
                continue
            try:
                self._single.send(decode_send(frames[at]), self.client)
            except (Refused, ProtocolError, Overloaded) as error:
                self.declared.append(str(error))
            at += 1

    def reconnect(self, *, lost: bool) -> None:
        """Replace the client's connection, keeping the responses that it received."""
        self.client.close(lost=lost)
        heard, self.client = self.client.got, Client()
        self.client.got += heard

    def state(self) -> dict[str, object]:
        """Return all state that affects later sends."""
        replica = self.replica
        view, statistics = replica.admission.view, replica.admission.leader_term.statistics
        return {
            "entries": [entry.data for entry in replica.log.entries],
            "answers": list(self.client.got),
            "said": self.declared,
            "next": dict(view.next),
            "ids": dict(view._ids),
            "producers": dict(view.producers),
            "log time": view.log_time,
            "stored": (statistics.stored, statistics.duplicates, statistics.stale, statistics.out_of_sequence),
            "same ids": statistics.same_ids,
            "counted": (self.counters.put_messages, self.counters.put_bytes),
        }


def put_topics(replica: Replica) -> None:
    admission = replica.admission
    admission.put_ops([admission.topic_op("orders", read_queues=4, write_queues=4)])
    admission.put_ops([admission.topic_op("tags", read_queues=2, write_queues=2, filter_type=MULTI_TAG)])
    admission.put_ops([admission.topic_op("shrunk", read_queues=4, write_queues=1)])
    for name, queues in (HALF_TOPIC, 1), (TIMER_TOPIC, TIMER_QUEUES), (DELAY_TOPIC, 3):
        admission.put_ops([admission.topic_op(name, read_queues=queues, write_queues=queues)])
    replica.flush()
    assert isinstance(admission.topic_op("orders", read_queues=4, write_queues=4), TopicPut)


def frame(
    ext: dict[str, object] | None = None,
    *,
    body: bytes = b"body",
    top: dict[str, object] | None = None,
    form: str = "utf8",
    **fields: object,
) -> bytes:
    """Return a send as Java writes it, with these ext and header fields overridden. None omits a field."""
    fill: dict[str, object] = {
        "a": "pg", "b": "orders", "c": "TBW102", "d": "4", "e": "1", "f": "0", "g": "1700000000123", "h": "0",
        "i": "WAIT\x01true\x02", "j": "0", "k": "false", "m": "false", **(ext or {}), **fields,
    }  # fmt: skip
    header: dict[str, object] = {
        "code": 310,
        "extFields": {key: value for key, value in fill.items() if value is not None},
        "flag": 0,
        "language": "JAVA",
        "opaque": 7,
        "serializeTypeCurrentRPC": "JSON",
        "version": 453,
        **(top or {}),
    }
    given = {key: value for key, value in header.items() if value is not None}
    if form == "binary":
        with suppress(struct.error, KeyError, AttributeError):  # values that only JSON can hold
            texts = {key: str(value) for key, value in given["extFields"].items()}
            fixed = given["code"], given["opaque"], given["flag"], given["version"]
            raw = header_binary.encode_header(*fixed, 0, given.get("remark", ""), texts)
            return (1 << 24 | len(raw)).to_bytes(4, "big") + raw + body
    text = json.dumps(given, separators=(",", ":"), ensure_ascii=form == "escaped").encode(errors="surrogatepass")
    return len(text).to_bytes(4, "big") + text + body

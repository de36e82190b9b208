"""RocketMQ's clients and frameworks with no setting but the address, against servers without a certificate."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.interop.bench import bodies, cluster_for_clients, create_topic, send, stored
from tests.interop.chromium import Unavailable
from tests.interop.drivers import GRPC, Program, ThirdPartyClient, java_program
from tests.interop.table import FAILED, PASSED, Row, record
from trimq import blocking
from trimq.standalone import BrokerThread, standalone_config

pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]

MESSAGES = 100
WAIT_S = 90
FEATURE = "send + consume, default settings"
CLIENTS = [each for each in GRPC if each.push]
STARTERS = [
    ThirdPartyClient("rocketmq-spring-boot-starter (Java)", "2.3.4", partial(java_program, "spring", "interop.Spring")),
    ThirdPartyClient(
        "rocketmq-v5-client-spring-boot-starter (Java, gRPC)",
        "2.3.1",
        partial(java_program, "spring5", "interop.Spring5"),
    ),
]
STREAMS = ThirdPartyClient("rocketmq-streams (Java)", "1.1.1", partial(java_program, "streams", "interop.WordCount"))


def short_name(client: ThirdPartyClient) -> str:
    return client.name.split()[0]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """Starts a client's program, which is stopped after the test."""
    with ExitStack() as stack:

        def start(client: ThirdPartyClient, *arguments: object) -> Program:
            try:
                return stack.enter_context(closing(Program(client.command(), tmp_path, *arguments)))
            except Unavailable as error:
                pytest.skip(str(error))

        yield start


@pytest.fixture
def namesrv() -> Iterator[str]:
    with BrokerThread() as server:
        create_topic(server.namesrv, "orders")
        yield server.namesrv


def check_received(client: ThirdPartyClient, consumer: Program) -> None:
    wanted = set(bodies(MESSAGES))
    got = set(consumer.deliveries(wanted, WAIT_S))
    result = PASSED if got == wanted else FAILED
    record(
        Row(
            client=client.name,
            version=client.version,
            feature=FEATURE,
            result=result,
            messages=MESSAGES,
            lost=len(wanted - got),
        )
    )
    assert got == wanted


@pytest.mark.parametrize("client", CLIENTS, ids=short_name)
def test_a_grpc_client_needs_only_the_endpoint(
    client: ThirdPartyClient, namesrv: str, start: Callable[..., Program]
) -> None:
    consumer = start(client, "push", namesrv, "orders", "billing")
    assert start(client, "send", namesrv, "orders", MESSAGES).until("done", WAIT_S)["failed"] == []
    check_received(client, consumer)


@pytest.mark.parametrize("client", CLIENTS, ids=short_name)
def test_a_grpc_client_stays_in_its_namespace(
    client: ThirdPartyClient, start: Callable[..., Program], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLIENT_NAMESPACE", "live")
    with BrokerThread(configure=replace(standalone_config(), isolate_namespaces=True)) as server:
        for topic in ("orders", "live%orders"):
            create_topic(server.namesrv, topic)
        send(server.namesrv, "orders", ["of no namespace"])
        consumer = start(client, "push", server.namesrv, "orders", "billing")
        assert start(client, "send", server.namesrv, "orders", MESSAGES).until("done", WAIT_S)["failed"] == []
        wanted = set(bodies(MESSAGES))
        assert set(consumer.deliveries(wanted, WAIT_S)) == stored(server.namesrv, "live%orders").bodies == wanted
        deadline = time.monotonic() + WAIT_S
        with blocking.connect(server.namesrv) as mq:
            while mq.admin.lag("live%billing").messages:
                assert time.monotonic() < deadline, "acknowledgements do not reach the namespace's consumer group"
                time.sleep(0.2)


@pytest.mark.parametrize("starter", STARTERS, ids=short_name)
def test_a_spring_application_sends_and_listens(
    starter: ThirdPartyClient, namesrv: str, start: Callable[..., Program]
) -> None:
    application = start(starter, "run", namesrv, MESSAGES)
    application.until("done", WAIT_S)
    check_received(starter, application)


def wait_until_reading(job: Program, namesrv: str) -> None:
    """Send a word to all 8 queues until the job counts 8. It skips what was sent before it started reading a queue."""
    for attempt in range(WAIT_S // 3):
        send(namesrv, "lines", [f"probe{attempt}"] * 8)
        if (counted := f"(key=probe{attempt}, value=8)") in job.deliveries({counted}, 3):
            return
    raise AssertionError("the job computes nothing")


def test_streams_counts_words_at_its_first_start(tmp_path: Path, start: Callable[..., Program]) -> None:
    """The job creates static topics and then updates them. With two replica groups, each has half of their queues."""
    lines = [f"w{number % 7} w{number % 11} all" for number in range(MESSAGES)]
    counts = Counter(word for line in lines for word in line.split())
    with cluster_for_clients(tmp_path / "cluster", groups=2) as cluster:
        create_topic(cluster.namesrv_address, "lines")
        job = start(STREAMS, "run", cluster.namesrv_address)
        wait_until_reading(job, cluster.namesrv_address)
        send(cluster.namesrv_address, "lines", lines)
        printed = job.deliveries({f"(key={word}, value={count})" for word, count in counts.items()}, WAIT_S)
    found = {word: int(count) for word, count in re.findall(r"key=(w\d+|all), value=(\d+)", "\n".join(printed))}
    result = PASSED if found == counts else FAILED
    feature = "word count at the first start"
    record(Row(client=STREAMS.name, version=STREAMS.version, feature=feature, result=result, messages=MESSAGES))
    assert found == counts

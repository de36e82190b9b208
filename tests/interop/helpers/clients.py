"""Helpers that `test_clients.py` shares with other tests."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from tests.interop.bench import Killer, create_topic, stored
from tests.interop.drivers import Program, ThirdPartyClient
from tests.interop.table import FAILED, PASSED, Row, record
from trimq.testing.local_cluster import LocalCluster

MESSAGES = 10_000
KILLS = 3


def send_and_push(
    client: ThirdPartyClient, command: list[str], cluster: LocalCluster, home: Path, how: str = ""
) -> None:
    """Send and consume while leaders are killed. Record both rows, with `how` appended to their features."""
    namesrv, topic = cluster.namesrv_address, "foreign"
    create_topic(namesrv, topic)
    killer = Killer(cluster)
    consumer = Program(command, home, "push", namesrv, topic, "readers", MESSAGES, 600)
    programs = [consumer]
    led = 0
    try:
        consumer.until("started", 60)
        producer = Program(command, home, "send", namesrv, topic, MESSAGES)
        programs.append(producer)
        for number in range(KILLS):
            producer.until("sent", 120, count=MESSAGES * (number + 1) // (KILLS + 1))
            killer.kill()
            led = max(led, killer.led)
        failed = set(producer.until("done", 200)["failed"])
        killer.healed()
        there = stored(namesrv, topic)
        got = consumer.deliveries(there.bodies, 120)
    finally:
        for program in programs:
            program.close()
        killer.returned()
    acked = {f"body-{n}" for n in range(MESSAGES)} - failed
    lost, inside, elsewhere = len(acked - there.bodies), there.twice_in_one_group, there.twice_elsewhere
    notes = [client.note, *(f"{count} x {text[:60]}" for text, count in Counter(producer.errors).most_common(2))]
    if failed and led == len(cluster.groups):
        notes.append(
            "a killed node led all groups, so that no try could succeed before the client's next look at the route"
        )
    if elsewhere:
        notes.append(f"{elsewhere} sent again by the client to another broker")
    record(
        Row(
            client=client.name,
            version=client.version,
            feature=f"send, leader kills{how}",
            result=FAILED if lost else PASSED,
            messages=len(acked),
            kills=killer.kills,
            lost=lost,
            twice=inside,
            errors=len(failed),
            note="; ".join(note for note in notes if note),
        )
    )
    unseen = len(there.bodies - set(got))
    record(
        Row(
            client=client.name,
            version=client.version,
            feature=f"push with tags, leader kills{how}",
            result=FAILED if unseen else PASSED,
            messages=len(set(got)),
            kills=killer.kills,
            lost=unseen,
            errors=0,
            note=f"{len(got) - len(set(got))} delivered again",
        )
    )
    assert not lost
    assert not inside or client.note, "a message with a unique id is stored once in its group"
    assert not there.bodies - acked - failed, "nothing that was not sent"
    assert not unseen, f"{unseen} stored messages were never delivered"

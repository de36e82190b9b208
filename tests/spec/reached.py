"""Counts the situations that programs have reached. A campaign that never reached one says nothing about it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from broker.replication.member_changes import Balance
from tests.sim.bug import replaced
from trimq.client.acks import AckBatcher
from trimq.client.lease import Lease
from trimq.client.pop_consumer import PopConsumer

REQUIRED = (
    "prefetches",
    "extensions",
    "batched acknowledgements",
    "concurrent handlers",
    "several members",
    "outages",
    "faults during sends",
    "master-slave",
    "leader balancing",
    "one replica group down",
    "time limits",
    "killed workers",
    "pauses",
    "clones",
    "retry delays",
    "priorities",
    "exact lags",
)
"""What a campaign of programs with workers must reach."""
REQUIRED_OF_LITE = ("expired lite messages",)
"""What a campaign of programs with lite topics must reach."""


@contextmanager
def counting(reached: Counter[str]) -> Iterator[None]:
    """Count what pop consumers and leaders do in the background."""

    def arrivals(arrived):
        def counted(self, group, topic, wanted, found, *, prefetched):
            reached["prefetches"] += prefetched and bool(found)
            arrived(self, group, topic, wanted, found, prefetched=prefetched)

        return counted

    def extensions(prolong):
        async def counted(self):
            before = self.expires
            await prolong(self)
            reached["extensions"] += self.expires > before

        return counted

    def batches(send):
        async def counted(self, messages, deadline, **options):
            confirmed = await send(self, messages, deadline, **options)
            reached["batched acknowledgements"] += len(confirmed)
            return confirmed

        return counted

    def transfers(tried):
        def counted(self, now):
            reached["leader balancing"] += 1
            tried(self, now)

        return counted

    with (
        replaced(Balance, "tried", transfers),
        replaced(PopConsumer, "_arrived", arrivals),
        replaced(Lease, "prolong", extensions),
        replaced(AckBatcher, "send", batches),
    ):
        yield

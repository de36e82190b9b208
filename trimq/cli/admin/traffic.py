"""`trimq admin statsAll`, `brokerConsumeStats`: what goes through topics, and where consumer groups are late."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from functools import partial

import click

from trimq.cli.admin.consumer import Lag, lags_of, progress_at
from trimq.cli.admin.session import Session, broker_option, cluster_option, in_parallel, leaders, open_session
from trimq.cli.admin.topic import known_route, readers_of
from trimq.cli.output import json_option, namesrv_option, print_json, print_table, progress, run_async
from trimq.message.names import is_derived, is_reserved, is_system_topic
from trimq.wire.body.stats import BrokerStatsData, read_consume_stats_list
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import StatsDataHeader

__all__ = ["Traffic", "broker_consume_stats", "counted", "stats_all", "traffic"]


@dataclass(frozen=True, slots=True)
class Traffic:
    """A topic and one consumer group of it, over all brokers."""

    topic: str
    group: str | None
    """None: nobody reads the topic."""
    behind: int
    in_per_s: float
    """Over the last minute."""
    out_per_s: float
    in_day: int
    """Messages within 24 hours, or since the broker started."""
    out_day: int


@click.command("statsAll")
@namesrv_option
@click.option("-t", "--topic", help="Only this topic.")
@click.option("-a", "--active", is_flag=True, help="Only topics with messages within 24 hours.")
@json_option
def stats_all(namesrv: str, topic: str | None, active: bool, as_json: bool) -> None:
    """What came and went by topic and consumer group, and which topics nobody reads."""
    run_async(partial(_stats_all, namesrv, topic, active, as_json))


async def _stats_all(namesrv: str, topic: str | None, active: bool, as_json: bool) -> None:
    async with open_session(namesrv) as session:
        topics = [topic] if topic else [each for each in await session.topics() if not _internal(each)]
        at = await session.leaders()
        with progress("asking", len(topics)) as moved:

            async def one(name: str) -> list[Traffic]:
                found = await traffic(session, name, at)
                moved(1)
                return found

            found = await in_parallel(topics, one)
    rows = [row for each in found for row in each if not active or row.in_day or row.out_day]
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["topic", "group", "behind", "in/s", "out/s", "in 24 h", "out 24 h"],
        [
            [r.topic, r.group or "(none)", r.behind, f"{r.in_per_s:.1f}", f"{r.out_per_s:.1f}", r.in_day, r.out_day]
            for r in rows
        ],
    )


def _internal(topic: str) -> bool:
    return is_derived(topic) or is_system_topic(topic) or is_reserved(topic) or topic.endswith("_REPLY_TOPIC")


async def traffic(session: Session, topic: str, at: dict[str, str]) -> list[Traffic]:
    """One row for each consumer group of a topic, or one without; `at`: broker name to address of its leader."""
    having = {queues.brokerName for queues in (await known_route(session, topic)).queueDatas}
    addresses = [address for name, address in at.items() if name in having]
    came, came_day = await counted(session, "TOPIC_PUT_NUMS", topic, addresses)
    readers = await in_parallel(addresses, partial(readers_of, session, topic))

    async def one(group: str) -> Traffic:
        went, went_day = await counted(session, "GROUP_GET_NUMS", f"{topic}@{group}", addresses)
        stats = await in_parallel(addresses, partial(progress_at, session, group, topic))
        behind = sum(lag.behind for part in stats if part is not None for lag in lags_of(part) if lag.topic == topic)
        return Traffic(topic, group, behind, came, went, came_day, went_day)

    groups = sorted({group for each in readers for group in each})
    return await in_parallel(groups, one) or [Traffic(topic, None, 0, came, 0.0, came_day, 0)]


async def counted(session: Session, name: str, key: str, addresses: list[str]) -> tuple[float, int]:
    """Messages per second now, and within a day, at all these brokers."""
    ext = StatsDataHeader(stats_name=name, stats_key=key).to_ext()
    rate, day = 0.0, 0
    for address in addresses:
        answer = await session.ask(
            address,
            RequestCode.VIEW_BROKER_STATS_DATA,
            ext,
            ok=(ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR),  # the second: nothing was counted yet
        )
        if answer.code == ResponseCode.SUCCESS:
            told = BrokerStatsData.from_json(answer.body)
            rate += told.statsMinute.tps
            day += told.statsDay.sum
    return rate, day


@click.command("brokerConsumeStats")
@namesrv_option
@cluster_option
@broker_option
@click.option("-l", "--level", type=click.IntRange(0), default=0, help="Only queues with at least so many to come.")
@json_option
def broker_consume_stats(namesrv: str, cluster: str | None, broker: str | None, level: int, as_json: bool) -> None:
    """Consumer groups of a broker queue by queue, those furthest behind first."""
    run_async(partial(_consume_stats, namesrv, cluster, broker, level, as_json))


async def _consume_stats(namesrv: str, cluster: str | None, broker: str | None, level: int, as_json: bool) -> None:
    async with open_session(namesrv) as session:

        async def one(address: str) -> list[tuple[str, Lag]]:
            answer = await session.ask(address, RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"})
            groups = read_consume_stats_list(answer.body)
            return [(group, lag) for group, listed in groups.items() for part in listed for lag in lags_of(part)]

        told = await in_parallel((await leaders(session, cluster, broker)).values(), one)
    late = [(group, lag) for each in told for group, lag in each if lag.behind >= level]
    late.sort(key=lambda row: (-row[1].behind, row))
    if as_json:
        print_json([{"group": group, **asdict(lag)} for group, lag in late])
        return
    print_table(
        ["group", "topic", "broker", "queue", "behind", "last consumed (UTC)"],
        [[group, lag.topic, lag.broker, lag.queue, lag.behind, lag.last_time] for group, lag in late],
    )
    click.echo(f"{sum(lag.behind for _, lag in late)} messages behind in all")

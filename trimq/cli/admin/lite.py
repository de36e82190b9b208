"""mqadmin's commands for lite topics, built on `trimq.admin.lite`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

import click
import msgspec

from trimq.admin import lite
from trimq.admin.session import Session, open_session
from trimq.cli.admin.common import broker_option, cluster_option
from trimq.cli.output import fail, json_option, namesrv_option, print_json, print_table, run_async
from trimq.wire.body.lite import BrokerLiteInfo, LiteClientInfo, LiteGroupInfo, LiteTopicInfo, ParentTopicInfo

__all__ = ["broker_info", "client_info", "dispatch", "group_info", "parent_info", "topic_info"]

T = TypeVar("T")
Show = Callable[[Mapping[str, T]], None]

parent_option = click.option("-p", "--parentTopic", "topic", required=True, metavar="TOPIC", help="Parent topic.")
group_option = click.option("-g", "--group", required=True, metavar="GROUP", help="Consumer group.")


def _query(namesrv: str, call: Callable[[Session], Awaitable[T]], show: Callable[[T], None], as_json: bool) -> None:
    async def run() -> None:
        async with open_session(namesrv) as session:
            found = await call(session)
        if as_json:
            print_json(msgspec.to_builtins(found))
        else:
            show(found)

    run_async(run)


def _table(columns: Mapping[str, Callable[[T], object]]) -> Show[T]:
    """Return a function that prints one row per replica group."""
    return lambda found: print_table(
        ["broker", *columns], [[name, *(cell(each) for cell in columns.values())] for name, each in found.items()]
    )


@click.command("getBrokerLiteInfo")
@namesrv_option
@cluster_option
@broker_option
@json_option
def broker_info(namesrv: str, cluster: str | None, broker: str | None, as_json: bool) -> None:
    """Count the lite topics and their subscriptions in each replica group."""
    show: Show[BrokerLiteInfo] = _table(
        {
            "parent topics": lambda each: " ".join(each.topicMeta),
            "lite topics": lambda each: each.currentLmqNum,
            "subscriptions": lambda each: each.liteSubscriptionCount,
            "in flight": lambda each: each.orderInfoCount,
        }
    )
    _query(namesrv, lambda session: lite.broker_info(session, cluster, broker), show, as_json)


@click.command("getParentTopicInfo")
@namesrv_option
@parent_option
@json_option
def parent_info(namesrv: str, topic: str, as_json: bool) -> None:
    """Show a parent topic's lite topic count, expiration and consumer groups."""
    show: Show[ParentTopicInfo] = _table(
        {
            "lite topics": lambda each: each.liteTopicCount,
            "expiration": lambda each: f"{each.ttl} min" if each.ttl > 0 else "never",
            "consumer groups": lambda each: " ".join(each.groups),
        }
    )
    _query(namesrv, lambda session: lite.parent_info(session, topic), show, as_json)


@click.command("getLiteTopicInfo")
@namesrv_option
@parent_option
@click.option("-l", "--liteTopic", "name", required=True, metavar="NAME", help="Lite topic.")
@json_option
def topic_info(namesrv: str, topic: str, name: str, as_json: bool) -> None:
    """Show a lite topic's message count, offsets in the parent's queue, and subscribers."""
    show: Show[LiteTopicInfo] = _table(
        {
            "messages": lambda each: each.messageCount,
            "first offset": lambda each: each.topicOffset.minOffset,
            "end": lambda each: each.topicOffset.maxOffset,
            "subscribers": lambda each: " ".join(f"{it.group}:{it.clientId}" for it in each.subscriber),
        }
    )
    _query(namesrv, lambda session: lite.topic_info(session, topic, name), show, as_json)


@click.command("getLiteClientInfo")
@namesrv_option
@parent_option
@group_option
@click.option(
    "-c", "--clientId", "client_id", required=True, metavar="ID", help="Client id, as shown by getLiteTopicInfo."
)
@json_option
def client_info(namesrv: str, topic: str, group: str, client_id: str, as_json: bool) -> None:
    """List up to 10,000 lite topics that a client subscribes to."""

    async def known(session: Session) -> dict[str, LiteClientInfo]:
        found = await lite.client_info(session, topic, group, client_id)
        if all(each.liteTopicCount < 0 for each in found.values()):
            fail(f"consumer group {group} has no client {client_id}")
        return found

    show: Show[LiteClientInfo] = _table(
        {
            "subscriptions": lambda each: max(each.liteTopicCount, 0),
            "lite topics": lambda each: " ".join(each.liteTopicSet),
        }
    )
    _query(namesrv, known, show, as_json)


@click.command("getLiteGroupInfo")
@namesrv_option
@parent_option
@group_option
@click.option("-l", "--liteTopic", "name", default="", metavar="NAME", help="Only this lite topic.")
@click.option("-k", "--topK", "top", type=click.IntRange(1, 100), default=20, help="Lite topics to list per broker.")
@json_option
def group_info(namesrv: str, topic: str, group: str, name: str, top: int, as_json: bool) -> None:
    """Show a consumer group's lag and its most lagging lite topics."""
    show: Show[LiteGroupInfo] = _table(
        {
            "lag": lambda each: each.totalLagCount,
            "largest": lambda each: " ".join(f"{it.liteTopic}:{it.lagCount}" for it in each.lagCountTopK),
        }
    )
    _query(namesrv, lambda session: lite.group_info(session, topic, group, name, top), show, as_json)


@click.command("triggerLiteDispatch")
@namesrv_option
@parent_option
@group_option
@json_option
def dispatch(namesrv: str, topic: str, group: str, as_json: bool) -> None:
    """Check all of a consumer group's lite topics for messages now.

    Normal delivery does not require this.
    """
    show: Show[int] = _table({"lite topics with a message ready": str})
    _query(namesrv, lambda session: lite.dispatch(session, topic, group), show, as_json)

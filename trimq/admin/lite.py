"""Admin queries for lite topics. Each is sent to the leader of every replica group that has the parent topic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from trimq.admin.session import Session, leaders
from trimq.errors import NoRoute
from trimq.wire.body.base import Body
from trimq.wire.body.lite import BrokerLiteInfo, LiteClientInfo, LiteGroupInfo, LiteTopicInfo, ParentTopicInfo
from trimq.wire.codes import RequestCode
from trimq.wire.headers.lite import LiteClientHeader, LiteGroupHeader, LiteTopicHeader

__all__ = ["broker_info", "client_info", "dispatch", "group_info", "parent_info", "topic_info"]

B = TypeVar("B", bound=Body)


async def broker_info(session: Session, cluster: str | None, broker: str | None) -> dict[str, BrokerLiteInfo]:
    """Return the lite topic totals of each replica group."""
    return {
        name: BrokerLiteInfo.from_json((await session.request(address, RequestCode.GET_BROKER_LITE_INFO)).body)
        for name, address in (await leaders(session, cluster, broker)).items()
    }


async def parent_info(session: Session, parent: str) -> dict[str, ParentTopicInfo]:
    return await _query(session, parent, RequestCode.GET_PARENT_TOPIC_INFO, {"topic": parent}, ParentTopicInfo)


async def topic_info(session: Session, parent: str, name: str) -> dict[str, LiteTopicInfo]:
    header = LiteTopicHeader(parent_topic=parent, lite_topic=name)
    return await _query(session, parent, RequestCode.GET_LITE_TOPIC_INFO, header.to_ext(), LiteTopicInfo)


async def client_info(session: Session, parent: str, group: str, client_id: str) -> dict[str, LiteClientInfo]:
    header = LiteClientHeader(parent_topic=parent, group=group, client_id=client_id, max_count=10_000)
    return await _query(session, parent, RequestCode.GET_LITE_CLIENT_INFO, header.to_ext(), LiteClientInfo)


async def group_info(session: Session, parent: str, group: str, name: str, top: int) -> dict[str, LiteGroupInfo]:
    """Return a consumer group's lag in one lite topic or, if `name` is empty, its total and the `top` largest."""
    header = LiteGroupHeader(group=group, lite_topic=name, top_k=top)
    return await _query(session, parent, RequestCode.GET_LITE_GROUP_INFO, header.to_ext(), LiteGroupInfo)


async def dispatch(session: Session, parent: str, group: str) -> dict[str, int]:
    """Trigger a check of a consumer group's lite topics. Returns how many have a message ready, by replica group."""
    return {
        name: int((await session.request(at, RequestCode.TRIGGER_LITE_DISPATCH, {"group": group})).ext.get("ready", 0))
        for name, at in (await _leaders(session, parent)).items()
    }


async def _query(session: Session, parent: str, code: int, ext: Mapping[str, str], kind: type[B]) -> dict[str, B]:
    return {
        name: kind.from_json((await session.request(address, code, ext)).body)
        for name, address in (await _leaders(session, parent)).items()
    }


async def _leaders(session: Session, parent: str) -> dict[str, str]:
    await session.require_all(topic=parent)
    route = await session.route(parent)
    if route is None:
        raise NoRoute(f"topic {parent} does not exist", advice="see trimq topic list")
    names = {each.brokerName for each in route.queueDatas}
    return {name: at for name, at in (await session.leaders(topic=parent)).items() if name in names}

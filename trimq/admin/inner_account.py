"""Detection of brokers that have no credentials for other replica groups although authentication is enabled."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from trimq.admin.session import Session, in_parallel
from trimq.errors import TrimqError
from trimq.wire.body.route import KVTable
from trimq.wire.codes import RequestCode

__all__ = ["REMEDY", "find_stranded", "lacks_account", "stats_or_empty", "stranded_groups"]

REMEDY = "set the same innerClientAuthenticationCredentials on all brokers, then restart them one at a time"

Figures = Mapping[str, str]


async def stats_or_empty(session: Session, address: str) -> Figures:
    """Return a replica's statistics, which are empty if it does not respond."""
    try:
        return KVTable.from_json((await session.request(address, RequestCode.GET_BROKER_RUNTIME_INFO)).body).table
    except TrimqError:
        return {}


def lacks_account(figures: Figures) -> bool:
    """Return whether a replica has authentication enabled but no `innerClientAuthenticationCredentials`."""
    return figures.get("accountsOn") == "true" and figures.get("innerAccount") == "false"


def stranded_groups(replicas: Iterable[tuple[str, Figures]]) -> list[str]:
    """Return the replica groups that share logical topics with others but cannot authenticate to them."""
    logical = [(group, figures) for group, figures in replicas if int(figures.get("logicalTopics", 0))]
    if len({group for group, _ in logical}) < 2:
        return []
    return sorted({group for group, figures in logical if lacks_account(figures)})


async def find_stranded(session: Session) -> list[str]:
    """Return `stranded_groups` for the replicas that are registered and responding."""
    groups = (await session.cluster()).brokerAddrTable
    places = [(name, address) for name, group in groups.items() for address in group.brokerAddrs.values()]
    figures = await in_parallel(places, lambda place: stats_or_empty(session, place[1]))
    return stranded_groups((name, each) for (name, _), each in zip(places, figures, strict=True))

"""Decides for which connection a change of lite subscriptions counts."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

import trio

from broker.config import BrokerConfig
from broker.server.request import Request
from broker.topics.owners import Owners
from trimq.remoting.listening import host_of
from trimq.wire.headers.lite import ORIGIN

__all__ = ["client_address"]

ROUTE_WAIT_S: Final = 0.5


async def client_address(request: Request, topic: str, config: BrokerConfig, owners: Owners) -> str:
    """Return the request's `origin` if a name server or a broker of the topic sent it, or else the sender's address."""
    peer = request.reply.peer
    origin = request.ext.get(ORIGIN, peer)
    if origin == peer or config.address_page or _may_be_one_of(peer, config.namesrv):
        return origin
    with trio.move_on_after(ROUTE_WAIT_S):
        groups = (await owners.route(topic)).brokerDatas
        if _may_be_one_of(peer, (address for group in groups for address in group.brokerAddrs.values())):
            return origin
    return peer


def _may_be_one_of(peer: str, servers: Iterable[str]) -> bool:
    """Return whether a connection may come from one of these servers. One with a host name may have any address."""
    for host in map(host_of, servers):
        try:
            server = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
            sender = ipaddress.ip_address(host_of(peer))
        except ValueError:
            return True
        if server == sender or (server.is_loopback and sender.is_loopback):
            return True
    return False

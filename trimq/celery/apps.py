"""The task queues that this process's Celery apps configure.

Brokers store no bindings. A sender that names only an exchange and a routing key, as every retry does, has not declared
the queue that they lead to, so its bindings are taken from the configuration.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from celery._state import _get_active_apps
from kombu.common import Broadcast
from kombu.utils.url import parse_url

from trimq.celery.settings import DEFAULT_PORT

__all__ = ["Configured", "ConfiguredBinding", "addresses_of"]


@dataclass(frozen=True, slots=True)
class ConfiguredBinding:
    exchange: str
    kind: str
    key: str
    queue: Any
    """The `kombu.Queue`."""


class Configured:
    """The bindings of the apps that use the same broker and virtual host as one connection."""

    def __init__(self, connection: Any) -> None:
        self._addresses = addresses_of(connection)
        self._by_app: WeakKeyDictionary[Any, list[ConfiguredBinding]] = WeakKeyDictionary()

    def bindings(self, exchange: str) -> list[ConfiguredBinding]:
        # An app that has not loaded its queues is not in use, and its configuration may be incomplete.
        apps = [app for app in tuple(_get_active_apps()) if "amqp" in vars(app) and "queues" in vars(app.amqp)]
        for app in apps:
            if app not in self._by_app:
                self._by_app[app] = _bindings(app) if self._is_used_by(app) else []
        return [binding for app in apps for binding in self._by_app[app] if binding.exchange == exchange]

    def _is_used_by(self, app: Any) -> bool:
        urls = (app.conf.broker_read_url, app.conf.broker_write_url)
        if "trimq" not in f"{urls} {app.conf.broker_transport}":
            return False
        used = addresses_of(app.connection_for_read()) | addresses_of(app.connection_for_write())
        return not self._addresses.isdisjoint(used)


def addresses_of(connection: Any) -> frozenset[tuple[object, ...]]:
    """Return the brokers that a connection uses or fails over to, each with the connection's virtual host.

    kombu fills in the defaults only when it clones a connection.
    """
    hosts = [(url["hostname"], url["port"]) for url in map(parse_url, connection.alt)]
    virtual_host, namesrv = connection.virtual_host or "/", str(connection.transport_options.get("namesrv"))
    return frozenset(
        (host or "localhost", port or DEFAULT_PORT, virtual_host, namesrv)
        for host, port in [(connection.hostname, connection.port), *hosts]
    )


def _bindings(app: Any) -> list[ConfiguredBinding]:
    """Return the bindings of `task_queues`. Queues that a worker adds later are unknown to its pool's processes."""
    found = []
    for queue in app.amqp.Queues(app.conf.task_queues).values():
        for binding in () if isinstance(queue, Broadcast) else queue.bindings or [queue]:
            if binding.exchange is not None and binding.exchange.name:
                found.append(
                    ConfiguredBinding(binding.exchange.name, binding.exchange.type, binding.routing_key, queue)
                )
    return found

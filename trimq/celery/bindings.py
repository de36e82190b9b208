"""The task queues and bindings that this process has declared.

kombu keeps them per connection, but Celery sends each task through any connection of its pool. They survive a fork, so
there is no lock: threads change a dict in single operations, and iterate over copies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any
from weakref import WeakValueDictionary

from trimq.celery.notices import warn_once
from trimq.celery.routing import Declaration, matcher

__all__ = ["TaskBindings", "bindings_at"]


class TaskBindings:
    """The declarations for one broker and virtual host."""

    def __init__(self) -> None:
        self.kinds: dict[str, str] = {}
        """The type of each exchange that a task queue was bound to."""
        self.declared: dict[str, Declaration] = {}
        """The settings of each task queue."""
        self._by_exchange: dict[str, dict[tuple[str, str], Callable[[str], bool]]] = {}
        """Exchange → (queue, binding key) → its test of routing keys."""
        self._transports: WeakValueDictionary[int, Any] = WeakValueDictionary()

    def connect(self, transport: Any) -> None:
        self._transports[id(transport)] = transport

    def disconnect(self, transport: Any) -> None:
        """Forget the temporary queues that end with a connection, or leave them to another that has declared them."""
        self._transports.pop(id(transport), None)
        owned, transport.owned_queues = transport.owned_queues.copy(), set()
        for queue in owned:
            if not self.declared.get(queue, Declaration()).temporary:
                continue  # a feed, or declared as durable since
            others = [other for other in self._connected() if queue in other.declared or queue in other.owned_queues]
            if others:
                others[0].owned_queues.add(queue)
            else:
                self.delete_queue(queue)

    def bind(self, queue: str, exchange: str, key: str, kind: str) -> None:
        if (earlier := self.kinds.get(exchange, kind)) != kind:
            warn_once(f"the exchange {exchange!r} is declared as both {earlier} and {kind}, so tasks may be misrouted")
        self.kinds[exchange] = kind
        self._by_exchange.setdefault(exchange, {})[queue, key] = matcher(kind, key)

    def unbind(self, queue: str, exchange: str, key: str) -> None:
        self._by_exchange.get(exchange, {}).pop((queue, key), None)
        self._clear_declaration_caches()

    def delete_queue(self, queue: str) -> None:
        for bindings in self._by_exchange.copy().values():
            for binding in [binding for binding in bindings.copy() if binding[0] == queue]:
                bindings.pop(binding, None)
        self.declared.pop(queue, None)
        for transport in self._connected():
            if queue not in transport.feeds:
                transport.declared.pop(queue, None)
                transport.owned_queues.discard(queue)
        self._clear_declaration_caches()

    def delete_exchange(self, exchange: str) -> None:
        self.kinds.pop(exchange, None)
        self._by_exchange.pop(exchange, None)
        for transport in self._connected():
            transport.state.exchanges.pop(exchange, None)
        self._clear_declaration_caches()

    def has(self, queue: str, exchange: str, key: str) -> bool:
        return (queue, key) in self._by_exchange.get(exchange, ())

    def of(self, exchange: str) -> list[tuple[str, str]]:
        """Return the queue and key of each binding."""
        return list(self._by_exchange.get(exchange, {}).copy())

    def queues(self, exchange: str, key: str) -> list[str]:
        """Return the queues that a routing key leads to."""
        bindings = self._by_exchange.get(exchange, {}).copy()
        return sorted({queue for (queue, _), matches in bindings.items() if matches(key)})

    def _connected(self) -> list[Any]:
        return [transport for reference in self._transports.valuerefs() if (transport := reference()) is not None]

    def _clear_declaration_caches(self) -> None:
        """kombu would skip the next `declare=[queue]` on a connection that has declared it before."""
        for transport in self._connected():
            if (connection := transport.client) is not None:
                connection.declared_entities.clear()


_by_addresses: dict[Hashable, TaskBindings] = {}


def bindings_at(addresses: Hashable) -> TaskBindings:
    return _by_addresses.setdefault(addresses, TaskBindings())

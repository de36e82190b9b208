"""The bindings of durable task queues that this process has declared.

kombu keeps bindings per connection, but Celery sends each task through any connection of its pool.
"""

from __future__ import annotations

from threading import Lock

from trimq.celery.routing import Declaration, matches

__all__ = ["SharedBindings"]


class SharedBindings:
    """The bindings of one broker and virtual host. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._kinds: dict[str, str] = {}
        self._by_exchange: dict[str, dict[tuple[str, str], Declaration]] = {}

    def bind(self, queue: str, exchange: str, key: str, kind: str, declaration: Declaration) -> None:
        with self._lock:
            self._kinds[exchange] = kind
            self._by_exchange.setdefault(exchange, {})[queue, key] = declaration

    def unbind(self, queue: str, exchange: str, key: str) -> None:
        with self._lock:
            self._by_exchange.get(exchange, {}).pop((queue, key), None)

    def delete_queue(self, queue: str) -> None:
        with self._lock:
            for bindings in self._by_exchange.values():
                for binding in [binding for binding in bindings if binding[0] == queue]:
                    del bindings[binding]

    def delete_exchange(self, exchange: str) -> None:
        with self._lock:
            self._kinds.pop(exchange, None)
            self._by_exchange.pop(exchange, None)

    def kind(self, exchange: str) -> str:
        return self._kinds.get(exchange, "")

    def queues(self, exchange: str, key: str) -> dict[str, Declaration]:
        """Return the queues that a routing key leads to."""
        with self._lock:
            kind, bindings = self.kind(exchange), self._by_exchange.get(exchange, {})
            return {queue: declared for (queue, bound), declared in bindings.items() if matches(kind, bound, key)}

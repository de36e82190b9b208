"""The task queues and bindings that this process has declared.

kombu keeps them per connection, but Celery sends each task through any connection of its pool. They survive a fork, so
there is no lock: threads change a dict in single operations, and iterate over copies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from trimq.celery.routing import Declaration, matcher

__all__ = ["TaskBinding", "TaskBindings", "bindings_at"]


class TaskBinding(NamedTuple):
    exchange: str
    key: str
    queue: str
    owner: Any = None
    """The transport that has declared a temporary queue. The binding ends with its connection."""


class TaskBindings:
    """The declarations for one broker and virtual host."""

    def __init__(self) -> None:
        self.kinds: dict[str, str] = {}
        """The type of each exchange that a task queue was bound to."""
        self.declared: dict[str, Declaration] = {}
        """The settings of each queue that is not temporary."""
        self.connections: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._by_exchange: dict[str, dict[TaskBinding, Callable[[str], bool]]] = {}

    def add(self, binding: TaskBinding, kind: str) -> None:
        self.kinds[binding.exchange] = kind
        self._by_exchange.setdefault(binding.exchange, {})[binding] = matcher(kind, binding.key)

    def remove(self, selects: Callable[[TaskBinding], bool]) -> None:
        for bindings in self._by_exchange.copy().values():
            for binding in filter(selects, bindings.copy()):
                bindings.pop(binding, None)
                self._clear_declaration_caches()

    def delete_exchange(self, exchange: str) -> None:
        self.kinds.pop(exchange, None)
        self._by_exchange.pop(exchange, None)
        self._clear_declaration_caches()

    def _clear_declaration_caches(self) -> None:
        """kombu would skip the next `declare=[queue]` on a connection that has declared it before."""
        for reference in self.connections.valuerefs():
            if (connection := reference()) is not None:
                connection.declared_entities.clear()

    def __contains__(self, binding: TaskBinding) -> bool:
        return binding in self._by_exchange.get(binding.exchange, ())

    def of(self, exchange: str) -> list[TaskBinding]:
        return list(self._by_exchange.get(exchange, {}).copy())

    def queues(self, exchange: str, key: str) -> dict[str, Declaration | None]:
        """Return the queues that a routing key leads to, with the settings of the temporary ones."""
        return {
            binding.queue: None if binding.owner is None else binding.owner.declared.get(binding.queue)
            for binding, matches in self._by_exchange.get(exchange, {}).copy().items()
            if matches(key)
        }


_by_address: dict[Hashable, TaskBindings] = {}


def bindings_at(address: Hashable) -> TaskBindings:
    return _by_address.setdefault(address, TaskBindings())

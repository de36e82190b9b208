"""Decorators with which a replica's components subscribe to lifecycle events.

```python
class TimerService(Component):
    @leader_task
    async def run_term(self) -> None: ...
```

`broker.wiring` collects the methods of each hook from the components, so there is no list to maintain.
Request handlers are declared the same way (`broker.server.routes`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar, TypeVar

__all__ = [
    "Component",
    "Hook",
    "Marker",
    "background_task",
    "before_serving",
    "blocks_drain",
    "leader_task",
    "marked",
    "on_accounts_changed",
    "on_connection_closed",
    "on_queues_changed",
    "on_role_change",
    "on_stored",
    "on_term_begin",
    "on_term_end",
    "on_topics_changed",
    "retains_log",
]

Method = TypeVar("Method", bound=Callable[..., object])
M = TypeVar("M", bound="Marker")


class Marker:
    """A decorator that attaches itself to a method of a `Component` and returns the method unchanged."""

    def __call__(self, method: Method) -> Method:
        vars(method).setdefault("markers", []).append(self)
        return method


class Component:
    """A part of a replica whose methods may carry markers. An overriding method inherits the markers."""

    __slots__ = ()

    markers: ClassVar[dict[str, list[Marker]]] = {}
    """The markers, by method name."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        own = {name: member.markers for name, member in vars(cls).items() if hasattr(member, "markers")}
        cls.markers = cls.markers | own


def marked(components: Iterable[Component], kind: type[M]) -> Iterator[tuple[M, Any]]:  # Any: see each marker
    """Yield every marker of one kind with its bound method, in component order."""
    for component in components:
        for name, markers in component.markers.items():
            for marker in markers:
                if isinstance(marker, kind):
                    yield marker, getattr(component, name)


class Hook(Marker):
    """A marker for the methods to call on one event."""

    def methods(self, components: Iterable[Component]) -> list[Any]:  # Any: see each hook
        return [method for hook, method in marked(components, Hook) if hook is self]


background_task = Hook()
"""`async (*, task_status)`: runs on every replica until it closes. Started in order, before the first request."""

before_serving = Hook()
"""`async ()`: awaited when all background tasks have started. Requests are served once it returns."""

leader_task = Hook()
"""`async ()`: runs while this replica is the ready leader, and is restarted if it fails."""

on_term_begin = Hook()
"""`()`: this replica has become the ready leader. Called before the leader tasks start."""

on_term_end = Hook()
"""`()`: this replica is no longer the ready leader, and the leader tasks have ended."""

on_role_change = Hook()
"""`(RoleEvent)`: this replica's role, term or known leader has changed."""

on_connection_closed = Hook()
"""`(connection)`: a remoting or gRPC client connection has closed."""

on_stored = Hook()
"""`(ends by key)`: messages became visible in these physical queues."""

on_queues_changed = Hook()
"""`(ends by key)`: these queues have new messages, a new owner or a reset offset, so consumers should check again."""

on_topics_changed = Hook()
"""`()`: a topic was created, changed or deleted."""

on_accounts_changed = Hook()
"""`()`: an account or its rights have changed."""

retains_log = Hook()
"""`async () -> int | None`: returns the oldest log position still needed. Retention deletes nothing at or after it."""

blocks_drain = Hook()
"""`async () -> int | None`: returns a log position while messages have yet to reach their topics."""

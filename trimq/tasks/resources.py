"""An application's resources, which handlers and tasks receive by the types of their parameters."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, get_args, get_origin, get_type_hints

from trimq.errors import BadRequest

__all__ = ["Resources", "annotations_of", "injected", "name_of"]


class _Injected:
    def __repr__(self) -> str:
        return "injected"


injected: Any = _Injected()  # Any: it is the default for a parameter of any type
"""The default for a task's parameter that receives a resource. Type checkers then let `send` leave it out.

For example:

    @app.task(concurrency=1)
    def save(order_id: int, db: sqlite3.Connection = injected) -> None:
        with db:
            db.execute("insert or ignore into orders values (?)", [order_id])
"""

Setup = Callable[..., AsyncIterator[object]]


def annotations_of(function: Callable[..., object]) -> dict[str, Any]:  # Any: any type annotation
    """Return the evaluated annotations of a function, a partial or a callable object."""
    annotated: Any = function
    while isinstance(annotated, partial):
        annotated = annotated.func
    return get_type_hints(annotated if inspect.isroutine(annotated) else type(annotated).__call__, include_extras=True)


def name_of(kind: object) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)


def _provided_type(setup: Setup) -> object:
    """Return the class that a resource is annotated to yield, or None. Built-in types are those of message bodies."""
    try:
        yielded = get_args(annotations_of(setup).get("return"))
    except Exception:  # an annotation may be valid only for type checkers
        return None
    kind = yielded[0] if yielded else None
    is_builtin = getattr(get_origin(kind) or kind, "__module__", "builtins") == "builtins"
    return None if kind is Any or is_builtin else kind


class Resources:
    def __init__(self) -> None:
        self._setups: list[Setup] = []
        self._overrides: dict[object, object] = {}

    def add(self, setup: Setup) -> None:
        if not inspect.isasyncgenfunction(setup):
            raise BadRequest("a resource must be an `async def` function with one `yield`")
        self._setups.append(setup)

    def provides(self, kind: object) -> bool:
        return kind is not None and (kind in map(_provided_type, self._setups) or kind in list(self._overrides))

    @contextmanager
    def override(self, kind: object, value: object) -> Iterator[None]:
        if not self.provides(kind):
            raise BadRequest(f"no resource yields {name_of(kind)}", advice="annotate one with AsyncIterator[that type]")
        before, self._overrides = self._overrides, {**self._overrides, kind: value}
        try:
            yield
        finally:
            self._overrides = before

    def get(self, kind: object, opened: Mapping[object, object]) -> object:
        """Return the resource of a type, given what `open` has returned."""
        return self._overrides[kind] if kind in self._overrides else opened[kind]

    async def open(self, stack: AsyncExitStack) -> dict[object, object]:
        """Set up the resources that are not replaced, in order. Return them by type."""
        opened = dict(self._overrides)
        for setup in self._setups:
            kind = _provided_type(setup)
            if kind not in self._overrides:
                value = await stack.enter_async_context(asynccontextmanager(setup)(**_earlier(setup, opened)))
                opened[kind] = value if kind not in opened else _AMBIGUOUS
        return opened

    def require(self, kind: object, opened: Mapping[object, object], parameter: str) -> None:
        """Raise `BadRequest` unless exactly one resource has this type."""
        if kind is None or kind not in opened:
            advice = f"declare it with @app.resource, as `async def f() -> AsyncIterator[{name_of(kind)}]`"
            raise BadRequest(f"{parameter} needs a resource of type {name_of(kind)}", advice=advice)
        if opened[kind] is _AMBIGUOUS:
            advice = "tell them apart with typing.NewType"
            raise BadRequest(f"{parameter} could get several resources of type {name_of(kind)}", advice=advice)


_AMBIGUOUS = object()


def _earlier(setup: Setup, opened: Mapping[object, object]) -> dict[str, object]:
    """Return the arguments of a resource that needs earlier ones."""
    needed = {
        name: parameter
        for name, parameter in inspect.signature(setup).parameters.items()
        if parameter.default in (parameter.empty, injected)
        and parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    }
    hints = annotations_of(setup) if needed else {}
    for name in needed:
        if hints.get(name) is None or opened.get(hints[name], _AMBIGUOUS) is _AMBIGUOUS:
            raise BadRequest(f"parameter {name} of a resource needs exactly one earlier resource of its type")
    return {name: opened[hints[name]] for name in needed}

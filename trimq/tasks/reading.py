"""Turns a message into the arguments of its handler or task."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, TypeAlias

from trimq.client.bodies import check_decodable
from trimq.client.model import Received
from trimq.errors import BadRequest
from trimq.tasks.resources import Resources, annotations_of, injected
from trimq.tasks.task import Definition

__all__ = ["ArgumentReader"]

_Supply: TypeAlias = Callable[[object], object]
_Read: TypeAlias = Callable[[Received, _Supply], object]


class ArgumentReader:
    """Builds a handler's arguments from a message and the resources."""

    def __init__(self, function: Callable[..., object], task: Definition | None, resources: Resources) -> None:
        self._resources = resources
        self._task = task
        self._needs: dict[str, object] = {}
        """The types of the parameters that receive resources."""
        self._positional: list[_Read] = []
        self._named: dict[str, _Read] = {}
        if self._task is not None:
            self._needs = {name: kind for name, kind in self._task.arguments.supplied.items() if kind is not Received}
            return
        hints = annotations_of(function)
        bound = function.keywords if isinstance(function, partial) else {}
        for name, parameter in inspect.signature(function).parameters.items():
            if name in bound or parameter.kind is parameter.VAR_KEYWORD:
                continue
            is_injected = parameter.default is injected and hints.get(name) is not Received
            read = self._read_of(name, hints.get(name, Received), is_injected=is_injected)
            if parameter.kind is parameter.KEYWORD_ONLY:
                self._named[name] = read
            else:
                self._positional.append(read)

    def _read_of(self, name: str, kind: object, *, is_injected: bool) -> _Read:
        try:
            if not is_injected:  # a type that a body can have means the body, as it does in 0.3
                read = _reader(kind)
                return lambda message, _: read(message)
        except (BadRequest, TypeError):
            if not self._resources.provides(kind):
                raise
        self._needs[name] = kind
        return lambda _, supply: supply(kind)

    def require_resources(self, opened: Mapping[object, object]) -> None:
        for name, kind in self._needs.items():
            self._resources.require(kind, opened, f"parameter {name}")

    def read(self, message: Received, supply: _Supply) -> tuple[Sequence[object], Mapping[str, object]]:
        if self._task is not None:
            return self._task.arguments.decode(message, supply)
        named = {name: read(message, supply) for name, read in self._named.items()}
        return [read(message, supply) for read in self._positional], named


def _reader(wanted: Any) -> Callable[[Received], object]:  # Any: any type annotation
    plain = wanted.__origin__ if hasattr(wanted, "__metadata__") else wanted
    if plain in (Received, Any):
        return lambda message: message
    if plain in (bytes, str):
        return attrgetter("body" if plain is bytes else "text")
    if hasattr(plain, "model_validate_json"):
        wanted = plain
    check_decodable(wanted)
    return lambda message: message.json(wanted)

"""The arguments of a job, which its message holds as one JSON object, by name."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from importlib import import_module
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin

import msgspec

from trimq.client.bodies import check_decodable, decoder, encode, explain
from trimq.client.model import InvalidBody, Received, Retry
from trimq.errors import BadRequest
from trimq.tasks.resources import Resources, annotations_of, injected

__all__ = ["Arguments", "refuse_lossy", "refuse_recoded", "validating_decoder"]

_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def refuse_lossy(value: object, encoded: bytes) -> None:
    """Raise `TypeError` if a value has a part that its JSON replaces by another valid value."""
    is_masked = b'"**********"' in encoded
    for part in _all_parts(value) if is_masked or b"null" in encoded else ():
        if isinstance(part, float) and not math.isfinite(part):
            raise TypeError(f"JSON cannot hold {part}")
        if is_masked and hasattr(part, "get_secret_value"):
            raise TypeError(f"a {type(part).__name__} would be sent as asterisks")


def refuse_recoded(value: object, decoded: object) -> None:
    """Raise `TypeError` if bytes have become text, or the reverse. JSON holds bytes as Base64, and does not say so."""

    def has_bytes(whole: object) -> bool:
        return any(isinstance(part, bytes | bytearray | memoryview) for part in _all_parts(whole))

    if has_bytes(value) and not has_bytes(decoded):
        raise TypeError("bytes would arrive as Base64 text: annotate them as bytes")
    if isinstance(value, str) and isinstance(decoded, bytes | bytearray):
        raise TypeError("expected bytes, got text")


def _all_parts(value: object) -> Iterator[object]:
    pending, seen = [value], set[int]()
    while pending:
        yield (part := pending.pop())
        if not isinstance(part, str | int | float) and id(part) not in seen:
            seen.add(id(part))
            pending += _parts_of(part)


def validating_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return the decoder of an argument or result. Raises `BadRequest` or `TypeError` if JSON cannot hold the type."""
    if not _needs_pydantic(kind):
        check_decodable(kind)
        return decoder(kind)
    try:
        return cast(Callable[[bytes], Any], import_module("pydantic").TypeAdapter(kind).validate_json)
    except ImportError:
        raise BadRequest("its constraints need pydantic", advice="install that, or use msgspec.Meta") from None


def _needs_pydantic(kind: Any) -> bool:
    """Return whether a generic type has parts that msgspec would refuse, or would not validate."""
    parts, metadata = get_args(kind), getattr(kind, "__metadata__", ())
    if any(type(each).__module__.startswith(("pydantic", "annotated_types")) for each in metadata):
        return True
    models = [each for each in parts if hasattr(each, "__pydantic_validator__")]
    if any(map(is_dataclass, models)) or (len(models) > 1 and get_origin(kind) in (Union, UnionType)):
        return True
    return any(map(_needs_pydantic, parts))


def _parts_of(value: Any) -> Iterable[object]:
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset):
        return value
    fields = ("__dataclass_fields__", "__struct_fields__", "model_fields")
    names = next((getattr(type(value), name) for name in fields if hasattr(type(value), name)), ())
    names = names or [each.name for each in getattr(type(value), "__attrs_attrs__", ())]
    return [getattr(value, name, None) for name in names]


class Arguments:
    """The parameters of one task. Raises `BadRequest` for one that no job could supply."""

    def __init__(self, name: str, function: Callable[..., object], resources: Resources) -> None:
        self._name = name
        self._signature = inspect.signature(function)
        hints = annotations_of(function)
        self.returns: Any = hints.get("return", type(None))
        self.supplied: dict[str, Any] = {}
        """The types of the parameters that the worker supplies: resources, and the message."""
        self._decoders: dict[str, Callable[[bytes], object]] = {}
        for parameter in self._signature.parameters.values():
            kind = hints.get(parameter.name, Any)
            if kind is Received or parameter.default is injected or resources.provides(kind):
                self.supplied[parameter.name] = kind
            else:
                self._decoders[parameter.name] = self._decoder(parameter.name, kind)
        sent = [each for each in self._signature.parameters.values() if each.name in self._decoders]
        self._sent = self._signature.replace(parameters=sent)
        self.required = [each.name for each in sent if each.default is each.empty]

    def _decoder(self, name: str, kind: Any) -> Callable[[bytes], object]:
        try:
            return validating_decoder(kind)
        except (BadRequest, TypeError) as error:
            advice = "use a type that JSON can hold, or declare it with @app.resource"
            reason = error.message if isinstance(error, BadRequest) else error
            raise BadRequest(f"parameter {name} of task {self._name}: {reason}", advice=advice) from None

    def encode(self, positional: Sequence[object], named: Mapping[str, object]) -> bytes:
        """Return the body of a job, if a worker would accept it. Raises `BadRequest`."""
        try:
            body, _ = encode(given := dict(self._sent.bind(*positional, **named).arguments))
            refuse_lossy(given, body)
            for name, decoded in self._validated(_decode_object(body)).items():
                refuse_recoded(given[name], decoded)
        except (TypeError, InvalidBody) as error:
            raise BadRequest(f"cannot send task {self._name}: {error}", advice="") from None
        return body

    def decode(self, message: Received, supply: Callable[[Any], object]) -> inspect.BoundArguments:
        """Return the arguments for a job. `supply` returns the resource of a type. Raises `InvalidBody` or `Retry`."""
        given = message.json(dict[str, msgspec.Raw])
        if unknown := sorted(given.keys() - self._decoders.keys()):
            raise Retry(f"this worker's version of {self._name} has no parameter {unknown[0][:80]}")
        if missing := [name for name in self.required if name not in given]:
            raise InvalidBody(f"argument {missing[0]} is missing")
        bound = self._signature.bind_partial()
        bound.arguments.update(self._validated(given))
        for name, kind in self.supplied.items():
            bound.arguments[name] = message if kind is Received else supply(kind)
        bound.apply_defaults()
        return bound

    def _validated(self, given: Mapping[str, msgspec.Raw]) -> dict[str, object]:
        values = {}
        for name, raw in given.items():
            try:
                values[name] = self._decoders[name](bytes(raw))
            except (ValueError, RecursionError) as error:
                raise InvalidBody(f"argument {name}: {explain(error)}") from error
        return values

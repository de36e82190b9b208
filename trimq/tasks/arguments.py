"""The codec of arguments and results. A job's message holds its arguments as one JSON object, by name."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from trimq.client.bodies import check_decodable, decoder, encode, encode_value, explain, with_aliases
from trimq.client.encoding import check_size
from trimq.client.model import InvalidBody, Received, Retry
from trimq.client.pydantic_types import (
    has_constraints,
    has_nested_models,
    has_pydantic_scalars,
    pydantic_decoder,
    type_adapter,
)
from trimq.errors import BadRequest
from trimq.tasks.comparing import Place, refuse_lossy
from trimq.tasks.details import Details, Fields, pack, restore, unpack
from trimq.tasks.resources import Resources, annotations_of, injected

__all__ = ["Arguments", "Codec"]

DETAILS: Final = "argumentDetails"
"""The property of a job whose arguments have time zones or unset fields (`trimq.tasks.details`)."""
DETAILS_MAX: Final = 16_384
"""Half of what a message's properties may take. Retries and dead letters add theirs."""

_OBJECT = dict[str, msgspec.Raw]
_decode_object = msgspec.json.Decoder(_OBJECT).decode


class Codec:
    """Writes and reads an argument or a result. Raises `BadRequest` or `TypeError` if JSON cannot hold its type."""

    def __init__(self, kind: Any) -> None:
        self._constrain: Callable[[object], Any] = lambda value: value
        self._place = Place(kind)
        if has_nested_models(kind) or has_pydantic_scalars(kind):
            self._decode = with_aliases(kind, pydantic_decoder(kind), by_name=True)
            return
        check_decodable(kind, may_be_scalar=True)
        self._decode = decoder(kind)
        if has_constraints(kind, "pydantic", "annotated_types"):  # msgspec ignores pydantic's
            validate = type_adapter(tuple[kind], config={"arbitrary_types_allowed": True}).validate_python
            self._constrain = lambda value: validate((value,))[0]

    def encode(self, value: object) -> tuple[bytes, str]:
        """Return a value's JSON and its packed details. Raises `BadRequest`, and the errors of `check`."""
        encoded = encode_value(value)
        check_size(encoded)
        return encoded, pack(self.check(value, encoded), encoded)

    def decode(self, encoded: bytes, details: str = "") -> Any:
        """Reverse `encode`. Raises `ValueError` for an invalid value."""
        return self.read(encoded, unpack(details, encoded))

    def check(self, value: object, encoded: bytes) -> Details:
        """Return what a value's JSON leaves out. Raises `ValueError` or `TypeError` unless the rest would arrive."""
        refuse_lossy(value, encoded)
        decoded = self._decode(encoded)
        details = self._place.compare(value, decoded)
        self._constrain(decoded)
        return details

    def read(self, encoded: bytes, details: Details) -> Any:
        return self._constrain(restore(self._decode(encoded), details))


class Arguments:
    """The parameters of one task. Raises `BadRequest` for one that no job could supply."""

    def __init__(self, name: str, function: Callable[..., object], resources: Resources) -> None:
        self._name = name
        signature = inspect.signature(function)
        parameters = signature.parameters.values()
        self._defaults: dict[str, object] = {each.name: each.default for each in parameters}
        self._positional = [each.name for each in parameters if each.kind is not each.KEYWORD_ONLY]
        hints = annotations_of(function)
        self.returns: Any = hints.get("return", type(None))
        self.supplied: dict[str, Any] = {}
        """The types of the parameters that the worker supplies: resources, and the message."""
        self._codecs: dict[str, Codec] = {}
        for parameter in parameters:
            kind = hints.get(parameter.name, Any)
            if type(parameter.default).__name__ == "FieldInfo":
                advice = "write `name: Annotated[int, Field(...)] = default`"
                raise BadRequest(f"parameter {parameter.name} of task {name} has a Field as its default", advice=advice)
            if kind is Received or parameter.default is injected or resources.provides(kind):
                self.supplied[parameter.name] = kind
            else:
                self._codecs[parameter.name] = self._codec(parameter.name, kind)
        sent = [each for each in parameters if each.name in self._codecs]
        self._sent = signature.replace(parameters=sent)
        self.required = [each.name for each in sent if each.default is each.empty]

    def _codec(self, name: str, kind: Any) -> Codec:
        try:
            return Codec(kind)
        except (BadRequest, TypeError) as error:
            advice = "use a type that JSON can hold, or declare it with @app.resource"
            if "union" in str(error).lower():
                advice = "use pydantic models as the union's members, or add a second parameter"
            reason = error.message if isinstance(error, BadRequest) else error
            raise BadRequest(f"parameter {name} of task {self._name}: {reason}", advice=advice) from None

    def encode(self, positional: Sequence[object], named: Mapping[str, object]) -> tuple[bytes, dict[str, str]]:
        """Return the body and the properties of a job, if a worker would accept it. Raises `BadRequest`."""
        parts = []
        try:
            given = dict(self._sent.bind(*positional, **named).arguments)
            body = self._encode_all(given)
            check_size(body)
            for name, raw in _decode_object(body).items():
                with _naming(name):
                    details = self._codecs[name].check(given[name], bytes(raw))
                if details is not None:
                    parts.append((name, details))
        except (TypeError, InvalidBody) as error:
            raise BadRequest(f"cannot send task {self._name}: {error}", advice="") from None
        if not parts:
            return body, {}
        packed = pack(Fields((), tuple(parts)), body)
        if len(packed.encode()) > DETAILS_MAX:
            raise BadRequest(
                f"cannot send task {self._name}: its arguments have too many different time zones and unset fields",
                advice="split them over several jobs",
            )
        return body, {DETAILS: packed}

    def _encode_all(self, given: Mapping[str, object]) -> bytes:
        try:
            return encode(given)[0]
        except BadRequest:
            for name, value in given.items():
                try:
                    encode_value(value)
                except BadRequest as error:
                    raise BadRequest(
                        f"cannot send task {self._name}: argument {name}: {error.__cause__}",
                        advice="pass what JSON can hold, such as the id of a database's object",
                    ) from error.__cause__
            raise

    def decode(self, message: Received, supply: Callable[[Any], object]) -> tuple[list[object], dict[str, object]]:
        """Return the arguments for a job. `supply` returns the resource of a type. Raises `InvalidBody` or `Retry`."""
        given = message.json(_OBJECT)
        if unknown := sorted(given.keys() - self._codecs.keys()):
            raise Retry(f"this worker's version of {self._name} has no parameter {unknown[0][:80]}")
        if missing := [name for name in self.required if name not in given]:
            raise InvalidBody(f"argument {missing[0]} is missing")
        details = _details_of(message) if DETAILS in message.properties else {}
        values = self._defaults.copy()
        for name, raw in given.items():
            with _naming(name):
                values[name] = self._codecs[name].read(bytes(raw), details.get(name))
        for name, kind in self.supplied.items():
            values[name] = message if kind is Received else supply(kind)
        return [values.pop(name) for name in self._positional], values


def _details_of(job: Received) -> Mapping[str, Details]:
    """Return the details of a job's arguments, by name. Raises `InvalidBody`."""
    try:
        details = unpack(job.properties[DETAILS], job.body)
    except (ValueError, RecursionError) as error:
        raise InvalidBody(f"property {DETAILS}: {error}") from error
    return dict(details.parts) if isinstance(details, Fields) else {}


@contextmanager
def _naming(argument: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, RecursionError) as error:
        raise InvalidBody(f"argument {argument}: {explain(error)}") from error

"""A parser for the JSON that Java programs write. fastjson 1.x deviates from the standard in three ways:

* Integer map keys are unquoted: `{0:"10.0.0.1:10911"}`. So are field names, in programs that disable quoting.
* A map keyed by objects has raw objects as keys: `{{"queueId":3,"topic":"T"}:{...}}`.
* The second occurrence of an object is a reference: `{"$ref":"$.brokerAddrTable.a"}`, even as a key.

`parse` reads this dialect, and standard JSON, into dicts with string keys. An integer key becomes its decimal string,
and an object key becomes its compact JSON with sorted names. A string key that contains an object's JSON, the form that
trimq writes, is normalized the same way. `decode_body` uses this parser only if the strict one fails, so it is not on
the hot path.

The input is untrusted, so the cost is bounded by its length. Object keys cannot be nested, since each level would
double the escapes, and the expansion of references is limited.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.header_json import DECODE_ERRORS

__all__ = ["Value", "bare_keys", "is_standard", "object_key", "parse"]

Value = dict[str, "Value"] | list["Value"] | str | int | float | bool | None

_MAX_DEPTH: Final = 64
_MAX_INT_DIGITS: Final = 19
_MAX_REPEATED: Final = 200_000
"""The maximum total number of values that the references in one body may expand to."""
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?", re.ASCII)
_STRING: Final = re.compile(r'"(?:[^"\\\x00-\x1f]|\\.)*"')
_STRING_OR_KEY: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+(?:"|\\?\Z))(:)?', re.DOTALL)
_QUEUE_FIELDS: Final = {"brokerName", "queueId", "topic"}
_NAME: Final = re.compile(r"[A-Za-z_$][A-Za-z0-9_$]*", re.ASCII)
_PATH_STEP: Final = re.compile(r"\.([^.\[\]]+)|\[([0-9]{1,6})\]")
_WORDS: Final[dict[str, Value]] = {"true": True, "false": False, "null": None}


def parse(data: bytes) -> Value:
    """Parse a body. Raises `ProtocolError` if it is neither standard JSON nor fastjson's dialect."""
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        raise ProtocolError(f"JSON body is not UTF-8: {error}") from None
    reader = _Reader(text)
    value = reader.value(0)
    reader.end()
    return _References(value).filled_in(value, 0) if reader.references else value


def is_standard(data: bytes) -> bool:
    """Return whether this is standard JSON without references, which does not need `parse`. Builds no values."""
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
    except DECODE_ERRORS:
        return False
    return b'"$ref"' not in data


def bare_keys(body: bytes) -> bytes:
    """Rewrite string keys that contain a queue's JSON as bare objects, the only form that fastjson2 reads.

    The result is not standard JSON. The rest of the body is unchanged.
    """

    def rewrite(token: re.Match[bytes]) -> bytes:
        if token[2] is None or not token[1].startswith(b'"{'):
            return token[0]
        try:
            key = msgspec.json.decode(msgspec.json.decode(token[1], type=str))
        except DECODE_ERRORS:
            return token[0]
        return msgspec.json.encode(key) + token[2] if key.keys() == _QUEUE_FIELDS else token[0]

    return _STRING_OR_KEY.sub(rewrite, body)


def object_key(value: object) -> str:
    """Return the string form of an object key: compact JSON with sorted names."""
    return msgspec.json.encode(value, order="sorted").decode()


class _Reader:
    """A recursive descent parser. `at` is the position of the next token."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0
        self.references = False
        self.within_key = False

    def fail(self, what: str) -> ProtocolError:
        return ProtocolError(f"JSON body: {what} at character {self.at}: {self.text[self.at : self.at + 20]!r}")

    def skip(self) -> str:
        """Skip whitespace and return the next character, or "" at the end."""
        match = _SPACE.match(self.text, self.at)
        assert match is not None
        self.at = match.end()
        return self.text[self.at : self.at + 1]

    def end(self) -> None:
        if self.skip():
            raise self.fail("trailing characters")

    def expect(self, wanted: str) -> None:
        if self.skip() != wanted:
            raise self.fail(f"expected {wanted!r}")
        self.at += 1

    def value(self, depth: int) -> Value:
        if depth > _MAX_DEPTH:
            raise self.fail(f"more than {_MAX_DEPTH} levels of nesting")
        first = self.skip()
        if first == "{":
            return self.object(depth)
        if first == "[":
            return self.array(depth)
        if first == '"':
            return self.string()
        for word, meaning in _WORDS.items():
            if self.text.startswith(word, self.at):
                self.at += len(word)
                return meaning
        return self.number()

    def string(self) -> str:
        match = _STRING.match(self.text, self.at)
        if match is None:
            raise self.fail("unterminated string")
        try:
            value = msgspec.json.decode(match.group().encode(), type=str)
        except DECODE_ERRORS:
            raise self.fail("invalid string") from None
        self.at = match.end()
        return value

    def number(self) -> int | float:
        match = _NUMBER.match(self.text, self.at)
        if match is None:
            raise self.fail("expected a value")
        self.at = match.end()
        digits = match.group()
        if match.group(1) is None and match.group(2) is None and len(digits.lstrip("-")) <= _MAX_INT_DIGITS:
            return int(digits)
        number = float(digits)
        if number in (float("inf"), float("-inf")):
            raise self.fail("number out of range")
        return number

    def array(self, depth: int) -> Value:
        self.at += 1
        items: list[Value] = []
        if self.skip() == "]":
            self.at += 1
            return items
        while True:
            items.append(self.value(depth + 1))
            if self.skip() == ",":
                self.at += 1
                continue
            self.expect("]")
            return items

    def object(self, depth: int) -> Value:
        self.at += 1
        pairs: dict[str, Value] = {}
        if self.skip() == "}":
            self.at += 1
            return pairs
        while True:
            key = self.key(depth)
            self.expect(":")
            pairs[key] = self.value(depth + 1)
            if key == "$ref":
                self.references = True
            if self.skip() == ",":
                self.at += 1
                continue
            self.expect("}")
            return pairs

    def key(self, depth: int) -> str:
        first = self.skip()
        if first == '"':
            return _canonical(self.string())
        if first == "{":
            if self.within_key:
                raise self.fail("nested object key")
            self.within_key = True
            key = object_key(self.value(depth + 1))
            self.within_key = False
            return key
        name = _NAME.match(self.text, self.at)
        if name is not None:
            self.at = name.end()
            return name.group()
        number = self.number()
        if isinstance(number, float):
            raise self.fail("non-integer number as a key")
        return str(number)


def _canonical(key: str) -> str:
    """Normalize a string key that contains an object's JSON to the same form as a raw object key."""
    if not key.startswith("{"):
        return key
    try:
        value = msgspec.json.decode(key)
    except DECODE_ERRORS:
        return key
    return object_key(value) if isinstance(value, dict) else key


class _References:
    """Resolves references. A reference that is dangling, or whose target contains another, is left unchanged."""

    def __init__(self, root: Value) -> None:
        self._root = root
        self._known: dict[str, tuple[Value, int]] = {}
        self._repeated = 0

    def filled_in(self, value: Value, depth: int) -> Value:
        if depth > _MAX_DEPTH:
            raise ProtocolError("JSON body: references nest too deeply")
        if isinstance(value, list):
            return [self.filled_in(item, depth + 1) for item in value]
        if not isinstance(value, dict):
            return value
        path = value.get("$ref")
        if len(value) == 1 and isinstance(path, str):
            found = self._target(path)
            return value if found is None else found
        return {key: self.filled_in(item, depth + 1) for key, item in value.items()}

    def _target(self, path: str) -> Value:
        """Return a reference's target, or None if it contains further references, which could form a cycle."""
        if path not in self._known:
            found = _follow(path, self._root)
            self._known[path] = found, _size(found)
        value, size = self._known[path]
        self._repeated += size
        if self._repeated > _MAX_REPEATED:
            raise ProtocolError(f"JSON body: references expand to more than {_MAX_REPEATED} values")
        return value if size else None


def _follow(path: str, root: Value) -> Value:
    """Return the value at a path such as `$.a.b[0]`, or None."""
    if not path.startswith("$"):
        return None
    at, value = 1, root
    while at < len(path):
        step = _PATH_STEP.match(path, at)
        if step is None:
            return None
        name, number = step.groups()
        if name is not None and isinstance(value, dict) and name in value:
            value = value[name]
        elif number is not None and isinstance(value, list) and int(number) < len(value):
            value = value[int(number)]
        elif number is not None and isinstance(value, dict) and number in value:
            value = value[number]
        else:
            return None
        at = step.end()
    return value


def _size(value: Value) -> int:
    """Return the number of values in a tree, or 0 if it contains a reference."""
    if not isinstance(value, dict | list):
        return 1
    if isinstance(value, dict) and "$ref" in value:
        return 0
    size = 1
    for item in value.values() if isinstance(value, dict) else value:
        within = _size(item)
        if not within:
            return 0
        size += within
    return size

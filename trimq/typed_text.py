"""Reading of settings files and other user-written text: decoding, lines, Java properties and TOML.

Notepad writes a byte-order mark, PowerShell writes UTF-16, and older Windows programs use the local code page. Files
are decoded by their byte-order mark or UTF-16 pattern, or else as UTF-8. A code page is never guessed: its characters
are allowed in comments, and rejected in keys and values. Only a line feed, a carriage return or both end a line; a form
feed or U+2028 in a comment does not.

Settings are Java properties (`.conf`, `.properties`) or TOML with top-level keys. Both yield the same strings by key.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NoReturn

from trimq.typed_values import UNDECODED, ConfigError, InvalidValue, expand, known_key, trim

__all__ = ["LineReader", "Settings", "decode", "lines", "read_properties", "read_settings", "read_toml", "real_path"]

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (b"\x84\x31\x95\x33", "gb18030"),
)


_FORBIDDEN: Final = "\udfff"
"""The marker for bytes that are invalid in the encoding. Valid text cannot contain it."""


def _forbidden(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return _FORBIDDEN, error.end


codecs.register_error("trimq.forbidden", _forbidden)


def _encoding(head: bytes) -> tuple[str, int]:
    """Detect the encoding from a text's first bytes. Return it, or "" if unknown, and the byte-order mark's length."""
    for mark, name in _MARKS:
        if head.startswith(mark):
            return name, len(mark)
    even, odd = head[:8:2], head[1:8:2]  # only the first four characters, since later ones may not be ASCII
    if odd and not any(odd) and all(even):
        return "utf-16-le", 0
    if odd and not any(even) and all(odd):
        return "utf-16-be", 0
    return "", 0


def decode(data: bytes) -> str:
    """Decode a file's contents. Raises `ValueError` if they are not text.

    Bytes of an unknown code page become lone surrogates, as in PEP 383, so that value parsers can reject them.
    """
    encoding, mark = _encoding(data)
    try:
        text = data[mark:].decode(encoding or "utf-8")
    except UnicodeDecodeError:
        if encoding:
            raise ValueError(
                f"starts as {encoding.upper()} but continues in another encoding: save it as UTF-8"
            ) from None
        text = data.decode("ascii", "surrogateescape")
    if "\0" in text:
        raise ValueError("is not a text file")
    return text


def lines(text: str) -> list[str]:
    """Split a text into lines, with any platform's line endings."""
    return re.split(r"\r\n|\r|\n", text)


def _decoder(encoding: str) -> codecs.IncrementalDecoder:
    return codecs.getincrementaldecoder(encoding)("trimq.forbidden")


class LineReader:
    """A splitter of a byte stream into UTF-8 lines. Bytes of an unknown encoding pass through unchanged."""

    def __init__(self, encoding: str = "") -> None:
        """Use `encoding`, or else detect it from a byte-order mark or UTF-16 pattern. Raises `LookupError`."""
        self._encoding = encoding
        self._decoder = _decoder(encoding) if encoding else None
        self._begun = bool(encoding)
        self._marked = True
        """True while the next character may be a byte-order mark."""
        self._forbidden = False
        self._held = bytearray()
        self._ends = False

    def feed(self, data: bytes) -> list[bytes]:
        """Add data, and return the lines that are now complete, without their line endings.

        At bytes that are invalid in the encoding, the preceding lines are returned, and the next call raises
        `ValueError`.
        """
        if not self._begun:
            self._held += data
            if len(self._held) < 8 and b"\n" not in self._held:
                return []
            data = self._begin()
        return self._split(self._decoded(data))

    def end(self) -> list[bytes]:
        """Return the remaining lines at the end of the stream. Text without line feeds is split at carriage returns."""
        found = self._split(self._decoded(b"" if self._begun else self._begin(), final=True))
        if self._forbidden:
            self._refuse()
        rest = bytes(self._held)
        if rest:
            found += [rest.rstrip(b"\r")] if self._ends else rest.removesuffix(b"\r").split(b"\r")
        return found

    def _begin(self) -> bytes:
        data = bytes(self._held)
        self._held.clear()
        self._begun = True
        encoding, mark = _encoding(data)
        if encoding != "utf-8" and (mark or len(data) >= 8) and encoding:
            self._encoding = encoding
            self._decoder = _decoder(encoding)
        return data[mark:]

    def _decoded(self, data: bytes, *, final: bool = False) -> bytes:
        if self._decoder is None:
            return data
        if self._forbidden:
            self._refuse()
        text, mark, _ = self._decoder.decode(data, final).partition(_FORBIDDEN)
        self._forbidden = bool(mark)
        if self._marked and text:
            self._marked = False
            text = text.removeprefix("\ufeff")
        return text.encode()

    def _refuse(self) -> NoReturn:
        raise ValueError(f"it contains bytes that are not valid {self._encoding}")

    def _split(self, data: bytes) -> list[bytes]:
        first, *more = data.split(b"\n")
        self._held += first
        if not more:
            return []
        self._ends = True
        found = [bytes(self._held), *more]
        self._held = bytearray(found.pop())
        return [line.rstrip(b"\r") for line in found]


class Settings(dict[str, str]):
    """The values of a settings file by key, with their line numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: dict[str, int] = {}
        self.notices: list[str] = []
        """Notices for the file's author, each to be reported once."""

    def put(self, key: str, value: str, line: int) -> None:
        """Add one setting. If a key occurs twice, the last value wins, as in Java."""
        if UNDECODED.search(key):
            raise ConfigError(f"line {line}: the key has characters in an unknown code page: save the file as UTF-8")
        if (earlier := known_key(key, self)) is not None:
            self.notices.append(
                f"{key} is set on line {self.lines[earlier]} and again on line {line}, which takes precedence"
            )
            del self[earlier], self.lines[earlier]
        self[key] = value
        self.lines[key] = line

    def placed(self, error: ConfigError) -> ConfigError:
        """Prefix an error with the line number of the key that its text starts with."""
        key = known_key(str(error).partition(" ")[0], self.lines)
        return error if key is None else ConfigError(f"line {self.lines[key]}: {error}")

    def text(self, key: str) -> str:
        """Return a key's value, ignoring case, or "" if the key is absent."""
        return self.get(known_key(key, self) or "", "")


def read_settings(path: Path) -> Settings:
    """Read a settings file, as TOML if it ends in `.toml` and otherwise as properties.

    Raises `ConfigError`, whose text does not include the path.
    """
    try:
        content = decode(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot be read: {error.strerror or error}") from None
    except ValueError as error:
        raise ConfigError(str(error)) from None
    found = read_toml(content) if path.suffix.lower() == ".toml" else read_properties(content)
    if not found:
        found.notices.append("the file has no settings: every key has its default")
    return found


def real_path(key: str, path: str, environment: Mapping[str, str], *, given: str = "") -> str:
    """Expand `~` and variables in a path setting. Raises `ConfigError`.

    `given` is the value as written in the file. Versions up to 0.1 used it literally, so messages may be stored in a
    directory whose name starts with a quote or a dollar sign. Such a directory is reported as an error, since starting
    with another one would hide its messages.
    """
    try:
        found = Path(expand(path, environment)).expanduser()
    except (InvalidValue, RuntimeError) as error:
        raise ConfigError(f"{key} = {path!r}: {error}") from None
    literal = Path(given or path).expanduser()
    if literal != found and literal.exists():
        raise ConfigError(
            f"{key} = {given!r} means {found}, but an earlier start wrote to {literal.absolute()}: move it"
        )
    return str(found)


# --- TOML


def read_toml(content: str) -> Settings:
    """Parse top-level TOML keys into strings. Lists are joined with semicolons, as RocketMQ writes them."""
    rows = lines(content)
    try:
        table = tomllib.loads("\n".join(rows))  # tomllib rejects a lone carriage return
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(_not_toml(str(error), rows)) from None
    found = Settings()
    for key, value in _flattened(table):
        last = re.escape(key.rpartition(".")[2])
        starts = (rf"""[\s\["']*{name}\b""" for name in (re.escape(key), rf"""(?:\w+\.)*{last}"""))
        line = next((at for start in starts for at, row in enumerate(rows, 1) if re.match(start, row)), 0)
        if isinstance(value, dict):
            raise ConfigError(f"line {line}: [{key}]: tables are not supported; put the keys at the top level")
        found.put(key, ";".join(map(_text, value)) if isinstance(value, list) else _text(value), line)
    return found


def _flattened(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Flatten the nested tables that TOML makes of a dotted key such as `tls.server.mode`."""
    for key, value in table.items():
        if isinstance(value, dict) and (prefix or key.lower() == "tls"):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _not_toml(error: str, rows: list[str]) -> str:
    place = re.search(r"\s*\(at line (\d+), column \d+\)", error)
    if place is None:
        return f"is not valid TOML: {error}"
    row = trim(rows[int(place[1]) - 1])
    if UNDECODED.search(row):
        return f"line {place[1]}: characters in an unknown code page: save the file as UTF-8"
    hidden = "" if row.isprintable() else "; it contains an invisible character, so retype it"
    row = re.sub(r"(?i)(password|secret).*", r"\1...", row)
    return (
        f"line {place[1]}: {row!r} is not TOML: {error.replace(place[0], '')}{hidden}"
        """; write key = "text", key = 10911 or key = true"""
    )


# --- Java properties

_ESCAPES = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_SEPARATORS = "=:＝："


def read_properties(content: str) -> Settings:
    """Parse Java properties: `key=value` or `key: value`, `#` and `!` comments, and backslash continuation.

    Raises `ConfigError` for a line without a value separator, which in practice is a typing mistake.
    """
    found = Settings()
    pending, begun = "", 0
    for number, line in enumerate(lines(content), start=1):
        stripped = trim(line)
        if not pending and (not stripped or stripped[0] in "#!"):
            continue
        begun = begun if pending else number
        joined = pending + stripped
        if (len(joined) - len(joined.rstrip("\\"))) % 2:
            pending = joined[:-1]
            continue
        pending = ""
        key, value = _split(joined, begun)
        found.put(_unescape(key, begun), _unescape(value, begun), begun)
    if pending:
        raise ConfigError(f"line {begun}: the file ends in a continued line: remove the trailing backslash")
    return found


def _split(line: str, number: int) -> tuple[str, str]:
    at = 0
    while at < len(line) and line[at] not in _SEPARATORS and not line[at].isspace():
        at += 2 if line[at] == "\\" else 1
    key, rest = line[:at], trim(line[at:])
    if key and rest[:1] and rest[0] in _SEPARATORS:
        return key, trim(rest[1:])
    if key and rest:
        return key, rest
    raise ConfigError(f"line {number}: {line!r} has no value; write key=value")


def _unescape(value: str, number: int) -> str:
    if "\\" not in value:
        return value
    parts: list[str] = []
    at = 0
    while at < len(value):
        if value[at] != "\\" or at + 1 == len(value):
            parts.append(value[at])
            at += 1
            continue
        sign = value[at + 1]
        if sign == "u" and len(code := value[at + 2 : at + 6]) == 4:
            try:
                parts.append(chr(int(code, 16)))
            except ValueError:
                raise ConfigError(f"line {number}: \\u{code} is not a Unicode escape") from None
            at += 6
            continue
        parts.append(_ESCAPES.get(sign, sign))
        at += 2
    return "".join(parts)

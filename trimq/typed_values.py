"""Parsers for user-written values. Their errors name the key and value, and what to write instead.

Configuration files, environment variables, options and address pages all use these, so a list, size or time means the
same everywhere. Any unambiguous notation is accepted (`48h`, `a:1；b:2`, `"a"`, `75%`), and ambiguous ones (`1,024`,
`01/02/2026`) are rejected. All functions are pure: the environment and the current time are arguments.
"""

from __future__ import annotations

import ipaddress
import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from fractions import Fraction
from typing import Any, Final, TypeVar

__all__ = [
    "UNDECODED",
    "ConfigError",
    "InvalidValue",
    "Parser",
    "address",
    "address_list",
    "boolean",
    "choice",
    "expand",
    "folder",
    "hidden",
    "hours",
    "integer",
    "known_key",
    "milliseconds",
    "moment",
    "name_servers",
    "nearest",
    "networks",
    "origins",
    "parts",
    "plain",
    "text",
    "trim",
]

E = TypeVar("E", bound=StrEnum)

_BLANKS: Final = " \t\n\r\f\v\x85\xa0\xad\u1680\u2028\u2029\u202f\u205f\u3000\ufeff" + "".join(
    map(chr, (*range(0x2000, 0x2010), *range(0x2060, 0x2065)))
)
"""Whitespace, and the invisible characters that get copied along with a line from a web page or chat."""


UNDECODED: Final = re.compile("[\ud800-\udfff]")
"""Matches the placeholder for a byte of an unknown code page (see `typed_text.decode`)."""


class ConfigError(ValueError):
    """An invalid setting. The text starts with its key, followed by the value and what is allowed."""


class InvalidValue(ValueError):
    """An invalid or ambiguous value. The text gives the reason or a correction, beyond the allowed range."""


@dataclass(frozen=True, slots=True)
class Parser:
    """A function that parses one value, paired with a description of what it accepts so that the two stay in sync."""

    read: Callable[[str], Any]  # Any: each key has its own type, and the fields that are set are typed
    allowed: str
    literal: bool = False
    """If true, `read` gets the value with its quotes and comment."""
    secret: bool = False
    """If true, errors do not include the value."""

    def parse(self, key: str, value: str) -> Any:
        """Return the parsed value. Raises `ConfigError` with the key, the value and the allowed range."""
        value = trim(value)
        wanted = value if self.literal else plain(value)
        if UNDECODED.search(wanted):
            raise ConfigError(f"{key} has characters in an unknown code page: save the file as UTF-8")
        try:
            return self.read(wanted)
        except (ValueError, KeyError) as error:
            detail = f" ({error})" if isinstance(error, InvalidValue) else ""
            shown = "..." if self.secret else repr(value)
            raise ConfigError(f"{key} = {shown}: expected {self.allowed}{detail}") from None


# --- common syntax

_COMMENT = re.compile(r"(?:^|\s)(?:#|//).*", re.DOTALL)
_QUOTED = re.compile(
    r"""(?:"([^"]*)"|'([^']*)'|[“”„]([^“”„"]*)[“”"]|[‘’]([^‘’']*)[‘’'])(?:\s+(?:#|//).*)?""", re.DOTALL
)


def trim(value: str) -> str:
    """Strip whitespace and invisible characters from both ends."""
    return value.strip(_BLANKS)


def plain(value: str) -> str:
    """Strip surrounding quotes and a trailing comment (`a  # since May`)."""
    value = trim(value)
    quoted = _QUOTED.fullmatch(value)
    if quoted is not None:
        return trim(next(found for found in quoted.groups() if found is not None))
    return trim(_COMMENT.sub("", value))


def parts(value: str) -> list[str]:
    """Split a list at `;`, `,` and whitespace, including their full-width Chinese and Japanese forms."""
    entries = re.split(r"[;,、\s]+", unicodedata.normalize("NFKC", plain(value)))
    return [found for entry in entries if (found := plain(entry))]


def known_key(key: str, known: Iterable[str]) -> str | None:
    """Return the key as it is spelled in `known`, ignoring case, or None if it is unknown."""
    wanted = key.lower()
    return next((each for each in known if each.lower() == wanted), None)


def nearest(key: str, known: Iterable[str]) -> str:
    """Return " (did you mean X?)" for a mistyped key, or "" if no known key is close."""
    from difflib import get_close_matches

    by_letters = {re.sub(r"[\W_]", "", each).lower(): each for each in known}
    close = get_close_matches(re.sub(r"[\W_]", "", key).lower(), by_letters, n=1, cutoff=0.8)
    return f" (did you mean {by_letters[close[0]]}?)" if close else ""


def hidden() -> Parser:
    """Return a parser for a password, which is never shown. Quotes are stripped; `#` and `//` start no comment."""

    def read(value: str) -> str:
        quoted = _QUOTED.fullmatch(value)
        return value if quoted is None else next(found for found in quoted.groups() if found is not None)

    return Parser(read, "a password", literal=True, secret=True)


# --- numbers, sizes, durations

_NUMBER = re.compile(r"([+-]?\d+(?:\.\d+)?)\s*([a-z%]+)", re.ASCII | re.IGNORECASE)
_GROUPED = re.compile(r"\d{1,3}(?:[.,'’\s]\d{3})+")
_MS: Final[Mapping[str, int]] = {
    word: factor
    for factor, words in (
        (1, "ms msec msecs millisecond milliseconds"),
        (1_000, "s sec secs second seconds"),
        (60_000, "m min mins minute minutes"),
        (3_600_000, "h hr hrs hour hours"),
        (86_400_000, "d day days"),
    )
    for word in words.split()
}
_BYTES: Final[Mapping[str, int]] = {
    f"{letter}{ending}": 1 << shift
    for letter, shift in (("", 0), ("k", 10), ("m", 20), ("g", 30))
    for ending in ("", "b", "ib")
}
_UNITS: Final[Mapping[str, tuple[Mapping[str, int], int, str]]] = {
    "ms": (_MS, 1, ", such as 30000 or 30s"),
    "seconds": (_MS, 1_000, ", such as 3600 or 1h"),
    "hours": (_MS, 3_600_000, ", such as 48, 48h or 2d"),
    "bytes": (_BYTES, 1, ", with an optional unit such as KiB or MiB"),
    "percent": ({"%": 1}, 1, ""),
}
"""Maps a key's unit to the suffixes that a value may have, the size of the key's own unit, and examples."""


def integer(low: int, high: int, *, unit: str = "") -> Parser:
    """Return a parser for an integer in [low, high]. With a `unit`, it accepts suffixes: `48h`, `64MiB`, `75%`."""
    units, own, examples = _UNITS.get(unit, ({}, 1, ""))

    def read(value: str) -> int:
        number = _integer(value, units, own)
        if not low <= number <= high:
            raise ValueError(value)
        return number

    return Parser(read, f"a whole number from {low} to {high}{' ' + unit if unit else ''}{examples}")


def _integer(value: str, units: Mapping[str, int], own: int) -> int:
    try:
        return int(value)
    except ValueError:
        pass
    value = unicodedata.normalize("NFKC", value)
    if _GROUPED.fullmatch(value):
        raise InvalidValue("write the digits without separators")
    found = _NUMBER.fullmatch(value)
    factor = units.get(found[2].lower()) if found is not None else None
    if found is None or factor is None:
        if "%" in units and re.fullmatch(r"0?\.\d+", value):
            raise InvalidValue(f"write {float(value) * 100:g}")
        raise ValueError(value)
    number = Fraction(found[1]) * factor / own
    if number.denominator != 1:
        raise InvalidValue(f"that is {float(number):g}, which is not a whole number")
    return int(number)


def milliseconds(value: str) -> int:
    """Parse a duration with a unit, such as `1s`, `90 min` or `2d`, into milliseconds. Raises `InvalidValue`."""
    found = _NUMBER.fullmatch(value)
    factor = _MS.get(found[2].lower()) if found is not None else None
    if found is None or factor is None or found[1].startswith("-"):
        raise InvalidValue(f"{value!r} is not a duration such as 30s, 10m, 2h or 1d")
    return int(Fraction(found[1]) * factor)


def hours() -> Parser:
    """Return a parser for hours of the day: `04`, `04:00` or `04;16`."""

    def read(value: str) -> tuple[int, ...]:
        found = set()
        for part in parts(value):
            hour = re.fullmatch(r"(\d{1,2})(?::(\d\d)(?::00)?)?", part)
            if hour is not None and hour[2] not in (None, "00"):
                raise InvalidValue(f"{part} is not on the hour")
            found.add(int(hour[1] if hour is not None else part))
        if not found or not all(0 <= hour <= 23 for hour in found):
            raise ValueError(value)
        return tuple(sorted(found))

    return Parser(read, "hours of the day from 00 to 23, separated by ;")


# --- words and names


def boolean() -> Parser:
    words = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
    return Parser(lambda value: words[value.lower()], "true or false")


def choice(kind: type[E]) -> Parser:
    """Return a case-insensitive parser for the values of an enumeration."""
    by_name = {member.value.lower(): member for member in kind}
    return Parser(lambda value: by_name[value.lower()], " or ".join(member.value for member in kind))


def text(pattern: str, allowed: str) -> Parser:
    """Return a parser for text that matches `pattern`, after Unicode normalization (NFC)."""
    compiled = re.compile(pattern)

    def read(value: str) -> str:
        value = unicodedata.normalize("NFC", value)
        if compiled.fullmatch(value) is None:
            raise ValueError(value)
        return value

    return Parser(read, allowed)


# --- folders

_VARIABLE = re.compile(r"\$\{([^}]*)\}|\$([A-Za-z_]\w*)", re.ASCII)


def folder(default: str) -> Parser:
    """Return a parser for a path. Surrounding quotes are stripped, and `#` or `//` inside them starts no comment."""

    def read(value: str) -> str:
        quoted = _QUOTED.fullmatch(value)
        name = plain(value)
        if not name:
            raise InvalidValue(f"omit this line to use {default}")
        if quoted is None and name != value:
            raise InvalidValue("put the comment on its own line, or quote a name that contains # or //")
        if quoted is None and (name[0] in "\"'“”„‘’" or name[-1] in "\"'“”‘’"):
            raise InvalidValue("one of the quotes is missing")
        if re.search(r"[\x00-\x1f]", name):
            raise InvalidValue("it contains control characters")
        return name

    return Parser(read, "a file or directory path", literal=True)


def expand(path: str, environment: Mapping[str, str]) -> str:
    """Expand `$NAME`, `${NAME}` and Java's `${user.home}` in a path. Raises `InvalidValue` if a variable is not set."""

    def value(found: re.Match[str]) -> str:
        name = found[1] if found[1] is not None else found[2]
        known = environment.get("HOME" if name == "user.home" else name)
        if not known:
            raise InvalidValue(f"{found[0]} is not set in this process's environment: write the path in full")
        return known

    return _VARIABLE.sub(value, path)


# --- addresses

_HOST = re.compile(r"[\w.-]+|\[?[0-9A-Fa-f:.]+(?:%[\w.]+)?\]?")


def address(value: str) -> tuple[str, int]:
    """Split `host:port` at the last colon, so that IPv6 hosts work. Raises `InvalidValue`."""
    host, colon, port = value.rpartition(":")
    if not colon or not _HOST.fullmatch(host) or not port.isdecimal() or not 0 <= int(port) <= 65535:
        raise InvalidValue(f"{value!r} is not host:port")
    return host.strip("[]"), int(port)


def name_servers(value: str) -> tuple[str, ...]:
    """Parse an address list such as `a:1;b:2`, dropping duplicates and the `http://` that RocketMQ's clients accept."""
    return tuple(
        dict.fromkeys(re.sub(r"^http://([^/]*)/?$", r"\1", part, flags=re.IGNORECASE) for part in parts(value))
    )


def address_list() -> Parser:
    """Return a parser for `host:port;host:port`. The list may be empty."""

    def read(value: str) -> tuple[str, ...]:
        found = name_servers(value)
        for each in found:
            if "://" in each and "/" in each.partition("://")[2]:
                raise InvalidValue(
                    f"{each} is an address page: set fetchNamesrvAddrByAddressServer=true and rmqAddressServerDomain"
                )
            address(each)
        return found

    return Parser(read, "host:port;host:port;...")


def networks() -> Parser:
    """Return a parser for IP addresses and networks, such as `10.0.0.7;10.1.0.0/16`. The list may be empty."""

    def read(value: str) -> tuple[str, ...]:
        try:
            return tuple(str(ipaddress.ip_network(part)) for part in parts(value))
        except ValueError as error:
            raise InvalidValue(str(error)) from None

    return Parser(read, "addresses and networks, such as 10.0.0.7;10.1.0.0/16")


_ORIGIN = re.compile(r"https?://[^/\s;,]+/?|null|\*", re.ASCII | re.IGNORECASE)


def origins() -> Parser:
    """Return a parser for a list of web origins, where `*` means all."""

    def read(value: str) -> tuple[str, ...]:
        found = tuple(parts(value))
        for part in found:
            if not _ORIGIN.fullmatch(part):
                raise InvalidValue(f"{part!r} is not a valid origin")
        return found

    return Parser(read, "http://host:port or https://host, several separated by ;, or *")


# --- times


def moment(value: str, now: datetime) -> datetime:
    """Parse a time: `2026-12-18T12:00`, `2026/12/18 12:00`, `now`, `90m` (90 minutes ago) or Unix milliseconds.

    A time without a zone is local. Raises `InvalidValue`, with a suggestion, for an invalid or ambiguous value.
    """
    wanted = unicodedata.normalize("NFKC", plain(value)).lower()
    if wanted == "now":
        return now
    if ago := re.fullmatch(r"-?(\d+(?:\.\d+)?\s*[a-z]+)(?:\s+ago)?", wanted):
        try:
            return now - timedelta(milliseconds=milliseconds(ago[1]))
        except OverflowError:
            raise InvalidValue(f"{value}: that is before the year 1; write a time like 2031-05-01T12:00") from None
    if wanted.isdecimal() and len(wanted) != 8:
        if len(wanted) == 13:
            return datetime.fromtimestamp(int(wanted) / 1000, tz=UTC)
        if len(wanted) == 14:
            wanted = f"{wanted[:8]}T{wanted[8:]}"
        else:
            raise InvalidValue(
                f"{value}: a number must be milliseconds since 1970, with 13 digits; otherwise write 2031-05-01T12:00"
            )
    if day := re.match(r"(\d{4})([-/.])(\d{1,2})\2(\d{1,2})(?!\d)", wanted):
        # mqadmin writes a # before the time, and a third colon before the milliseconds.
        time = re.sub(r"^[#\s]+", "t", wanted[day.end() :])
        time = re.sub(r"^t(\d):", r"t0\1:", re.sub(r"^(t\d\d?:\d\d:\d\d):(\d{3})$", r"\1.\2", time))
        wanted = f"{day[1]}-{int(day[3]):02}-{int(day[4]):02}{time}"
    try:
        return datetime.fromisoformat(wanted.upper())
    except ValueError:
        raise InvalidValue(f"{value}: expected a time like 2031-05-01T12:00, now, or 90m for 90 minutes ago") from None

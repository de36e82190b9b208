"""Request signatures, which authenticate the sender, as made by RocketMQ's clients (`AclClientRPCHook`).

The signature covers the values of all other ext fields, sorted by name, and the body. It covers neither the code nor a
timestamp, so a captured request can be replayed. Only an encrypted connection prevents that.
"""

from __future__ import annotations

import json
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha1
from hmac import compare_digest
from operator import itemgetter
from typing import Any, Final

from trimq.errors import BadRequest
from trimq.typed_values import Parser

__all__ = [
    "ACCESS_KEY",
    "SIGNATURE",
    "Credentials",
    "account",
    "check_name",
    "check_secret",
    "credentials_of",
    "is_signed",
    "mac",
    "signature",
    "signed_bytes",
    "unsigned",
]

ACCESS_KEY: Final = "AccessKey"
SIGNATURE: Final = "Signature"


_Getter = Callable[[Mapping[str, str]], Iterable[str]]
_getters: dict[tuple[str, ...], _Getter] = {}
"""Cached by field names, because clients send the same fields repeatedly."""
_GETTERS_MAX: Final = 1_024
_CACHED_NAMES_MAX: Final = 512
"""The maximum total length of the names in a cache entry. Unauthenticated clients can send arbitrary names."""


def _in_order(names: tuple[str, ...]) -> _Getter:
    """Return a function that extracts the signed values in order."""
    getter = _getters.get(names)
    if getter is None:
        signed = sorted(name for name in names if name != SIGNATURE)
        getter = itemgetter(*signed) if len(signed) > 1 else lambda ext: [ext[name] for name in signed]
        if sum(map(len, names)) <= _CACHED_NAMES_MAX:
            if len(_getters) >= _GETTERS_MAX:
                _getters.clear()
            _getters[names] = getter
    return getter


@lru_cache(maxsize=1_024)
def _keyed(secret: str) -> tuple[Any, Any]:
    """Return the inner and outer HMAC-SHA1 states for this key. Any: hash objects have no common type."""
    key = secret.encode()
    key = (sha1(key, usedforsecurity=False).digest() if len(key) > _BLOCK else key).ljust(_BLOCK, b"\0")
    inner, outer = (bytes(byte ^ pad for byte in key) for pad in (0x36, 0x5C))
    return sha1(inner, usedforsecurity=False), sha1(outer, usedforsecurity=False)


_BLOCK: Final = 64


def mac(secret: str, signed: bytes) -> bytes:
    """Return the HMAC-SHA1 of these bytes in base64, as requests carry it."""
    begun, ending = _keyed(secret)
    inner, outer = begun.copy(), ending.copy()
    inner.update(signed)
    outer.update(inner.digest())
    return b2a_base64(outer.digest(), newline=False)


def signature(secret: str, ext: Mapping[str, str], body: bytes) -> str:
    """Return the value of `Signature` for these fields and this body."""
    return mac(secret, signed_bytes(ext, body)).decode()


def signed_bytes(ext: Mapping[str, str], body: bytes) -> bytes:
    """Return the bytes that a signature covers."""
    return "".join(_in_order(tuple(ext))(ext)).encode(errors="replace") + body


_PERHAPS_UNSIGNED: Final = frozenset({"_UNIQUE_KEY_QUERY", "SecurityToken"})
"""Fields that some clients add after signing: the first by Java up to 4.9.3, the second by Go."""


def is_signed(secret: str, ext: Mapping[str, str], body: bytes) -> bool:
    """Return whether the request was signed with this secret."""
    claimed = ext.get(SIGNATURE, "").encode(errors="replace")
    if compare_digest(signature(secret, ext, body).encode(), claimed):
        return True
    if _PERHAPS_UNSIGNED.isdisjoint(ext):
        return False
    without = {name: value for name, value in ext.items() if name not in _PERHAPS_UNSIGNED}
    return compare_digest(signature(secret, without, body).encode(), claimed)


def unsigned(ext: Mapping[str, str]) -> dict[str, str]:
    """Return the fields without the sender's credentials, for a request that is relayed to another party."""
    return {name: value for name, value in ext.items() if name not in (ACCESS_KEY, SIGNATURE, "SecurityToken")}


@dataclass(frozen=True, slots=True)
class Credentials:
    """An account's name and secret, used to sign requests."""

    user: str
    secret: str = field(repr=False)

    def sign(self, ext: dict[str, str], body: bytes) -> None:
        """Add the access key and the signature to `ext`."""
        ext[ACCESS_KEY] = self.user
        ext[SIGNATURE] = signature(self.secret, ext, body)


SECRET_MIN: Final = 7
"""The minimum length of a secret, as in RocketMQ's plain_acl.yml."""


def check_name(name: str) -> str:
    """Validate and return an account name. Raises `ValueError`."""
    if re.fullmatch(r"[A-Za-z0-9._-]{1,64}", name) is None:
        raise ValueError(f"invalid account name {name[:80]!r}: use 1 to 64 letters, digits, '.', '_' and '-'")
    return name


def check_secret(secret: str) -> str:
    """Validate and return a secret. Raises `ValueError`, whose message never includes the secret."""
    if not SECRET_MIN <= len(secret) <= 256 or not secret.isprintable():
        raise ValueError(f"a secret must have {SECRET_MIN} to 256 printable characters")
    return secret


def account(name: str, secret: str) -> Parser:
    """Return a parser for a JSON object with an account's name and secret under these keys. Empty means None."""

    def read(value: str) -> Credentials | None:
        if not value:
            return None
        try:
            found = json.loads(value)
            return Credentials(check_name(found[name]), check_secret(found[secret]))
        except (TypeError, json.JSONDecodeError):
            raise ValueError("not a valid JSON object") from None

    return Parser(read, f'{{"{name}":"...","{secret}":"..."}}, with a secret of at least 7 characters', True, True)


def credentials_of(user: str | None, secret: str | None, environment: Mapping[str, str]) -> Credentials | None:
    """Return the given credentials, or else those from TRIMQ_USER and TRIMQ_SECRET, or else None.

    Raises `BadRequest` if only one of user and secret is set.
    """
    if user is None and secret is None:
        user, secret = environment.get("TRIMQ_USER"), environment.get("TRIMQ_SECRET")
    if not user and not secret:
        return None
    if not user or not secret:
        raise BadRequest("user and secret must be given together")
    return Credentials(user, secret)

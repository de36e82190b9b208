"""Signed requests, as RocketMQ's clients make them (`AclClientRPCHook`): who asks, and that it is really them.

The signature covers the values of all ext fields but itself, in the order of their names, and the body. It covers
neither the code nor the time: what was captured can be sent again, which only an encrypted connection prevents.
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
"""By field names: clients send the same fields again and again."""
_GETTERS_MAX: Final = 1_024
_CACHED_NAMES_MAX: Final = 512
"""Characters of all names of a cached entry. Anybody can send names, with or without a valid signature."""


def _in_order(names: tuple[str, ...]) -> _Getter:
    """A function that returns the signed values in order."""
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
    """The two halves of an HMAC-SHA1 with this key, begun. Any: hash objects have no common type."""
    key = secret.encode()
    key = (sha1(key, usedforsecurity=False).digest() if len(key) > _BLOCK else key).ljust(_BLOCK, b"\0")
    inner, outer = (bytes(byte ^ pad for byte in key) for pad in (0x36, 0x5C))
    return sha1(inner, usedforsecurity=False), sha1(outer, usedforsecurity=False)


_BLOCK: Final = 64


def mac(secret: str, signed: bytes) -> bytes:
    """The HMAC-SHA1 of these bytes, as the text that requests carry."""
    begun, ending = _keyed(secret)
    inner, outer = begun.copy(), ending.copy()
    inner.update(signed)
    outer.update(inner.digest())
    return b2a_base64(outer.digest(), newline=False)


def signature(secret: str, ext: Mapping[str, str], body: bytes) -> str:
    """The value of `Signature` for these fields and this body."""
    return mac(secret, signed_bytes(ext, body)).decode()


def signed_bytes(ext: Mapping[str, str], body: bytes) -> bytes:
    """What is signed."""
    return "".join(_in_order(tuple(ext))(ext)).encode(errors="replace") + body


_PERHAPS_UNSIGNED: Final = frozenset({"_UNIQUE_KEY_QUERY", "SecurityToken"})
"""Fields that some clients add after signing: Java up to 4.9.3 the first, Go the second."""


def is_signed(secret: str, ext: Mapping[str, str], body: bytes) -> bool:
    """Whether the request was signed with this secret."""
    claimed = ext.get(SIGNATURE, "").encode(errors="replace")
    if compare_digest(signature(secret, ext, body).encode(), claimed):
        return True
    if _PERHAPS_UNSIGNED.isdisjoint(ext):
        return False
    without = {name: value for name, value in ext.items() if name not in _PERHAPS_UNSIGNED}
    return compare_digest(signature(secret, without, body).encode(), claimed)


def unsigned(ext: Mapping[str, str]) -> dict[str, str]:
    """The fields of a request that is passed on to somebody else: who asked is not his business."""
    return {name: value for name, value in ext.items() if name not in (ACCESS_KEY, SIGNATURE, "SecurityToken")}


@dataclass(frozen=True, slots=True)
class Credentials:
    """An account's name and secret, to sign with."""

    user: str
    secret: str = field(repr=False)

    def sign(self, ext: dict[str, str], body: bytes) -> None:
        """Add the two fields that say who asks."""
        ext[ACCESS_KEY] = self.user
        ext[SIGNATURE] = signature(self.secret, ext, body)


SECRET_MIN: Final = 7
"""As in RocketMQ's plain_acl.yml."""


def check_name(name: str) -> str:
    """Return the name if an account may have it. Raises `ValueError`."""
    if re.fullmatch(r"[A-Za-z0-9._-]{1,64}", name) is None:
        raise ValueError(f"{name[:80]!r} is no name of an account: 1 to 64 letters, digits, . _ - are needed")
    return name


def check_secret(secret: str) -> str:
    """Return the secret if it is long enough. Raises `ValueError`, which does not repeat it."""
    if not SECRET_MIN <= len(secret) <= 256 or not secret.isprintable():
        raise ValueError(f"a secret has {SECRET_MIN} to 256 printable characters")
    return secret


def account(name: str, secret: str) -> Parser:
    """A setting: a JSON object with a name and a secret under these keys; nothing: none."""

    def read(value: str) -> Credentials | None:
        if not value:
            return None
        try:
            found = json.loads(value)
            return Credentials(check_name(found[name]), check_secret(found[secret]))
        except (TypeError, json.JSONDecodeError):
            raise ValueError("no such object") from None

    return Parser(read, f'{{"{name}":"...","{secret}":"..."}}, the secret with 7 characters or more', True, True)


def credentials_of(user: str | None, secret: str | None, environment: Mapping[str, str]) -> Credentials | None:
    """The account that was named, else that of TRIMQ_USER and TRIMQ_SECRET. Raises `BadRequest` for half of one."""
    if user is None and secret is None:
        user, secret = environment.get("TRIMQ_USER"), environment.get("TRIMQ_SECRET")
    if not user and not secret:
        return None
    if not user or not secret:
        raise BadRequest("an account has a user and a secret: one of them is missing")
    return Credentials(user, secret)

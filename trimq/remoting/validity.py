"""Reads when certificates expire. Python's `ssl` module tells that only for authorities and for a peer."""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["Expiry", "authority_expiry", "certificate_expiry"]

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_VERSION: Final = 0xA0
_SHORT_TIME: Final = 0x17
_EXTENSIONS: Final = 0xA3
_OWN_KEY: Final = b"\x55\x1d\x0e"
_ISSUER_KEY: Final = b"\x55\x1d\x23"
"""The object ids of the subject's and the authority's key identifiers."""
_KEY_ID: Final = 0x80


class Expiry(NamedTuple):
    path: str
    at_ms: int


class _Certificate(NamedTuple):
    issuer: bytes
    subject: bytes
    until_ms: int
    issuer_key: bytes
    own_key: bytes
    """The key identifiers, which are optional."""

    def has_signed(self, other: _Certificate) -> bool:
        same_key = self.own_key == other.issuer_key or not (self.own_key and other.issuer_key)
        return self.subject == other.issuer and same_key


def certificate_expiry(path: str) -> Expiry | None:
    """Return when the first certificate in a PEM file expires, or None if there is none."""
    return next((Expiry(path, each.until_ms) for each in _certificates(path)), None)


def authority_expiry(path: str, certificate: str) -> Expiry | None:
    """Return when the authority in a PEM file that has signed the chain in the file `certificate` expires.

    The other authorities of a bundle do not matter, even of the same name, nor one that has been renewed with its key.
    """
    chain = _certificates(certificate)
    signers = [each for each in _certificates(path) if any(map(each.has_signed, chain))]
    return max((Expiry(path, each.until_ms) for each in signers), default=None)


def _certificates(path: str) -> list[_Certificate]:
    found = []
    with suppress(OSError):
        for text in _PEM.findall(Path(path).read_bytes()):
            with suppress(ValueError, IndexError):
                found.append(_parse(b64decode(text)))
    return found


def _parse(der: bytes) -> _Certificate:
    """Parse an X.509 certificate (RFC 5280, 4.1)."""
    for _ in range(2):  # the certificate, then its signed part
        (_, der), *_rest = _elements(der)
    _serial, _algorithm, issuer, validity, subject, *_more = (each for tag, each in _elements(der) if tag != _VERSION)
    _since, (tag, until) = _elements(validity)
    century = "" if tag != _SHORT_TIME else "19" if until >= b"50" else "20"
    at = datetime.strptime(century + until.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
    extensions = {}
    for _, listed in _elements(dict(_elements(der)).get(_EXTENSIONS, b"")):
        for _, extension in _elements(listed):
            (_, name), *_critical, (_, value) = _elements(extension)
            if name in (_OWN_KEY, _ISSUER_KEY):
                ((_, extensions[name]),) = _elements(value)
    issuer_key = dict(_elements(extensions.get(_ISSUER_KEY, b""))).get(_KEY_ID, b"")
    return _Certificate(issuer, subject, int(at.timestamp()) * 1000, issuer_key, extensions.get(_OWN_KEY, b""))


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of consecutive DER elements."""
    while der:
        start, size = 2, der[1]
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield der[0], der[start : start + size]
        der = der[start + size :]

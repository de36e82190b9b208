"""Authenticated encryption under an account's secret, for the one response that carries other accounts' secrets.

Request signatures have no nonce, and responses are not signed. An attacker who replays a signed request must therefore
learn nothing, and one who impersonates a broker must not be able to supply accounts. The construction is SIV, built
from the standard library: the tag is an HMAC-SHA256 of the context and plaintext, and seeds a SHAKE-256 key stream. It
needs no randomness.
"""

from __future__ import annotations

import hmac
from hashlib import shake_256
from typing import Final

from trimq.errors import ProtocolError

__all__ = ["seal", "unseal"]

_TAG_BYTES: Final = 32


def seal(secret: str, context: str, plain: bytes) -> bytes:
    """Encrypt `plain`. `unseal` needs the same secret and context to decrypt it."""
    tag = _tag(secret, context, plain)
    return tag + _xor(secret, tag, plain)


def unseal(secret: str, context: str, sealed: bytes) -> bytes:
    """Decrypt and verify. Raises `ProtocolError` if the data was modified, or the secret or context differs."""
    tag = sealed[:_TAG_BYTES]
    plain = _xor(secret, tag, sealed[_TAG_BYTES:])
    if not hmac.compare_digest(tag, _tag(secret, context, plain)):
        raise ProtocolError("the response was not sealed with this account's secret")
    return plain


def _key(secret: str, purpose: bytes) -> bytes:
    return hmac.digest(secret.encode(), b"trimq seal " + purpose, "sha256")


def _tag(secret: str, context: str, plain: bytes) -> bytes:
    name = context.encode(errors="replace")
    return hmac.digest(_key(secret, b"tag"), len(name).to_bytes(8) + name + plain, "sha256")


def _xor(secret: str, tag: bytes, data: bytes) -> bytes:
    stream = shake_256(_key(secret, b"stream") + tag).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))

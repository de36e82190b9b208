"""Escaping of untrusted text, so that printing it cannot move the cursor, start a line or reorder other text."""

from __future__ import annotations

import json
import re

__all__ = ["escape", "safe_json"]

_INVISIBLE = r"\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060\u2066-\u2069\ud800-\udfff\ufeff"
"""DEL and C1 controls, bidirectional controls, line separators, zero-width spaces, and lone surrogates."""
_UNSAFE = re.compile(rf"[\x00-\x08\x0a-\x1f{_INVISIBLE}]")
_UNSAFE_IN_JSON = re.compile(f"[{_INVISIBLE}]")


def escape(text: str) -> str:
    """Replace control and bidirectional characters, except tabs, with their Python escape sequences."""
    return _UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def safe_json(value: object, indent: int | None = None) -> str:
    """Return JSON with the same characters escaped. Non-ASCII text stays readable, and the value is unchanged."""
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return _UNSAFE_IN_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", text)

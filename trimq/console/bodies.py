"""Formats message bodies for display."""

from __future__ import annotations

import codecs
import re

from trimq.console.arguments import Row

__all__ = ["IN_LIST", "IN_PAGE", "shown_body"]

IN_LIST = 2 << 10
IN_PAGE = 64 << 10
"""Maximum bytes of a body shown in a table, and on the message's own page."""
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")


def shown_body(body: bytes, limit: int) -> Row:
    """Return the start of a body as text, or in hexadecimal if it is `binary`. The key `truncated` marks truncation."""
    truncated = len(body) > limit
    try:  # the limit may fall within a character
        text = codecs.getincrementaldecoder("utf-8")().decode(body[:limit], final=not truncated)
    except UnicodeDecodeError:
        text = None
    if text is None or _CONTROL.search(text):
        return {
            "body": body[: limit // 16].hex(" "),
            "binary": True,
            "truncated": len(body) > limit // 16,
            "size": len(body),
        }
    return {"body": text, "binary": False, "truncated": truncated, "size": len(body)}

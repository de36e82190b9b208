"""Every message that the troubleshooting page quotes exists in the source."""

from __future__ import annotations

import re

from tests.docs.helpers.troubleshooting import ROOT, texts

PAGE = ROOT / "docs/reference/troubleshooting.md"
OTHERS = {"connect to <", ":10909> failed", "No route info of this topic"}
"""Messages of RocketMQ's Java client."""


def test_quoted_texts_exist() -> None:
    symptoms = re.findall(r"^\|([^|]*)\|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    quoted = [
        text
        for cell in symptoms
        for text in re.findall(r"`([^`]*)`", cell)
        if " " in text and not text.startswith("trimq ")
    ]
    assert len(quoted) > 30
    pieces = {piece.strip() for text in quoted for piece in text.split("...") if piece.strip(" :,")} - OTHERS
    assert not sorted(piece for piece in pieces if piece not in texts())

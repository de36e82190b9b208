"""The page on mqadmin lists the results that the interop test asserts."""

from __future__ import annotations

from tests.docs.mqadmin import DOCUMENT, document


def test_the_page_is_up_to_date() -> None:
    assert DOCUMENT.read_text(encoding="utf-8") == document(), "run: python -m tests.docs.mqadmin"

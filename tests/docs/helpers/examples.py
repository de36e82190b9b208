"""Helpers that `test_examples.py` shares with other tests."""

from __future__ import annotations

PAGES = [
    "README.md",
    "README.zh.md",
    "docs/reference/client.md",
    "docs/reference/sending.md",
    "docs/reference/consuming.md",
    "docs/reference/idempotency.md",
    "docs/reference/admin.md",
    "docs/reference/compaction.md",
    "docs/reference/lite-topics.md",
    "docs/reference/time-to-live.md",
    "docs/reference/extensions.md",
]

"""Helpers that `test_examples.py` shares with other tests."""

from __future__ import annotations

PAGES = [
    "README.md",
    "README.zh.md",
    "docs/getting-started.md",
    "docs/client.md",
    "docs/sending.md",
    "docs/consuming.md",
    "docs/idempotency.md",
    "docs/admin.md",
    "docs/compaction.md",
    "docs/lite-topics.md",
    "docs/time-to-live.md",
    "docs/extensions.md",
    "docs/frameworks.md",
]

"""The source files, pages and sections that docstrings, comments and messages refer to exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("trimq", "raft", "broker", "namesrv", "tests", "examples", "bench")
SOURCES = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py*") if path.suffix in (".py", ".pyx")]
FILE = re.compile(r"`(?:\w+/)*(\w+\.pyx?)`")
PAGE = re.compile(r"\b(docs/[\w/-]+\.md)(?:, section (\d+))?")


def test_files_that_are_named_exist() -> None:
    names = {path.name for path in (*SOURCES, *(ROOT / "deploy").glob("*.py"))}
    missing = {
        f"{source.relative_to(ROOT)}: {name}"
        for source in SOURCES
        for name in FILE.findall(source.read_text(encoding="utf-8"))
        if name not in names
    }
    assert missing == set()


def test_pages_and_sections_that_are_named_exist() -> None:
    missing = set()
    for source in SOURCES:
        for page, section in PAGE.findall(source.read_text(encoding="utf-8")):
            path = ROOT / page
            if not path.exists() or (section and f"\n## {section}. " not in path.read_text(encoding="utf-8")):
                missing.add(f"{source.relative_to(ROOT)}: {page} {section}".strip())
    assert missing == set()

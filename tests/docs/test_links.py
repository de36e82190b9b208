"""Every link and anchor in the README and the manual is valid, and every page is reachable."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "README.zh.md", *sorted((ROOT / "docs").glob("*/**/*.md"))]
OTHERS = [ROOT / "CHANGELOG.md", ROOT / "SECURITY.md", ROOT / "docs/operations.md"]
"""The last is where the alert rules of earlier releases send their readers."""
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        name = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        number = 1
        while (numbered := name if number == 1 else f"{name}-{number - 1}") in found:
            number += 1
        found.add(numbered)
    return found


def links(page: Path) -> list[tuple[str, Path, str]]:
    """(as written, file, anchor) of each link into this repository."""
    found = []
    for link in LINK.findall(re.sub(r"`[^`\n]*`", "", prose(page))):
        if not re.match(r"[a-z]+:", link):
            path, _, anchor = link.partition("#")
            found.append((link, (page.parent / path).resolve() if path else page, anchor))
    return found


@pytest.mark.parametrize("page", PAGES + OTHERS, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    dead = [
        link
        for link, target, anchor in links(page)
        if not target.exists() or (anchor and (target.suffix != ".md" or anchor not in anchors(target)))
    ]
    assert not dead


def test_every_page_can_be_reached_from_the_readme() -> None:
    reached = {PAGES[0]}
    todo = [PAGES[0]]
    while todo:
        for _, target, _ in links(todo.pop()):
            if target.suffix == ".md" and target.exists() and target not in reached:
                reached.add(target)
                todo.append(target)
    assert not [str(page.relative_to(ROOT)) for page in PAGES if page not in reached]


def test_the_site_lists_every_page() -> None:
    listed = re.findall(r"[\w./-]+\.md", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert not [page for page in (ROOT / "docs").glob("*/*.md") if f"{page.parent.name}/{page.name}" not in listed]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files_and_programs_that_are_named_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    top = "bench|broker|clients|deploy|docs|examples|namesrv|raft|tests|trimq"
    files = re.findall(rf"(?<![\w/.-])(?:{top})/[\w./-]*\w", text)
    files += [name.replace(".", "/") for name in re.findall(rf"python -m ((?:{top})[\w.]*\w)", text)]
    assert not [name for name in files if not (ROOT / name).exists() and not (ROOT / f"{name}.py").exists()]

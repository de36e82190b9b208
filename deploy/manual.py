"""MkDocs hooks: make the README the manual's first page, and render links to files outside the manual as plain text."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\[([^\]]*)\]\((?![a-z]+:|#)([^)\s]+)\)")
SEARCH_BOOSTS = {
    "guide/questions.md": 0.1,
    "operations.md": 0.1,
    "internals/": 0.4,
    "reference/api/": 0.4,
    "reference/commands.md": 0.7,
    "reference/configuration.md": 0.7,
}
"""By the start of a page's path. Lists of links, internals and generated pages rank below the others in a search."""


def on_files(files: Any, config: Any) -> Any:  # Any: MkDocs' types
    for source, page in {"README.md": "index.md", "README.zh.md": "index.zh.md"}.items():
        text = (ROOT / source).read_text("utf-8").replace("](docs/", "](").replace("](README", "](index")
        files.append(File.generated(config, page, content=text))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Any) -> str:
    def shown(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), link[2].partition("#")[0]))
        if not target.startswith("../"):
            return link[0]
        return link[1] if link[1].startswith("`") else f"{link[1]} (`{target.removeprefix('../')}`)"

    path = page.file.src_uri
    boosts = [boost for start, boost in SEARCH_BOOSTS.items() if path.startswith(start)]
    page.meta["search"] = {"boost": min(boosts, default=1)}
    return LINK.sub(shown, markdown)

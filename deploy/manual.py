"""MkDocs hooks: make the README the manual's first page, and render links to files outside the manual as plain text."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\[([^\]]*)\]\((?![a-z]+:|#)([^)\s]+)\)")
SEARCH_BOOSTS = {
    **dict.fromkeys(("decisions", "protocol.md", "contributing.md", "simulation.md", "architecture.md"), 0.4),
    **dict.fromkeys(("commands.md", "configuration.md", "index.zh.md", "getting-started.zh.md"), 0.7),
}
"""Internals and generated reference pages rank below the guides in search results."""


def on_files(files: Any, config: Any) -> Any:  # Any: MkDocs' types
    for source, page in {"README.md": "index.md", "README.zh.md": "index.zh.md"}.items():
        text = (ROOT / source).read_text("utf-8").replace("](docs/", "](").replace("](README", "](index")
        files.append(File.generated(config, page, content=text))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Any) -> str:
    def shown(link: re.Match[str]) -> str:
        target = (Path(page.file.src_uri).parent / link[2].partition("#")[0]).as_posix()
        return link[0] if link[2].partition("#")[0].endswith(".md") and not target.startswith("../") else link[1]

    page.meta["search"] = {"boost": SEARCH_BOOSTS.get(page.file.src_uri.partition("/")[0], 1)}
    return LINK.sub(shown, markdown)

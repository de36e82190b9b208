"""The code blocks of the manual, for the tests that run them."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = ["README.md", "README.zh.md", *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md"))]


def blocks(page: str, *languages: str) -> list[str]:
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^```(?:{'|'.join(languages)})\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def lines_of(block: str) -> list[str]:
    """The lines, without comments."""
    return [line for line in re.sub(r"(?m)(^| +)#.*", "", block).splitlines() if line]


@dataclass(frozen=True)
class Block:
    """A code block of the manual, found by page and first words. Test modules declare those they run as constants."""

    page: str
    beginning: str

    @property
    def text(self) -> str:
        found = [each for each in blocks(f"docs/{self.page}.md", r"\w+") if each.startswith(self.beginning)]
        assert len(found) == 1, f"{len(found)} blocks are {self}"
        return found[0]

    @property
    def lines(self) -> list[str]:
        return lines_of(self.text)


@cache
def declared_blocks() -> list[Block]:
    """Return the blocks that tests declare as constants."""
    sources = [path.read_text() for folder in ("docs", "interop") for path in (ROOT / "tests" / folder).rglob("*.py")]
    found = [call for text in sources for call in re.findall(r'(?m)^\w+ = Block(\(".*"\))$', text)]
    return [Block(*ast.literal_eval(arguments)) for arguments in found]

"""The release number, and the commit that this copy of trimq was built from.

The build runs this file, so it imports only the standard library.
"""

from __future__ import annotations

import subprocess
from functools import cache
from pathlib import Path

__all__ = ["VERSION", "commit", "full_version"]

VERSION = "0.5.0"

_PACKAGE = Path(__file__).resolve().parent
_DIGITS = 8


@cache
def full_version() -> str:
    """Return a version such as `0.3.0+1a2b3c4d`, or only the release number if the commit is unknown."""
    found = commit()
    return f"{VERSION}+{found}" if found else VERSION


def commit(package: Path = _PACKAGE) -> str:
    """Return the abbreviated commit, followed by `.dirty` if tracked files were modified, or "" if it is unknown."""
    stamp = package / "_commit.txt"  # filled in by the build and by `git archive`; a placeholder in a checkout
    recorded = stamp.read_text(encoding="ascii").strip() if stamp.exists() else "$"
    if recorded.startswith("$"):
        recorded = _checked_out(package.parent)
    digits, dot, state = recorded.partition(".")
    return digits[:_DIGITS] + dot + state


def _checked_out(root: Path) -> str:
    if not (root / ".git").exists():  # git would describe a repository further up
        return ""
    command = ["git", "--no-optional-locks", "status", "--porcelain=v2", "--branch", "--untracked-files=no"]
    try:
        output = subprocess.run(command, cwd=root, capture_output=True, check=True).stdout  # noqa: S603
    except (OSError, subprocess.CalledProcessError):
        return ""
    lines = output.decode(errors="replace").splitlines()
    head = next((line.split()[-1] for line in lines if line.startswith("# branch.oid")), "")
    if not head.isalnum():  # "(initial)"
        return ""
    return head if all(line.startswith("#") for line in lines) else f"{head}.dirty"

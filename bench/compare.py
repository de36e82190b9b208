"""A/B comparison of two trimq versions or settings: `bench/run.sh --compare main .`, `--compare key=1 key=2`.

Both clusters run at the same time and receive each load in turn. The harness, client and interpreter are the same for
both, and only the servers' code or configuration differs.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

import click

from bench.loads import ROOT, SideBySide
from bench.peers.base import Open
from bench.peers.trimq import opener

__all__ = ["broker", "table"]


def broker(text: str) -> Open:
    """Return an opener for `.` (the working tree), `key=value,...` (the same with these settings), or a commit."""
    if text == ".":
        return opener("the working tree")
    if "=" in text:
        return opener(f"the working tree, {text}", extra=dict(part.split("=", 1) for part in text.split(",")))
    return opener(text, source=_installed(text))


def _installed(revision: str) -> Path:
    """Install and compile a commit, and return its directory. Raise click.UsageError for an unknown revision."""
    declared = subprocess.run(
        ["git", "rev-parse", "--verify", "--quiet", f"{revision}^{{commit}}"], cwd=ROOT, capture_output=True, text=True
    )
    if declared.returncode != 0:
        raise click.UsageError(f"{revision!r} is not a commit, `.` or a key=value setting")
    commit = declared.stdout.strip()
    directory = ROOT / ".bench" / "commits" / commit[:12]
    if not directory.exists():
        with tempfile.TemporaryDirectory() as folder:
            tree, made = Path(folder) / "tree", Path(folder) / "made"
            tree.mkdir()
            archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
            subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
            pip = [sys.executable, "-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-deps"]
            subprocess.run([*pip, "--target", made, tree], check=True)
            directory.parent.mkdir(parents=True, exist_ok=True)
            made.rename(directory)
    # An installed package keeps the servers inside `trimq`. Without these links, the working tree's servers would run.
    for server in (directory / "trimq" / "_servers").glob("*"):
        if not (directory / server.name).exists():
            (directory / server.name).symlink_to(server.relative_to(directory))
    return directory


def table(names: Sequence[str], found: SideBySide) -> str:
    """Format the median B ÷ A ratios of throughput and of server CPU time per message."""
    heads = [*names, "B ÷ A", "lowest", "highest", "CPU time"]
    lines = [["messages per second", *heads]]
    for load, rounds in found.rounds.items():
        rates = [median(figure.per_second for figure in figures) for figures in zip(*rounds, strict=True)]
        ratios = [b.per_second / a.per_second for a, b in rounds]
        spent = median(b.nodes_cpu_ms / a.nodes_cpu_ms for a, b in rounds)
        shares = (median(ratios), min(ratios), max(ratios), spent)
        lines.append([load, *(f"{rate:,.0f}" for rate in rates), *(f"{share:.2f}" for share in shares)])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    text = ["  ".join(word.rjust(width) for word, width in zip(line, widths, strict=True)) for line in lines]
    return "\n".join([*text, *(f"{load}: {why}" for load, why in found.failed.items())])

"""One cached virtual environment for each third-party Python client.

Eleven distributions on PyPI install a top-level `rocketmq` package, so they cannot share an environment with each
other, and none is installed into trimq's.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from deploy.wheels import pythons

HOME = Path(__file__).resolve().parents[2] / ".interop"
"""Ignored by git; safe to delete."""


def _newer_python(at_least: tuple[int, int]) -> str | Path:
    for version, python in pythons().items():
        if tuple(map(int, version.split("."))) >= at_least:
            return python
    pytest.skip("needs Python {}.{}".format(*at_least))


def python_with(requirement: str, *others: str, at_least: tuple[int, int] = (3, 11)) -> Path:
    """Return the interpreter of an environment with exactly these packages. Raises CalledProcessError on failure."""
    home = HOME / requirement.replace("==", "-").removesuffix(".*")
    python = home / "bin" / "python"
    stamp = home / "installed"
    if not stamp.exists():
        base = sys.executable if sys.version_info >= at_least else _newer_python(at_least)
        subprocess.run([base, "-m", "venv", "--clear", home], check=True)
        subprocess.run(
            [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", requirement, *others],
            env={**os.environ, "TRIMQ_PURE": "1"},  # an editable trimq uses the modules that are already compiled
            check=True,
            stdout=sys.stderr,
        )
        stamp.touch()
    return python

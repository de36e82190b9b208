"""Tests `deploy/setup-venv.sh` with an existing `.venv`."""

from __future__ import annotations

import shutil
import subprocess
import venv
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "deploy" / "setup-venv.sh"


def take(home: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-c", '. "$1"; take_venv "$2"', "-", SCRIPT, home], capture_output=True, text=True, check=False
    )


@pytest.mark.long
def test_an_environment_without_pip_is_given_one_and_keeps_what_it_has(tmp_path: Path) -> None:
    home = tmp_path / "with space" / ".venv"
    venv.create(home, with_pip=False)
    (home / "mine").touch()
    made = take(home)
    assert (made.returncode, made.stderr) == (0, "")
    assert subprocess.run([home / "bin" / "python", "-m", "pip", "--version"], check=True, capture_output=True)
    assert (home / "mine").exists()


def test_an_environment_whose_python_is_gone_is_left_to_the_user(tmp_path: Path) -> None:
    home = tmp_path / ".venv"
    (home / "bin").mkdir(parents=True)
    (home / "bin" / "python").symlink_to(tmp_path / "gone")
    made = take(home)
    assert (made.returncode, "Remove that folder" in made.stderr) == (1, True)
    assert home.exists()


@pytest.mark.parametrize("arguments", [["--help"], ["-h"], ["drill", "--help"]])
def test_run3_prints_help_without_installing(tmp_path: Path, arguments: list[str]) -> None:
    (tmp_path / "deploy").mkdir()
    script = shutil.copy(SCRIPT.with_name("run3.sh"), tmp_path / "deploy")  # alone, it has no means to install
    shown = subprocess.run(["bash", script, *arguments], capture_output=True, text=True, check=False)
    assert (shown.returncode, shown.stderr) == (0, "")
    assert "deploy/run3.sh drill [--rounds" in shown.stdout

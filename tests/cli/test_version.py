"""Builds can be told apart by their commit."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from trimq.version import VERSION, commit, full_version

ROOT = Path(__file__).resolve().parents[2]


def git(root, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    return subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True, text=True).stdout


@pytest.fixture
def checkout(tmp_path):
    root = tmp_path / "checkout"
    (root / "trimq").mkdir(parents=True)
    (root / "trimq/_commit.txt").write_text("$Format:%H$\n")
    (root / ".gitattributes").write_text((ROOT / ".gitattributes").read_text())
    git(root, "init")
    assert commit(root / "trimq") == ""
    git(root, "add", ".")
    git(root, "commit", "-m", "First")
    return root


def test_a_checkout_has_its_commit_and_reports_modified_files(checkout):
    head = git(checkout, "rev-parse", "HEAD")[:8]
    (checkout / "untracked").touch()
    assert commit(checkout / "trimq") == head
    (checkout / ".gitattributes").write_text("")
    assert commit(checkout / "trimq") == f"{head}.dirty"


def test_an_archive_keeps_its_commit(checkout, tmp_path):
    git(checkout, "archive", "-o", tmp_path / "source.tar", "HEAD")
    with tarfile.open(tmp_path / "source.tar") as archive:
        (tmp_path / "_commit.txt").write_bytes(archive.extractfile("trimq/_commit.txt").read())
    assert commit(tmp_path) == git(checkout, "rev-parse", "HEAD")[:8]


def test_a_copy_inside_another_repository_does_not_take_its_commit(checkout):
    (checkout / "vendor/trimq").mkdir(parents=True)
    assert commit(checkout / "vendor/trimq") == ""


@pytest.mark.parametrize("module", ["trimq", "broker", "namesrv"])
def test_every_program_prints_its_version(module):
    done = subprocess.run([sys.executable, "-m", module, "--version"], capture_output=True, text=True, check=True)
    assert done.stdout == f"trimq {full_version()}\n"


def test_the_changelog_and_the_image_have_this_release():
    assert f"\n## {VERSION.removesuffix('.0')}\n" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert f"newTag: {VERSION}\n" in (ROOT / "deploy/kubernetes/kustomization.yaml").read_text()

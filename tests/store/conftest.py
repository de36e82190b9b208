"""The file systems that the store's tests run over."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.store.fs import FileSystem, RealFileSystem
from broker.store.fs_scratch import ScratchFiles
from tests.store.support import DISK_THREADS, memory, use_disk_thread


@pytest.fixture(params=[*DISK_THREADS, "memory", "scratch"])
def fs(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FileSystem:
    if request.param == "memory":
        return memory()
    if request.param == "scratch":
        return ScratchFiles(memory(), memory())
    use_disk_thread(request.param, monkeypatch)
    return RealFileSystem(tmp_path)

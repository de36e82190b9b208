"""Deletes a local cluster's files. The user may keep other files, and other clusters, in the same directory."""

from __future__ import annotations

import re
import shutil
from contextlib import suppress
from pathlib import Path

import trio

from broker.store.fs import open_file_system
from trimq.testing.local_cluster import STATE_FILE, ClusterError, LocalCluster

JOB_DRILL_MARKER = "job-drill"
"""An empty file in the directory of a cluster that the job drill has created."""

_JOB_DRILL_FILES = (("workers", r"w\d+"), (".", r"history\.json"))
_CLUSTER_FILES = (  # the state file comes last, so that the cluster is still recognised after an interruption
    ("store", r"namesrv|n\d"),
    ("logs", r"(namesrv|n\d)\.log"),
    ("trouble", r"n\d\.json"),
    ("conf", r"(namesrv|n\d-broker-.)\.conf"),
    (".", rf"{re.escape(STATE_FILE)}(\.tmp)?"),
)


def holds_cluster(directory: Path) -> bool:
    """Return whether a directory has a local cluster, even one whose state file is damaged."""
    try:
        LocalCluster.load(directory)
    except ClusterError:
        return (directory / STATE_FILE).exists() and (directory / "conf" / "namesrv.conf").exists()
    return True


def holds_drill(directory: Path) -> bool:
    """Return whether a directory has a cluster that a drill has created for itself."""
    if (directory / JOB_DRILL_MARKER).is_file():
        return holds_cluster(directory)
    try:
        cluster = LocalCluster.load(directory)
    except ClusterError:
        return False
    return cluster.faulty or bool(cluster.hosts)


def delete_files(directory: Path) -> None:
    """Delete a stopped cluster's files, and the folders that this empties. Raise ClusterError if a broker runs."""
    trio.run(_require_unused, sorted(lock.parent for lock in directory.glob("store/n[0-9]/*/lock")))
    patterns: tuple[tuple[str, str], ...] = _CLUSTER_FILES
    if (directory / JOB_DRILL_MARKER).is_file():
        patterns = (*_JOB_DRILL_FILES, *patterns, (".", JOB_DRILL_MARKER))
    for folder, pattern in patterns:
        for path in [path for path in (directory / folder).glob("*") if re.fullmatch(pattern, path.name)]:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        with suppress(OSError):
            (directory / folder).rmdir()


async def _require_unused(stores: list[Path]) -> None:
    for store in stores:
        try:
            async with open_file_system(store):
                pass
        except BlockingIOError as error:
            raise ClusterError(
                f"{error.strerror}: first stop the processes whose command lines name {store.parents[2].resolve()}/conf"
            ) from None

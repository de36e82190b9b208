"""Builds the optional compiled modules, and relocates the server packages.

Without a compiler, the compiled modules are skipped with a warning. `TRIMQ_PURE=1` skips them deliberately, for a wheel
that works on every platform.

A wheel has `broker`, `namesrv` and `raft` in `trimq/_servers`, so that they cannot overwrite another distribution's
packages (`trimq/servers.py` finds them). Its `.pth` file installs the import hook in `trimq/server_finder.py`, for
`python -m broker`.
"""

import os
import runpy
import shutil
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.sdist import sdist

SERVERS = ("broker", "namesrv", "raft")


def record_commit(root: Path) -> None:
    """Write the commit hash into a copy of the package. Outside a repository, set `TRIMQ_COMMIT`."""
    commit = os.environ.get("TRIMQ_COMMIT") or runpy.run_path("trimq/version.py")["commit"]()
    stamp = root / "trimq" / "_commit.txt"
    stamp.unlink(missing_ok=True)  # in an sdist's tree it is a hard link to the checkout's file
    stamp.write_text(f"{commit}\n", encoding="ascii")


class Sdist(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(Path(base_dir))


class Build(build):
    """A `build` that also moves the servers into `trimq/_servers`. Editable installs do not run it."""

    def run(self) -> None:
        root = Path(self.build_lib)
        shutil.rmtree(root, ignore_errors=True)
        super().run()
        record_commit(root)
        directory = root / "trimq" / "_servers"
        directory.mkdir()
        for name in SERVERS:
            (root / name).rename(directory / name)
        shutil.copy(root / "trimq" / "server_finder.py", root / "_trimq_server_finder.py")
        hook = "import _trimq_server_finder; _trimq_server_finder.install()\n"
        (root / "trimq-servers.pth").write_text(hook, encoding="ascii")


setup(
    cmdclass={"build": Build, "sdist": Sdist},
    options={"build_ext": {"parallel": os.cpu_count()}},
    ext_modules=[]
    if os.environ.get("TRIMQ_PURE")
    else [
        Extension("trimq.message._fast", ["trimq/message/_fast.pyx"], optional=True),
        Extension("broker.auth.fast_login", ["broker/auth/fast_login.pyx"], optional=True),
        Extension("broker.log.fast_path", ["broker/log/fast_path.pyx"], optional=True),
        Extension("broker.store.disk_thread", ["broker/store/disk_thread.pyx"], optional=True),
    ],
)

"""Build trimq's source distribution into `dist/`, build the wheels from it, and smoke-test each one.

    python deploy/wheels.py                       # for every installed Python from 3.11 on
    python deploy/wheels.py python3.12            # for this Python only
    python deploy/wheels.py --git                 # also test `pip install git+URL`, with and without a compiler
    python deploy/wheels.py --arm64               # on Debian for x86-64: also cross-compile for its Python on arm64

This builds the last commit: one manylinux wheel with the compiled modules per Python version, for this CPU, and one
pure Python wheel. Each is installed into a fresh virtual environment. `trimq standalone` and the README's example then
run in a directory with conflicting `broker.py`, `raft.py` and `namesrv.py` files. Exits with status 1 on any failure.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DIST = ROOT / "dist"
VERSIONS = [f"3.{minor}" for minor in range(11, 20)]
COMPILED = ("trimq.message._fast", "broker.auth.fast_login", "broker.log.fast_path", "broker.store.disk_thread")
README_OUTPUT = "order 42: 9.90 billed\n"
NO_COMPILER = "/no/compiler"
ARM_COMPILER = "aarch64-linux-gnu-gcc"
ARM_EMULATOR = "qemu-aarch64-static"


def run(*command: object, cwd: Path | None = None, **environment: str) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(words)}\n{done.stdout}{done.stderr}")
    return done.stdout


def pythons() -> dict[str, str]:
    """Return the working interpreters by version. Each is tried, because `pyenv` has shims for inactive versions."""
    places = sorted(Path.home().glob(".pyenv/versions/*/bin/python"))
    found: dict[str, str] = {}
    for each in [*map(str, places), *(f"python{version}" for version in VERSIONS), sys.executable]:
        if path := shutil.which(each):
            command = [path, "-c", "import sys, ensurepip; print('%d.%d' % sys.version_info[:2])"]
            found.setdefault(subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip(), path)
    return {version: found[version] for version in VERSIONS if version in found}


class Builder:
    """A temporary directory with a fresh clone of the repository, its source distribution, and the packaging tools."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        source = folder / "trimq"
        run("git", "clone", "-q", ROOT, source)
        self.url = f"git+file://{source}"
        self._tools = self._environment(sys.executable)
        run(self._tools / "pip", "install", "auditwheel>=6.4", "patchelf", "build", "twine")
        run(self._tools / "python", "-m", "build", "--sdist", "--outdir", DIST, source)
        run("git", "clean", "-qfdx", cwd=source)
        (self.sdist,) = DIST.glob("trimq-*.tar.gz")

    def check_metadata(self) -> None:
        """Check everything in `dist/` as PyPI will."""
        run(self._tools / "twine", "check", "--strict", *DIST.glob("trimq-*"))

    def _fresh(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._folder))

    def _environment(self, python: str) -> Path:
        directory = self._fresh()
        run(python, "-m", "venv", directory)
        return directory / "bin"

    def build(self, python: str, **environment: str) -> Path:
        """Build one wheel into `dist/`. auditwheel gives a compiled wheel its platform tag."""
        built = self._fresh()
        run(python, "-m", "pip", "wheel", "--no-deps", "--no-cache-dir", "-w", built, self.sdist, **environment)
        (wheel,) = built.glob("*.whl")
        if "-linux_" in wheel.name:
            path = f"{self._tools}:{os.environ['PATH']}"
            run(self._tools / "auditwheel", "repair", "-w", built / "named", wheel, PATH=path)
            (wheel,) = built.glob("named/*.whl")
        return Path(shutil.move(wheel, DIST / wheel.name))

    def check(self, python: str, source: Path | str, *, compiled: bool, **environment: str) -> str:
        """Install `source` into a fresh environment and test it. Return a summary of times and sizes."""
        there = self._environment(python)
        started, before = time.monotonic(), processor_s()
        run(there / "pip", "install", "--no-cache-dir", source, **environment)
        took = f"{time.monotonic() - started:.0f} s ({processor_s() - before:.0f} s of CPU)"
        packages = next(there.parent.glob("lib/python*/site-packages"))
        size = megabytes(packages) - megabytes(packages, "pip", "setuptools", "pkg_resources")
        installed = f"installed in {took}, {size:.0f} MB of which trimq {megabytes(packages, 'trimq'):.0f}"
        used = self._use([there / "python"], there / "trimq", compiled=compiled)
        shutil.rmtree(there.parent)
        return f"{installed}; {used}"

    def _use(self, python: Sequence[Path | str], trimq: Path, *, compiled: bool) -> str:
        directory = self._fresh()
        run(*python, "-m", "broker", "--help", cwd=directory)  # before the conflicting files exist
        if compiled:
            run(*python, "-c", f"import {', '.join(COMPILED)}", cwd=directory)
        for name in ("broker.py", "raft.py", "namesrv.py"):
            (directory / name).write_text("raise ImportError('not for trimq')\n")
        run(*python, "-c", "import trimq.sim", cwd=directory)
        command = [*python, trimq, "standalone", "--port", "0", "--dir", "data", "--print-address"]
        started = time.monotonic()
        with (
            (directory / "log").open("w") as log,
            subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=log, text=True) as server,
        ):
            try:
                assert server.stdout is not None
                address = server.stdout.readline().strip()
                ready = time.monotonic()
                printed = run(*python, "-c", readme_example(address), cwd=directory) if address else ""
                ended = time.monotonic()
            finally:
                server.terminate()
        logged = (directory / "log").read_text()
        if printed != README_OUTPUT or ("modules are missing" in logged) == compiled:
            sys.exit(f"README's example printed {printed!r}, and trimq standalone {logged!r}")
        return f"standalone ready in {ready - started:.1f} s, README's example {ended - ready:.1f} s"

    def arm64(self) -> tuple[Path, str]:
        """Cross-compile against Debian's Python for arm64, and test the wheel with that Python in an emulator."""
        system = self._debian_for_arm64()
        version = (system / "usr/bin/python3").resolve().name.removeprefix("python")
        python = pythons().get(version) or sys.exit(f"--arm64 needs Python {version} on this machine too")
        wheel = self.build(
            python,
            CC=ARM_COMPILER,
            LDSHARED=f"{ARM_COMPILER} -shared -s",
            CFLAGS=f"-O3 -fwrapv -DNDEBUG -I{system}/usr/include/python{version} -idirafter {system}/usr/include",
            SETUPTOOLS_EXT_SUFFIX=f".cpython-{version.replace('.', '')}-aarch64-linux-gnu.so",
            _PYTHON_HOST_PLATFORM="linux-aarch64",
        )
        packages = system / "usr/lib/python3/dist-packages"
        platforms = [f"--platform=manylinux_2_{glibc}_aarch64" for glibc in range(17, 37)]
        run(python, "-m", "pip", "install", "--only-binary=:all:", *platforms, "--target", packages, wheel)
        run(python, "-m", "compileall", "-q", system / f"usr/lib/python{version}")  # much faster than in the emulator
        emulated = [ARM_EMULATOR, "-L", system, system / "usr/bin/python3"]
        return wheel, "emulated: " + self._use(emulated, packages / "bin/trimq", compiled=True)

    def _debian_for_arm64(self) -> Path:
        """Unpack Python and its headers for arm64 into a directory, without changing the system's packages."""
        state, system = self._fresh(), self._fresh()
        for folder in ("lists", "archives"):
            (state / folder / "partial").mkdir(parents=True)
        (state / "status").touch()
        apt = ["apt-get", "-y", "-oAPT::Architecture=arm64", "-oAPT::Architectures=arm64"]
        apt += [f"-oDir::State={state}", f"-oDir::State::status={state}/status", f"-oDir::Cache={state}"]
        run(*apt, "update")
        run(*apt, "install", "--download-only", "--no-install-recommends", "python3", "libpython3-dev", "libstdc++6")
        for package in state.glob("archives/*.deb"):
            run("dpkg-deb", "--extract", package, system)
        return system


def readme_example(address: str) -> str:
    found = re.search(r"^```python\n(.*?)^```$", (ROOT / "README.md").read_text("utf-8"), re.DOTALL | re.MULTILINE)
    assert found is not None
    return found[1].replace("127.0.0.1:9876", address)


def processor_s() -> float:
    """Return the CPU time of finished child processes, which does not depend on the machine's load."""
    spent = os.times()
    return spent.children_user + spent.children_system


def megabytes(packages: Path, *names: str) -> float:
    """Return the size of the packages whose names start with one of `names` (default: all)."""
    files = (each for name in names or ("",) for each in packages.glob(f"{name}*/**/*"))
    return sum(each.stat().st_size for each in files if each.is_file()) / 1e6


def report(source: Path | str, outcome: str) -> None:
    name = f"{source.name} ({source.stat().st_size / 1e6:.1f} MB)" if isinstance(source, Path) else source
    print(f"  {name}\n    {outcome}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", nargs="*")
    parser.add_argument("--git", action="store_true")
    parser.add_argument("--arm64", action="store_true")
    args = parser.parse_args()
    if args.arm64 and not (shutil.which(ARM_COMPILER) and shutil.which(ARM_EMULATOR)):
        sys.exit("--arm64 needs: apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static")
    if args.git and run("git", "rev-parse", "--is-shallow-repository", cwd=ROOT).strip() == "true":
        # pip requests a partial clone, which makes git 2.39 fetch forever from a shallow repository.
        sys.exit("--git needs the whole history: git fetch --unshallow")
    chosen = args.python or list(pythons().values())
    DIST.mkdir(exist_ok=True)
    for old in DIST.glob("trimq-*"):
        old.unlink()
    with tempfile.TemporaryDirectory() as folder:
        builder = Builder(Path(folder))
        pure = builder.build(chosen[0], TRIMQ_PURE="1")
        if args.arm64:
            print("arm64")
            report(*builder.arm64())
        for python in chosen:
            print(run(python, "-V").strip())
            for wheel in (pure, builder.build(python, LDFLAGS="-s")):
                report(wheel, builder.check(python, wheel, compiled=wheel != pure, CC=NO_COMPILER))
            if args.git:
                report("git, without a compiler", builder.check(python, builder.url, compiled=False, CC=NO_COMPILER))
                report("git, with a compiler", builder.check(python, builder.url, compiled=True))
        builder.check_metadata()
        report(builder.sdist, "it and the wheels have valid metadata")


if __name__ == "__main__":
    main()

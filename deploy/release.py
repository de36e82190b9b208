"""Build the files of a release from the last commit into `dist/`, and test them. Nothing is published.

    python -m deploy.release [--tag v0.5.0] [ARGUMENTS OF deploy/wheels.py]

They are the source distribution, the wheels, and the container image, for which this needs Docker or Podman.
"""

from __future__ import annotations

import argparse
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from deploy.wheels import COMPILED, DIST, README_OUTPUT, ROOT, readme_example, report, run

START_S = 60


def check_sources(version: str, tag: str | None) -> None:
    if run("git", "status", "--porcelain", "--untracked-files=no", cwd=ROOT):
        sys.exit("the checkout has uncommitted changes, which a release would lack")
    if tag not in (None, f"v{version}"):
        sys.exit(f"the tag is {tag}, but trimq/version.py has {version}")
    heading = f"## {version.removesuffix('.0')}"
    if heading not in (ROOT / "CHANGELOG.md").read_text("utf-8").splitlines():
        sys.exit(f"CHANGELOG.md lacks the heading {heading}")
    if re.findall(r"newTag: (\S+)", (ROOT / "deploy/kubernetes/kustomization.yaml").read_text("utf-8")) != [version]:
        sys.exit(f"deploy/kubernetes/kustomization.yaml does not name the image's tag {version}")


def build_image(engine: str, image: str, commit: str) -> None:
    with tempfile.TemporaryDirectory() as source:
        run("git", "clone", "-q", ROOT, source)
        # Podman's cache ignores changes in a mounted stage, and would keep an earlier build's wheel.
        options = ["--no-cache", "--build-arg", f"TRIMQ_COMMIT={commit}", "-f", "deploy/Dockerfile", "-t", image]
        run(engine, "build", *options, ".", cwd=Path(source))


def check_image(engine: str, image: str, full_version: str) -> None:
    """Run README's example against a server in the container, which must then stop cleanly."""
    server = ["trimq", "standalone", "--dir", "/var/lib/trimq", "--print-address"]
    container = run(engine, "run", "--detach", "--network", "none", image, *server).strip()
    try:
        deadline = time.monotonic() + START_S
        while not (address := run(engine, "logs", container).strip()):
            if time.monotonic() > deadline:
                subprocess.run([engine, "logs", container], check=False)
                sys.exit(f"the server in {image} did not start within {START_S} s")
            time.sleep(0.5)
        inside = [engine, "exec", container]
        run(*inside, "python", "-c", f"import minio, {', '.join(COMPILED)}")
        found = run(*inside, "trimq", "--version"), run(*inside, "python", "-c", readme_example(address))
        run(engine, "stop", container)
        status = run(engine, "wait", container)
    finally:
        run(engine, "rm", "--force", "--volumes", container)
    if (*found, status) != (f"trimq {full_version}\n", README_OUTPUT, "0\n"):
        sys.exit(f"in {image}, the version, README's output and the server's exit status are {(*found, status)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tag", help="fail unless this tag names the version")
    parser.add_argument("--engine", default="docker" if shutil.which("docker") else "podman")
    args, for_wheels = parser.parse_known_args()
    source = runpy.run_path(str(ROOT / "trimq/version.py"))
    check_sources(source["VERSION"], args.tag)
    if not shutil.which(args.engine):
        sys.exit(f"{args.engine} is not installed: the image needs Docker or Podman")
    run(args.engine, "info")
    image, archive = f"trimq:{source['VERSION']}", DIST / "image.tar"
    archive.unlink(missing_ok=True)
    if subprocess.run([sys.executable, ROOT / "deploy/wheels.py", *for_wheels], check=False).returncode:
        sys.exit(1)
    build_image(args.engine, image, source["commit"]())
    check_image(args.engine, image, source["full_version"]())
    run(args.engine, "save", "--output", archive, image)
    report(archive, f"{image} runs README's example, and stops cleanly")


if __name__ == "__main__":
    main()

"""Run apache/rocketmq-e2e against `trimq standalone`, and print the figures of the compatibility page.

    git clone https://github.com/apache/rocketmq-e2e && git -C rocketmq-e2e checkout 7811611
    python -m tests.interop.e2e rocketmq-e2e [--suite grpc] [--logs DIRECTORY]

The Java suites need a JDK and Maven, and the third needs Go. They are built in a copy of the checkout, in which the
cases that name another host are disabled. The exit status is 1 if a suite could not run, and 0 even if cases fail.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

LIMIT_S = 3600
LOMBOK = "org.projectlombok:lombok:1.18.34"
"""The suites' own version does not work with Java 17."""
LAUNCHER = "org.junit.platform:junit-platform-console-standalone:1.7.2"
THREADS = 6
"""The cases mostly wait."""
CLUSTER = "standalone"

Results = dict[str, str]
"""Each case's error, or "" if it passed."""


class Suite:
    """A copy of the checkout, and the log of one suite's commands."""

    def __init__(self, source: Path, log: Path) -> None:
        self.source, self.log = source, log
        log.write_text("")

    def run(self, *command: object, cwd: Path, check: bool = True, env: Mapping[str, str] = {}) -> None:
        with self.log.open("a") as log:
            words = list(map(str, command))
            done = subprocess.run(words, cwd=cwd, env={**os.environ, **env}, stdout=log, stderr=log, timeout=LIMIT_S)
        if check and done.returncode:
            sys.exit(f"{words[0]} failed: see {self.log}")

    @contextmanager
    def server(self, *, creates_topics: bool) -> Iterator[str]:
        """Run a server, and yield its address."""
        with tempfile.TemporaryDirectory() as folder, self.log.with_suffix(".server.log").open("w") as log:
            (conf := Path(folder, "broker.conf")).write_text(f"autoCreateTopicEnable={str(creates_topics).lower()}\n")
            options = ["--port", "0", "--dir", f"{folder}/data", "-c", conf, "--print-address"]
            command = [sys.executable, "-m", "trimq", "standalone", *options]
            with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as server:
                try:
                    assert server.stdout is not None
                    yield server.stdout.readline().strip() or sys.exit(f"the server did not start: see {log.name}")
                finally:
                    server.terminate()


def disable_other_hosts(path: Path) -> None:
    head, *cases = re.split(r"(?=@Test\b)", path.read_text("utf-8"))
    disabled = "@org.junit.jupiter.api.Disabled "
    parts = [head]
    for case in cases:
        needs_it = '"https://' in case and "@Disabled" not in parts[-1].rpartition("}")[2] + case.partition("{")[0]
        parts.append(disabled + case if needs_it else case)
    path.write_text("".join(parts), "utf-8")


def java(module: str, suite: Suite, *, creates_topics: bool) -> Results:
    home = suite.source / "java" / module
    run = partial(suite.run, cwd=home)
    for path in home.glob("src/test/**/*Test.java"):
        disable_other_hosts(path)
    run("mvn", "-B", "-q", "dependency:build-classpath", "-Dmdep.outputFile=classpath")
    jars = f"jars/*:{(home / 'classpath').read_text().strip()}"  # in Maven's order, since two have the same classes
    for artifact in LOMBOK, LAUNCHER:
        run("mvn", "-B", "-q", "dependency:copy", f"-Dartifact={artifact}", "-DoutputDirectory=jars")
    run("javac", "-encoding", "UTF-8", "-cp", jars, "-d", "classes", *home.glob("src/**/*.java"))
    parallel = "junit.jupiter.execution.parallel.config"
    with suite.server(creates_topics=creates_topics) as address:
        run(
            *("java", "-Xmx1g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Duser.home={home}"),
            *(f"-DnamesrvAddr={address}", f"-DendPoint={address}", "-cp", f"classes:src/test/resources:{jars}"),
            *("org.junit.platform.console.ConsoleLauncher", "--scan-classpath=classes", "--reports-dir=reports"),
            *(f"--config={parallel}.strategy=fixed", f"--config={parallel}.fixed.parallelism={THREADS}"),
            check=False,
            env={"cluster": CLUSTER},
        )
    results: Results = {}
    for report in home.glob("reports/*.xml"):
        for case in ElementTree.parse(report).iter("testcase"):
            if case.find("skipped") is None:
                errors = [each.get("message") or each.tag for each in case if each.tag in ("failure", "error")]
                results[f"{case.attrib['classname'].rpartition('.')[2]}.{case.attrib['name']}"] = "; ".join(errors)
    return results


def go(suite: Suite) -> Results:
    home = suite.source / "golang"
    (tools := suite.source / "rocketmq-admintools" / "bin").mkdir(parents=True, exist_ok=True)
    (tools / "mqadmin").write_text(f'exec {shlex.quote(sys.executable)} -m trimq admin "$@"\n')
    suite.run("go", "mod", "download", cwd=home)
    with suite.server(creates_topics=True) as address:
        environment = {"NAMESERVER": address, "GRPC_ENDPOINT": address, "CLUSTER_NAME": CLUSTER}
        suite.run("go", "test", "-json", "-count=1", "./mqgotest/...", cwd=home, check=False, env=environment)
    lines = suite.log.read_text(errors="replace").splitlines()
    events = [json.loads(line) for line in lines if line.startswith('{"Time"')]
    # A case that ends its program has no event after "run".
    last = {each["Test"]: each["Action"] for each in events if "Test" in each and each["Action"] != "output"}
    results = {name: "" if action == "pass" else "failed" for name, action in last.items() if action != "skip"}
    failed = {each["Package"] for each in events if each["Action"] == "fail"}
    without_cases = failed - {each["Package"] for each in events if "Test" in each}
    return results | dict.fromkeys(sorted(without_cases), "the package failed before any case")


SUITES: dict[str, tuple[Callable[[Suite], Results], tuple[str, ...]]] = {
    "grpc": (partial(java, "e2e", creates_topics=False), ("java", "javac", "mvn")),
    "remoting": (partial(java, "e2e-v4", creates_topics=True), ("java", "javac", "mvn")),
    "go": (go, ("go",)),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--suite", action="append", choices=SUITES, help="repeatable; the default is all")
    parser.add_argument("--logs", type=Path, default=Path(__file__).resolve().parents[2] / ".interop" / "e2e")
    args = parser.parse_args()
    chosen = args.suite or list(SUITES)
    if not (args.checkout / "java" / "e2e" / "pom.xml").is_file():
        parser.error(f"{args.checkout} is not a checkout of apache/rocketmq-e2e")
    if missing := sorted({program for name in chosen for program in SUITES[name][1] if not shutil.which(program)}):
        parser.error(f"not installed: {', '.join(missing)}")
    args.logs.mkdir(parents=True, exist_ok=True)
    for name in chosen:
        with tempfile.TemporaryDirectory() as folder:
            source = shutil.copytree(args.checkout, Path(folder, "e2e"), ignore=shutil.ignore_patterns(".git"))
            suite = Suite(source, args.logs.resolve() / f"{name}.log")
            results = SUITES[name][0](suite) or sys.exit(f"{name}: no case ran: see {suite.log}")
        failed = {case: error for case, error in results.items() if error}
        print(f"{name}: {len(results) - len(failed)} of {len(results)} pass", flush=True)
        for case, error in sorted(failed.items()):
            print(f"  {case}: {' '.join(error.split())[:160]}", flush=True)


if __name__ == "__main__":
    main()

"""Test programs for third-party clients: how to install and start each one, and the interface that they share.

A program signs its requests if TRIMQ_USER and TRIMQ_SECRET are set, and uses TLS if TRIMQ_CA is set and the client
supports it. CLIENT_NAMESPACE is the namespace of a gRPC client.

Its arguments are `send NAMESRV TOPIC COUNT` or `push NAMESRV TOPIC GROUP COUNT SECONDS`. It sends `body-0`, `body-1`,
... with one API call each and never retries, so any retries are the client's own and each error counts once. gRPC
programs also accept `simple`, which is `push` with a simple consumer, and `send NAMESRV TOPIC COUNT KIND`:

- `fifo`: 16 message groups, each in order.
- `delay`: a delay of 5 s.
- `transaction`: of every four, two are committed, one is rolled back and one is left to the check.

The Python, Node and Go programs accept `lite-push-named ENDPOINT TOPIC GROUP NAME...`, a lite push consumer of these
lite topics. Python's also accepts `lite-simple-named`.

Programs print JSON lines. A producer prints `{"event": "sent", "count": n}` periodically, `{"event": "error", ...}`,
and finally `{"event": "done", "failed": [body, ...]}`. A consumer prints `started`, `{"event": "got", "body": ...}` for
each delivery, and finally `{"event": "done", "deliveries": n, "bodies": [...]}`. gRPC programs run until they are
killed, and their producers pause before message n while the file `hold-n` exists.
"""

from __future__ import annotations

import json
import os
import queue
import shutil
import subprocess
import threading
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tests.interop.chromium import Unavailable
from tests.interop.environments import HOME, python_with

__all__ = ["CLIENTS", "GRPC", "Program", "ThirdPartyClient", "java_program"]

HERE = Path(__file__).parent
PASSED_ON = ("TRIMQ_USER", "TRIMQ_SECRET", "TRIMQ_CA", "CLIENT_NAMESPACE")
SENDERS = 8
"""Concurrent senders in one program."""
NODE_VERSION = "3.12.0"
NODE_GRPC_VERSION = "1.0.8"
JAVA_GRPC_VERSION = "5.2.2"


@dataclass(frozen=True, slots=True)
class ThirdPartyClient:
    """One third-party client."""

    name: str
    version: str
    command: Callable[[], list[str]]
    """Installs the client if needed, and returns the command that precedes `send` or `push`. Raises `Unavailable`."""
    note: str = ""
    """Known quirks of how it sends."""
    tls: bool = False
    """Whether it supports TLS."""
    push: bool = True
    """Whether it has a push consumer."""
    one_stream: bool = False
    """Whether it keeps a stream only to the address that it was given."""
    deaf: str = ""
    """The reason, if any, why its producer receives no transaction checks after a failover."""


class Program:
    """A running program and its output lines."""

    def __init__(self, command: list[str], directory: Path, *arguments: object) -> None:
        environment = {
            "HOME": str(directory),  # the native clients log below it
            "PATH": os.environ["PATH"],
            "CLIENT_LOG": str(directory / "client.log"),
            **{name: os.environ[name] for name in PASSED_ON if name in os.environ},
        }
        self._directory = directory
        self._complaints = directory / f"{arguments[0]}.err"
        with self._complaints.open("w") as complaints:
            self._process = subprocess.Popen(
                [*command, *map(str, arguments)],
                stdout=subprocess.PIPE,
                stderr=complaints,
                text=True,
                env=environment,
                cwd=directory,
            )
        self._lines: queue.Queue[dict[str, Any] | None] = queue.Queue()
        self.errors: list[str] = []
        """The errors that reached the application."""
        self.got: list[str] = []
        self.sent = 0
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for text in self._process.stdout:
            if not (text.startswith("{") and text.endswith("}\n")):
                continue
            line = json.loads(text)
            if line["event"] == "got":
                self.got.append(line["body"])
                continue
            if line["event"] == "error":
                self.errors.append(line["error"])
            elif line["event"] == "sent":
                self.sent = line["count"]
            self._lines.put(line)
        self._lines.put(None)

    def allow(self, count: int) -> None:
        """Pause a gRPC producer after `count` messages, so that it has some left for the next kill."""
        before = list(self._directory.glob("hold-*"))
        for number in range(count, count + SENDERS):
            (self._directory / f"hold-{number}").touch()
        for each in before:
            each.unlink()

    def deliveries(self, wanted: set[str], silent_s: float) -> list[str]:
        """Return a consumer's deliveries once it has all of `wanted`, or has received nothing for `silent_s`."""
        count, since = 0, time.monotonic()
        while not wanted.issubset(self.got) and time.monotonic() < since + silent_s:
            time.sleep(0.5)
            if len(self.got) > count:
                count, since = len(self.got), time.monotonic()
        return list(self.got)

    def until(self, event: str, seconds: float, *, count: int = 0) -> dict[str, Any]:
        """Return the next line of this event, with a count of at least `count`."""
        while True:
            line = self._lines.get(timeout=seconds)
            assert line is not None, (
                f"the program ended before {event!r}, status {self._process.wait()}:"
                f" {self._complaints.read_text()[-1000:]}"
            )
            if line["event"] == event and line.get("count", 0) >= count:
                return line

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def signal(self, number: int) -> None:
        """Send a signal to the program."""
        self._process.send_signal(number)

    def close(self) -> None:
        """End the program, whatever its state."""
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait()
        self._thread.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


def _go(module: str) -> list[str]:
    driver = HOME / module / "driver"
    if not shutil.which("go"):
        raise Unavailable("there is no Go on this machine")
    done = subprocess.run(
        ["go", "build", "-mod=readonly", "-o", str(driver), "."], cwd=HERE / module, capture_output=True, text=True
    )
    if done.returncode:
        raise Unavailable(f"go build: {done.stderr.strip()[-300:]}")
    return [str(driver)]


def _rust() -> list[str]:
    if not shutil.which("cargo") or not shutil.which("protoc"):
        raise Unavailable("there is no Cargo with protoc on this machine")
    build = ["cargo", "build", "--quiet", "--target-dir", str(HOME / "rust")]
    done = subprocess.run(build, cwd=HERE / "rust", capture_output=True, text=True)
    if done.returncode:
        raise Unavailable(f"cargo build: {done.stderr.strip()[-300:]}")
    return [str(HOME / "rust" / "debug" / "driver")]


def _node(driver: str) -> list[str]:
    home = HOME / f"ali-ons-{NODE_VERSION}-rocketmq-client-nodejs-{NODE_GRPC_VERSION}"
    node = shutil.which("node")
    if not (home / "node_modules" / "ali-ons").exists():
        if not node or not shutil.which("npm"):
            raise Unavailable("there is no Node.js with npm on this machine")
        home.mkdir(parents=True, exist_ok=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(HERE / "node" / name, home)
        done = subprocess.run(["npm", "ci", "--no-audit", "--no-fund"], cwd=home, capture_output=True, text=True)
        if done.returncode:
            raise Unavailable(f"npm ci: {done.stderr.strip()[-300:]}")
    assert node is not None
    shutil.copy(HERE / "node" / driver, home)
    return [node, str(home / driver)]


def java_program(project: str, main: str) -> list[str]:
    """Return the command for the class `main` in a `tests/interop/java` project of one source file and a pom.xml."""
    home = HERE / "java" / project
    source = home / f"{main.rpartition('.')[2]}.java"
    jars = HOME / f"{project}-{zlib.crc32((home / 'pom.xml').read_bytes()):08x}"
    if not shutil.which("java") or not shutil.which("mvn"):
        raise Unavailable("there is no Java with Maven on this machine")
    if not jars.exists():
        done = subprocess.run(
            ["mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={jars}"],
            cwd=home,
            capture_output=True,
            text=True,
        )
        if done.returncode:
            raise Unavailable(f"mvn: {done.stdout.strip()[-300:]}")
    compiled = jars / f"{main.replace('.', '/')}.class"
    if not compiled.exists() or compiled.stat().st_mtime < source.stat().st_mtime:
        subprocess.run(["javac", "-proc:none", "-cp", f"{jars}/*", "-d", jars, source], check=True)
    frugal = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m"]  # eight of them run at once
    threads = (
        ["-XX:ActiveProcessorCount=8"] if project == "grpc" else []
    )  # see the known issues in docs/reference/grpc.md
    return ["java", *frugal, *threads, "-Duser.home=.", "-Djava.io.tmpdir=.", "-cp", f"{jars}:{jars}/*", main]


def _python(requirement: str, driver: str = "cpp_client.py") -> Callable[[], list[str]]:
    def command() -> list[str]:
        try:
            return [str(python_with(requirement)), str(HERE / driver)]
        except subprocess.CalledProcessError as error:
            raise Unavailable(f"pip install {requirement}: {error}") from error

    return command


GRPC = [
    ThirdPartyClient(
        "rocketmq-python-client (PyPI, gRPC)",
        "5.1.2",
        _python("rocketmq-python-client==5.1.2", "grpc_client.py"),
        deaf="it notices a lost stream after up to 5 minutes",
    ),
    ThirdPartyClient("rocketmq-client-java (Java, gRPC)", JAVA_GRPC_VERSION, partial(java_program, "grpc", "Grpc")),
    ThirdPartyClient("rocketmq-client-nodejs (npm, gRPC)", NODE_GRPC_VERSION, partial(_node, "grpc.js")),
    ThirdPartyClient(
        "rocketmq-clients/golang (Go, gRPC)",
        "5.1.4",
        partial(_go, "go/grpc"),
        deaf="it opens a lost stream again after up to 5 minutes",
    ),
    ThirdPartyClient("rocketmq (Rust, gRPC)", "5.0.0", _rust, push=False, one_stream=True),
]
CLIENTS = [
    ThirdPartyClient("rocketmq-client-go (Go)", "2.1.3-0.20251226070945", partial(_go, "go"), tls=True),
    ThirdPartyClient("ali-ons (npm)", NODE_VERSION, partial(_node, "driver.js"), "sends no unique id"),
    ThirdPartyClient("rocketmq (PyPI, C++)", "0.4.4", _python("rocketmq==0.4.4")),
    ThirdPartyClient("rocketmq-python-cvs (PyPI, C++)", "2.1.0.3", _python("rocketmq-python-cvs==2.1.0.3")),
    *(each for each in GRPC if each.push),
]

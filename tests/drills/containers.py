"""`python -m tests.drills.containers`: the configuration of `deploy/kubernetes` on hosts whose addresses change.

Each broker has a network namespace, like a pod, and finds the others by their StatefulSet names. The brokers start
before any name server. Then one restarts at another address with its own disk and is needed for a quorum at once.
Another is given the wrong disk and is refused. Probes come from outside, like the kubelet's. Prints the messages stored
at the end. Exits with status 2 if namespaces are unavailable.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import TextIO

from trimq import blocking
from trimq.testing.namespaces import OUTER_HOST, NamespaceError, Namespaces, enter, open_namespaces

CONFIGURATION = Path(__file__).resolve().parents[2] / "deploy" / "kubernetes"
PODS = ("trimq-0", "trimq-1", "trimq-2")
ELSEWHERE = "elsewhere"
"""The spare host that a pod can be moved to."""


class Pods:
    """Processes that have their own names in /etc/hosts."""

    def __init__(self, namespaces: Namespaces, directory: Path, stack: ExitStack) -> None:
        self._namespaces, self._directory, self._stack = namespaces, directory, stack
        self._hosts = directory / "hosts"
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.places = {pod: pod for pod in PODS}
        self._publish()

    def _publish(self) -> None:
        names = [f"{self._namespaces.hosts[place]} {pod}.trimq" for pod, place in self.places.items()]
        names += [f"{OUTER_HOST} trimq-namesrv-{number}.trimq-namesrv" for number in range(2)]
        self._hosts.write_text("\n".join(["127.0.0.1 localhost", *names, ""]))

    def start(self, pod: str, place: str = "", *, disk: str = "", log: TextIO | None = None) -> None:
        self.places[pod] = place or self.places[pod]
        self._publish()
        store = self._directory / (disk or pod)
        settings = (CONFIGURATION / f"{pod}.conf").read_text().replace("/var/lib/trimq", str(store))
        path = self._directory / f"{pod}.conf"
        path.write_text(settings)
        own_hosts = ["unshare", "--mount", "--", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', self._hosts]
        server = [sys.executable, "-m", "trimq.servers", "broker", "-c", path]
        command = [*self._namespaces.prefix(self.places[pod]), *own_hosts, *server]
        process = self._stack.enter_context(subprocess.Popen(command, stdout=sys.stderr, stderr=log))
        self._stack.callback(process.kill)
        self._running[pod] = process

    def passes(self, pod: str, probe: str) -> bool:
        with closing(HTTPConnection(self._namespaces.hosts[self.places[pod]], 10919, timeout=60)) as connection:
            try:
                connection.request("GET", probe)
                return connection.getresponse().status == 200
            except OSError:
                return False

    def kill(self, pod: str) -> None:
        self._running[pod].kill()
        self._running[pod].wait()


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120  # noqa: TID251
    while not holds():
        assert time.monotonic() < deadline, holds  # noqa: TID251
        time.sleep(0.1)  # noqa: TID251


def listens(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def run(namespaces: Namespaces, directory: Path) -> list[str]:
    with ExitStack() as stack:
        pods = Pods(namespaces, directory, stack)
        pods.start("trimq-2")
        until(partial(pods.passes, "trimq-2", "/livez"))
        assert not pods.passes("trimq-2", "/readyz"), "alone, it is not ready"
        pods.start("trimq-1")
        pods.start("trimq-0")
        command = [sys.executable, "-m", "trimq.servers", "namesrv", "-p", "9876"]
        namesrv = stack.enter_context(subprocess.Popen(command, stdout=sys.stderr))
        stack.callback(namesrv.kill)
        until(partial(listens, OUTER_HOST, 9876))
        with blocking.connect(f"{OUTER_HOST}:9876", default_timeout=120) as mq:
            mq.send("orders", "before")
            for pod in PODS:
                until(partial(pods.passes, pod, "/readyz"))
            pods.kill("trimq-2")
            mq.send("orders", "while it was away")
            pods.start("trimq-2", ELSEWHERE)
            pods.kill("trimq-0")
            mq.send("orders", "with its vote")
            with mq.pull() as reader:
                found = sorted(message.body.decode() for message in reader.iterate("orders"))
        pods.kill("trimq-1")
        with (directory / "log").open("w") as log:
            pods.start("trimq-0", disk="trimq-1", log=log)
        until(lambda: "store uuid differs" in (directory / "log").read_text())
        assert not pods.passes("trimq-0", "/readyz")
        return found


def main() -> None:
    try:
        enter()
        with open_namespaces((*PODS, ELSEWHERE)) as namespaces, tempfile.TemporaryDirectory() as directory:
            print(json.dumps(run(namespaces, Path(directory))))
    except NamespaceError as error:
        print(error, file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()

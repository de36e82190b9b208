"""`python -m tests.interop.three_machines BIN HOME`: the guide's cluster, with Prometheus, on three network namespaces.

Runs its commands with the trimq in BIN, from the directory HOME. Each machine gets only its own directory.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

from tests.docs.blocks import Block
from trimq.testing.namespaces import enter, open_namespaces

INIT = "trimq init 10.0.0.1 10.0.0.2 10.0.0.3"
STARTS = [f"trimq node trimq-cluster/10.0.0.{number}" for number in (1, 2, 3)]
MONITOR = Block("guide/cluster", "prometheus")
LOG_IN = ". trimq-cluster/admin.env"
RENEW = Block("reference/deployment", "trimq certs")

NODES = ["n0", "n1", "n2"]
TIMEOUT_S = 120


def until(check, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := check()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.5)
    return found


def prometheus(path):
    """Empty until Prometheus responds."""
    connection = HTTPConnection("127.0.0.1", 9090)
    try:
        connection.request("GET", f"/api/v1/{path}")
        return json.load(connection.getresponse())["data"]
    except (OSError, ValueError):
        return {}
    finally:
        connection.close()


def series(query):
    return prometheus(f"query?query={quote(query)}").get("result", [])


def main(programs: Path, home: Path) -> None:
    enter()
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(home)}

    def shell(*lines):
        script = "\n".join(lines)
        return subprocess.run(["sh", "-ec", script], cwd=home, env=environment, capture_output=True, text=True)

    def succeed(*lines):
        done = shell(*lines)
        print(*(f"$ {line}" for line in lines), done.stdout, sep="\n", flush=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with open_namespaces(NODES) as namespaces, ExitStack() as stack:

        def start(command, cwd, name):
            log = stack.enter_context((home / f"{name}.log").open("a"))
            process = stack.enter_context(subprocess.Popen(command, cwd=cwd, env=environment, stdout=log, stderr=log))
            stack.callback(process.kill)
            return process

        def start_node(number):
            name = NODES[number]
            return start([*namespaces.prefix(name), *shlex.split(STARTS[number])], home / name, name)

        def ready_lines():
            return sum((home / f"{name}.log").read_text().count("The broker is ready") for name in NODES)

        begin = time.monotonic()
        succeed(INIT)
        for name, line in zip(NODES, STARTS, strict=True):
            own = line.split()[-1]
            shutil.copytree(home / own, home / name / own)
        nodes = [start_node(number) for number in range(3)]
        private = ["--web.listen-address=127.0.0.1:9090", f"--storage.tsdb.path={home}/tsdb"]
        start([*shlex.split(MONITOR.text), *private], home, "prometheus")
        until(lambda: ready_lines() == 3, "three ready brokers")
        print(f"three brokers ready {time.monotonic() - begin:.1f} s after `trimq init` began")
        until(lambda: shell(LOG_IN, "trimq doctor").returncode == 0, "a cluster without findings")
        succeed(LOG_IN, "trimq send orders hello")

        for spoil, error in {"unset TRIMQ_CA": "TLS", "unset TRIMQ_USER TRIMQ_SECRET": "signed"}.items():
            refused = shell(LOG_IN, spoil, "trimq send orders refused")
            print(f"$ {spoil}; trimq send orders refused", refused.stderr, sep="\n")
            assert (refused.returncode, error in refused.stderr) == (1, True)

        until(lambda: len(series("up == 1")) == 3, "three scraped brokers")
        version = succeed("trimq --version").split()[-1]
        assert [each["metric"]["version"] for each in series("trimq_build_info")] == [version] * 3
        assert prometheus("rules")["groups"][0]["rules"]
        until(lambda: series('sum(rocketmq_messages_in_total{topic="orders"}) == 1'), "the message in Prometheus")

        # After the transfer to the preferred leader, the first one's sample lasts until its next scrape.
        only_leader = "trimq_leader == 1 and on() sum(trimq_leader) == 1"
        (leader,) = until(lambda: series(only_leader), "one leader in Prometheus")
        number = NODES.index(leader["metric"]["replica"])
        nodes[number].kill()
        nodes[number].wait()
        succeed(LOG_IN, "trimq send orders after-failover")
        succeed(RENEW.text.replace("10.0.0.1", namespaces.hosts[NODES[number]]))
        for renewed in (home / "trimq-cluster/ca").glob("10.*"):
            shutil.copy(renewed, home / NODES[number] / STARTS[number].split()[-1])
        nodes[number] = start_node(number)
        until(lambda: ready_lines() == 4, "the restarted broker")
        read = succeed(LOG_IN, "trimq consume orders --no-follow")
        assert ("hello" in read, "after-failover" in read, "refused" in read) == (True, True, False)

        for node in nodes:
            node.terminate()
            assert node.wait(TIMEOUT_S) == 0
    assert not [name for name in NODES if "Traceback" in (home / f"{name}.log").read_text()]


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

"""Runs the manual's code blocks in a network namespace that has only loopback."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.blocks import ROOT, Block, lines_of
from tests.interop import java_home

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]

INSTALL = Block("guide/getting-started", "python3 -m venv")
SERVERS = Block("reference/deployment", "trimq-namesrv")
NEW_VERSION = Block("reference/upgrade", "python3 -m venv")
NEXT_NODE = Block("reference/upgrade", "trimq broker show")
TRUST = Block("reference/recovery", "trimq broker trust-log")
RETENTION = Block("reference/retention", "trimq topic retention")
SPREAD = Block("reference/logical-queues", "trimq topic spread")
DRAIN = Block("reference/logical-queues", "trimq broker drain")
CONSOLE = Block("reference/console", "trimq console")
ACCOUNTS = Block("reference/security", "trimq account create root")
ROTATE = Block("reference/security", "trimq account rotate")
CERTIFICATES = Block("reference/security", "trimq certs")
TLS_KEYS = Block("reference/security", "tls.server")
AUTHORITY = Block("reference/security", "export TRIMQ_CA")
FOR_TESTS = Block("reference/testing", "trimq standalone")
JAVA = Block("reference/testing", "Process mq")
BROWSER = Block("reference/client", "import { connect }")
PROTOC = Block("internals/contributing", "python -m pip")
SEEDS = Block("internals/contributing", "python -m tests.raft")
CAMPAIGNS = Block("internals/simulation", "python -m tests.sim")
DAMAGE = Block("internals/contributing", "python -m tests.fuzz")

WITHIN_S = 300


def local(text: str) -> str:
    return text.replace("10.0.0.", "127.0.0.")


class Machine:
    """A home folder and a network namespace, so that commands can use the ports that the manual names."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home = home
        self._stack = stack
        self._path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
        self._exports = [f"export PATH='{self._path}' HOME={home}", "unset NAMESRV_ADDR"]
        hold = ["unshare", "-Urn", "sh", "-c", "PATH=$PATH:/usr/sbin ip link set lo up && echo && cat"]
        holder = stack.enter_context(subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        if not holder.stdout.readline():
            pytest.skip("needs network namespaces, and iproute2")
        self._inside = ["nsenter", "--user", "--net", "--preserve-credentials", "-t", str(holder.pid)]

    def start(self, line: str) -> subprocess.Popen[str]:
        """Run a command in the background until the test ends."""
        command = [*self._inside, "bash", "-ec", "\n".join([*self._exports, f"exec {local(line)}"])]
        process = self._stack.enter_context(subprocess.Popen(command, cwd=self.home, stdout=subprocess.PIPE, text=True))
        self._stack.callback(process.kill)
        return process

    def run(self, *lines: str) -> str:
        """Run commands that must succeed, and return their output."""
        printed = ""
        for line in lines:
            if line.startswith("export "):
                self._exports.append(line)
                continue
            process = self.start(line)
            printed += process.communicate()[0]
            assert process.returncode == 0, f"{line}\n{printed}"
        return printed

    def until(self, line: str, pattern: str) -> None:
        """Repeat a command until its output matches `pattern`."""
        deadline = time.monotonic() + WITHIN_S
        while not re.search(pattern, printed := self.start(line).communicate()[0], re.DOTALL):
            assert time.monotonic() < deadline, printed
            time.sleep(0.5)

    def clone(self) -> Path:
        subprocess.run(["git", "clone", "-q", ROOT, self.home / "trimq"], check=True)
        return self.home / "trimq"

    def online(self, script: str, folder: Path) -> None:
        """Run a script outside the namespace, to reach the package registry. `deploy/wheels.py` tests compilation."""
        environment = {**os.environ, "PATH": self._path, "TRIMQ_PURE": "1"}
        subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, check=True)

    def standalone(self) -> None:
        assert self.start("trimq standalone").stdout.readline().startswith("ready")


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(tmp_path, stack)


def test_a_checkout_is_installed_and_its_grpc_code_made_again(machine: Machine) -> None:
    checkout = machine.clone()
    machine.online("\n".join([*INSTALL.lines, *PROTOC.lines, "git diff --exit-code"]), checkout)
    assert "127.0.0.1:9876" in machine.start(f"{checkout}/.venv/bin/trimq standalone").stdout.readline()


def test_three_nodes_are_started_watched_upgraded_and_restored(machine: Machine) -> None:
    home = machine.home
    machine.clone()
    machine.online(NEW_VERSION.text.replace("/opt", str(home)), home)
    for each in (ROOT / "deploy/conf/raft-3n").glob("*.conf"):
        (home / each.name).write_text(each.read_text().replace("/var/lib/trimq", str(home)))
    namesrv, broker = SERVERS.lines
    machine.start(namesrv)
    nodes = [machine.start(broker.replace("n0", node)) for node in ("n0", "n1", "n2")]
    before, stop, start, after = NEXT_NODE.lines
    all_well = r"(n\d +[^\n]*(leader|follower).*){3}"
    machine.until(before, all_well)
    machine.run("trimq send orders lamp")

    console = machine.start(*CONSOLE.lines)
    machine.until("curl -s --noproxy '*' http://127.0.0.1:9881/", "<title>")
    console.kill()

    machine.run(stop.replace("PID", str(nodes[0].pid)))
    assert nodes[0].wait() == 0
    nodes[0] = machine.start(start.replace("/opt", str(home)))
    machine.until(after, all_well)

    nodes[1].terminate()
    nodes[1].wait()
    machine.run("cp -a broker-a-n1 backup")
    nodes[1] = machine.start(broker.replace("n0", "n1"))
    machine.until(after, all_well)
    machine.run("trimq send orders table")

    for node in nodes:  # n0 is gone for good, and n1 comes from a backup
        node.terminate()
        node.wait()
    machine.run("rm -r broker-a-n1", "cp -a backup broker-a-n1")
    for node in ("n1", "n2"):
        machine.start(broker.replace("n0", node))
    machine.until(before, "suspect")
    invoke, accept = TRUST.lines
    assert machine.start(invoke).wait() == 1
    machine.run(accept)
    machine.until("trimq send orders chair", "stored")
    read = machine.run("trimq consume orders --no-follow")
    assert all(word in read for word in ("lamp", "table", "chair"))


def test_a_cluster_gets_tls_and_accounts(machine: Machine) -> None:
    machine.run(*CERTIFICATES.lines, *AUTHORITY.lines)
    keys = local(TLS_KEYS.text)
    (machine.home / "namesrv.conf").write_text(keys.partition("# brokers only")[0])
    (machine.home / "broker.conf").write_text(f"{keys}brokerName=a\nbrokerIP1=127.0.0.1\nnamesrvAddr=127.0.0.1:9876\n")
    machine.start("trimq-namesrv -c namesrv.conf")
    machine.start("trimq-broker -c broker.conf")
    machine.until("trimq send orders lamp", "stored")
    assert machine.start("env -u TRIMQ_CA trimq send orders plain").wait() != 0

    first, login, *others = ACCOUNTS.lines
    (secret, *_) = re.findall(r"[\w-]{20,}", machine.run(first))
    assert machine.start("trimq send orders unsigned").wait() != 0
    assert "grafana" in machine.run(login.replace("...", secret), *others, *ROTATE.lines)


def test_a_topic_is_limited_and_purged(machine: Machine) -> None:
    machine.standalone()
    limit, purge = RETENTION.lines
    machine.run("trimq send clicks lamp", f"{limit} --yes", f"{purge} --yes")  # there is no terminal to confirm on
    assert "lamp" not in machine.run("trimq consume clicks --no-follow")


def test_queues_are_spread_and_a_group_is_drained(machine: Machine) -> None:
    for name, port in {"broker-a": 10911, "broker-b": 11911}.items():
        keys = [f"brokerName={name}", f"listenPort={port}", f"storePathRootDir={machine.home / name}"]
        keys += ["enableDLegerCommitLog=true", f"dLegerPeers=n0-127.0.0.1:{port + 100}", "dLegerSelfId=n0"]
        (machine.home / f"{name}.conf").write_text("\n".join([*keys, "namesrvAddr=127.0.0.1:9876"]))
        machine.start(f"trimq-broker -c {name}.conf")
    machine.start("trimq-namesrv")
    machine.until("trimq admin group list", "broker-a.*leader.*broker-b.*leader")
    machine.run(*SPREAD.lines, *DRAIN.lines)
    assert "stored" in machine.run("trimq send orders lamp")


def test_a_broker_for_tests_leaves_nothing(machine: Machine) -> None:
    server = machine.start(*FOR_TESTS.lines)
    machine.run(f"trimq send orders lamp -n {server.stdout.readline()}")
    server.send_signal(signal.SIGTERM)
    assert (server.wait(), server.stdout.read(), list(machine.home.iterdir())) == (0, "", [])


AROUND_JAVA = """
class Test { public static void main(String[] arguments) throws Exception {
    var producer = new org.apache.rocketmq.client.producer.DefaultMQProducer("tests");
    %s
    try {
        producer.start();
        System.out.println(producer.send(new org.apache.rocketmq.common.message.Message("t", new byte[1]), 60000));
    } finally { producer.shutdown(); mq.destroy(); }
} }
"""


def test_java_starts_a_broker_for_its_test(machine: Machine) -> None:
    try:
        java_home.built()
    except java_home.Unavailable as why:
        pytest.skip(str(why))
    (machine.home / "Test.java").write_text(AROUND_JAVA % JAVA.text)
    assert "SEND_OK" in machine.run(" ".join(java_home.command("client55", "Test.java", [], home=machine.home)))


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_the_script_for_browsers(machine: Machine) -> None:
    machine.standalone()
    shutil.copy(ROOT / "clients/js/trimq.js", machine.home)
    (machine.home / "package.json").write_text('{"type": "module"}')
    (machine.home / "page.js").write_text(BROWSER.text + "setTimeout(process.exit, 60000);")
    assert machine.start("node --experimental-websocket page.js").stdout.readline() == "hello\n"


def test_campaigns_at_small_scale() -> None:
    script = SEEDS.text + CAMPAIGNS.text + DAMAGE.text
    for large, small in {
        r"--seeds \d\d+( --hours \d+)?": "--seeds 1",
        "--planted": "--planted --only 'a sync does nothing'",
        r"--cases \d+": "--cases 200",
        r"fuzz (\d+) \d+": r"fuzz \1 2",
    }.items():
        script = re.sub(large, small, script)
    for line in dict.fromkeys(lines_of(script)):
        subprocess.run(line.replace("python", sys.executable, 1), shell=True, cwd=ROOT, check=True)

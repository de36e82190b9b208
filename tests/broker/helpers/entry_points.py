"""Every way to start a server, each as a process of its own."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.support.ports import free_port

ROOT = Path(__file__).parents[3]
LOOPBACK = "bindAddress=127.0.0.1\n"
WITH_BROKER = ("trimq-broker", "trimq node", "trimq standalone", "trimq standalone --port 0", "mq", "mq_cluster")
ENTRY_POINTS = ("trimq-namesrv", *WITH_BROKER)

_IN_THREAD = """\
import signal
from trimq.testing.cluster import ClusterThread
from trimq.standalone import BrokerThread
with {}():
    print("ready: fixture", flush=True)
    signal.pause()
"""


def broker_file(path, port, more=""):
    path.write_text(
        f"{LOOPBACK}brokerName={path.stem}\nlistenPort={port}\nstorePathRootDir={path.with_suffix('.store')}\n"
        f"mappedFileSizeCommitLog=8MiB\n{more}"
    )
    return str(path)


def arguments_of(entry_point, folder):
    """Write the files that an entry point needs, and return Python's arguments to run it."""
    namesrv_port, broker_port = free_port(), free_port()
    namesrv = folder / "namesrv.conf"
    namesrv.write_text(f"{LOOPBACK}listenPort={namesrv_port}\nkvConfigPath={folder / 'kv.json'}\n")
    broker = broker_file(folder / "broker.conf", broker_port)
    standalone = ["-m", "trimq", "standalone", "--memory", "--console-port=-1"]
    return {
        "trimq-namesrv": ["-m", "trimq.servers", "namesrv", "-c", str(namesrv)],
        "trimq-broker": ["-m", "trimq.servers", "broker", "-c", broker],
        "trimq node": ["-m", "trimq", "node", str(folder)],
        "trimq standalone": [*standalone, f"--port={namesrv_port}", f"--broker-port={broker_port}"],
        "trimq standalone --port 0": [*standalone, "--port=0"],
        "mq": ["-c", _IN_THREAD.format("BrokerThread")],
        "mq_cluster": ["-c", _IN_THREAD.format("ClusterThread")],
    }[entry_point]


def listening_ports(process):
    sockets = psutil.Process(process.pid).net_connections("tcp")
    return [each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN]


@contextmanager
def running(arguments, **options):
    """Start Python with these arguments, and yield the process once it is ready. Its `said` has the output so far."""
    ready = ("name server ready",) if "namesrv" in arguments else ("The broker is ready", "ready: ")
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "NAMESRV_ADDR": ""}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([sys.executable, *arguments], env=environment, **pipes, **options) as process:
        try:
            process.said = ""
            while not any(words in process.said for words in ready):
                line = process.stdout.readline()
                assert line, process.said
                process.said += line
            yield process
        finally:
            process.kill()

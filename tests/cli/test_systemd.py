"""The shipped units' commands report to systemd, here a socket that stands in for it."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import block_of_ports

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="systemd needs Linux")]

ROOT = Path(__file__).parents[2]
APP = "from trimq.app import App\napp = App()\n@app.task\nasync def ping() -> None: ...\n"


def test_every_unit_waits_for_readiness_and_has_a_watchdog():
    for unit in (*ROOT.glob("deploy/*/*.service"), *ROOT.glob("trimq/deploy/*.service")):
        assert re.search(r"(?m)^Type=notify\nWatchdogSec=\d+$", unit.read_text()), unit


@pytest.mark.parametrize("kind", ["worker", "namesrv", "broker", "two brokers"])
def test_a_service_reports_readiness_and_then_keeps_reporting(kind, mq, tmp_path):
    address = f"@trimq-test-{os.getpid()}"
    environment = {**os.environ, "NOTIFY_SOCKET": address, "WATCHDOG_USEC": "400000", "HOME": str(tmp_path)}
    with block_of_ports() as port, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        (tmp_path / "shop.py").write_text(APP)
        (tmp_path / "namesrv.conf").write_text(f"listenPort={port}\nbindAddress=127.0.0.1\n")
        for number in (1, 2):
            keys = f"brokerName=b{number}\nnodeProcess={number}\nlistenPort={port + 20 * number}\nbindAddress=127.0.0.1"
            (tmp_path / f"{number}.conf").write_text(f"{keys}\nstorePathRootDir={tmp_path / str(number)}\n")
        arguments = {
            "worker": ["trimq.cli", "run", "shop:app", "-n", mq.namesrv],
            "namesrv": ["trimq.servers", "namesrv", "-c", "namesrv.conf"],
            "broker": ["trimq.servers", "broker", "-c", "1.conf"],
            "two brokers": ["trimq.servers", "broker", "-c", "1.conf", "-c", "2.conf"],
        }[kind]
        systemd.bind(address.replace("@", "\0"))
        systemd.settimeout(60)
        with subprocess.Popen([sys.executable, "-m", *arguments], cwd=tmp_path, env=environment) as service:
            try:
                assert set(iter(lambda: systemd.recv(100), b"READY=1")) <= {b"WATCHDOG=1"}
                assert [systemd.recv(100) for _ in range(3)] == [b"WATCHDOG=1"] * 3
            finally:
                service.terminate()
        assert service.returncode == 0

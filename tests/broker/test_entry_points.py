"""Rules that hold however a server is started."""

import re
import resource
import socket
from contextlib import ExitStack, suppress
from functools import partial

import psutil
import pytest

from tests.broker.helpers.entry_points import ENTRY_POINTS, ROOT, arguments_of, listening_ports, running
from trimq.platform import raise_open_files_limit

OPEN_FILES = 400


def wait_until_accepted(port):
    """Connections are accepted in order. So when one more has been dismissed, none is left in the backlog."""
    with socket.create_connection(("127.0.0.1", port), timeout=20) as last, suppress(ConnectionError):
        last.sendall(b"\xff" * 64 + b"\r\n\r\n")
        last.shutdown(socket.SHUT_WR)
        last.recv(1)


@pytest.mark.slow
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_connections_to_all_ports_leave_a_server_files_to_open(entry_point, tmp_path):
    raise_open_files_limit()
    limit = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
    with running(arguments_of(entry_point, tmp_path), preexec_fn=limit) as server, ExitStack() as clients:
        for port in sorted(listening_ports(server), reverse=True):  # WebSocket first, which leaves the fewest
            for _ in range(OPEN_FILES):
                clients.enter_context(socket.create_connection(("127.0.0.1", port)))
            wait_until_accepted(port)
        assert psutil.Process(server.pid).num_fds() <= OPEN_FILES - 32


@pytest.mark.parametrize(
    ("use", "homes"),
    [
        (r"\bEnv\(", {"broker/env.py", "trimq/sim/cluster.py"}),
        (r"import .*\bserve_namesrv\b", {"namesrv/process.py", "trimq/sim/cluster.py"}),
    ],
)
def test_only_the_simulator_has_its_own_way_to_open_a_server(use, homes):
    sources = [path for package in ("broker", "namesrv", "trimq") for path in (ROOT / package).rglob("*.py")]
    assert {str(path.relative_to(ROOT)) for path in sources if re.search(use, path.read_text())} == homes

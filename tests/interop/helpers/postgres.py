"""Private PostgreSQL servers, standbys and poolers, and a TCP proxy that misbehaves in front of them."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.ports import free_port

USER = {"user": "nobody"} if os.geteuid() == 0 else {}
"""Neither PostgreSQL nor PgBouncer runs as root."""


def program(name: str, package: str) -> Path:
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if found is None:
        pytest.skip(f"needs {name}: apt install {package}")
    return Path(found)


def _folder() -> Path:
    """Create a folder for a server. Its user could not enter a `tmp_path`."""
    folder = Path(tempfile.mkdtemp(prefix="trimq-postgres-"))
    if USER:
        shutil.chown(folder, USER["user"])
    return folder


class Server:
    """A PostgreSQL server. Given a primary, it is a streaming standby."""

    def __init__(self, primary: Server | None = None) -> None:
        self._programs = program("initdb", "postgresql").resolve().parent
        self.data, self.port = _folder(), free_port()
        self.url = f"postgresql://shop@127.0.0.1:{self.port}/postgres"
        if primary is None:
            self._run("initdb", "-U", "shop", "-A", "trust", "--no-sync")
        else:
            self._run("pg_basebackup", "-d", primary.url, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
        self.control("start", "-l", "log", "-o", f"-p {self.port} -h 127.0.0.1 -k '' -F")

    def _run(self, name: str, *words: str) -> None:
        command = [self._programs / name, "-D", self.data, *words]
        subprocess.run(command, cwd=self.data, check=True, stdout=subprocess.DEVNULL, **USER)

    def control(self, *words: str) -> None:
        self._run("pg_ctl", "--wait", *words)

    def close(self) -> None:
        if (self.data / "postmaster.pid").exists():
            self.control("stop", "-m", "immediate")
        shutil.rmtree(self.data, ignore_errors=True)


class Pooler:
    """PgBouncer in transaction mode, with fewer server connections than a test has relays."""

    def __init__(self, server_port: int) -> None:
        self._program = program("pgbouncer", "pgbouncer")
        self.port = free_port()
        self._file = _folder() / "pgbouncer.ini"
        self._file.write_text(f"""
[databases]
postgres = host=127.0.0.1 port={server_port} user=shop
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {self.port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 2
server_round_robin = 1
server_login_retry = 1
""")
        self._file.chmod(0o644)
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen([self._program, "--quiet", self._file], **USER)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self._file.parent)


class Proxy:
    """Forwards each new connection to the port `target`, as a DNS name or a load balancer would."""

    def __init__(self, target: int, host: str = "127.0.0.1", port: int = 0) -> None:
        self.target = target
        self.commits_to_cut = 0
        """The number of coming commits of which every second one is executed, but never answered."""
        self._listener = socket.create_server((host, port))
        self.port = self._listener.getsockname()[1]
        self._sockets: list[socket.socket] = []
        self._silent: set[socket.socket] = set()
        self.swallowed = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    def silence(self) -> None:
        """Let the present connections carry nothing more, and stay open."""
        self._silent.update(self._sockets)

    def cut(self) -> None:
        for each in list(self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self.cut()
        for each in (self._listener, *self._sockets):
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                try:
                    server = socket.create_connection(("127.0.0.1", self.target))
                except OSError:
                    client.close()
                    continue
                self._sockets += [client, server]
                for pair in ((client, server), (server, client)):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                if source in self._silent:
                    self.swallowed.set()
                    return
                if self.commits_to_cut and data.startswith(b"C\0\0\0\x0bCOMMIT"):
                    self.commits_to_cut -= 1
                    if self.commits_to_cut % 2:
                        break
                sink.sendall(data)
        if source not in self._silent:
            with suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)

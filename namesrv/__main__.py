"""The name server process: `python -m namesrv [-p PORT] [-c namesrv.conf]`.

The exit status is 0 after SIGTERM or SIGINT, 1 if it cannot start (with a one-line reason), and 2 for a usage error.
"""

from __future__ import annotations

import argparse
import errno
import logging
import os
import signal
import ssl
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import trio

from namesrv.config import ConfigError, NamesrvConfig, read
from namesrv.kv_config import KVFile
from namesrv.process import open_name_server
from trimq.errors import first_cause
from trimq.logs import setup
from trimq.remoting.tls import CertificateError
from trimq.systemd import Systemd
from trimq.version import full_version

log = logging.getLogger("namesrv")


def _port(text: str) -> int:
    if not text.isascii() or not text.isdigit() or int(text) > 65535:
        raise argparse.ArgumentTypeError(f"{text!r} is not a port (0 to 65535)")
    return int(text)


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="trimq-namesrv", description="trimq's name server.")
    parser.add_argument(
        "-p", "--port", type=_port, help="listen port (default: listenPort in the configuration file, or 9876)"
    )
    parser.add_argument("-c", "--config", type=Path, metavar="FILE", help="namesrv.conf with RocketMQ's keys")
    parser.add_argument("--log-level", default="INFO", choices=["DEBUG", "INFO", "WARNING", "ERROR"])
    parser.add_argument("--version", action="version", version=f"trimq {full_version()}")
    return parser.parse_args(argv)


async def _run(config: NamesrvConfig, kv: KVFile) -> None:
    """Serve until a signal arrives. The handlers are installed first, so an early signal is not lost."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with open_name_server(config, kv, sharing=None), trio.open_nursery() as nursery:
            nursery.start_soon(Systemd().keep_alive)
            number = await anext(signals)
            log.info("name server is stopping", extra={"signal": signal.Signals(number).name})
            nursery.cancel_scope.cancel()


def explain(error: BaseException, config: NamesrvConfig) -> str:
    """Return a one-line description of a startup error and its remedy."""
    tls_files = config.tls_server_cert_path, config.tls_server_key_path, config.tls_server_trust_cert_path
    if isinstance(error, OSError) and error.filename in tls_files:
        return f"TLS: cannot read {error.filename}: {error.strerror}"
    if isinstance(error, ssl.SSLError | CertificateError):
        return f"TLS: {error}"
    if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        return (
            f"cannot listen on {config.bind_address}:{config.listen_port}: this machine does not have that address."
            " Behind NAT, set bindAddress=0.0.0.0"
        )
    if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        return (
            f"port {config.listen_port} is in use: stop the process that listens on it, or choose another with -p or "
            "listenPort"
        )
    if isinstance(error, OSError) and error.errno == errno.EACCES and error.filename is None:
        return f"cannot listen on {config.bind_address}:{config.listen_port}: {error.strerror}"
    return f"cannot use {config.kv_config_path}: {error}. Correct or remove it, or set kvConfigPath"


def main(argv: Sequence[str] | None = None) -> None:
    """Entry point of `trimq-namesrv`."""
    arguments = _arguments(argv)
    setup(arguments.log_level)
    try:
        config, notices = read(arguments.config, environment=os.environ) if arguments.config else (NamesrvConfig(), [])
    except ConfigError as error:
        sys.exit(f"namesrv: {error}")
    for notice in notices:
        log.warning("configuration: %s", notice, extra={"file": str(arguments.config)})
    if arguments.port is not None:
        config = replace(config, listen_port=arguments.port)
    why = ""
    try:
        trio.run(_run, config, KVFile(Path(config.kv_config_path).expanduser()))
    except* (OSError, ValueError) as group:
        why = explain(first_cause(group), config)
    if why:  # not inside `except*`, where early releases of Python 3.11 would wrap SystemExit in a group
        sys.exit(f"namesrv: {why}")


if __name__ == "__main__":
    main()

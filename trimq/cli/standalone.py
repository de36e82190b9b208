"""`trimq standalone`: a name server and one unreplicated broker in one process, for development.

Both servers run as they would separately, on real ports, so any client can connect. Messages are flushed to disk before
they are acknowledged, and survive a restart.
"""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from trimq.cli.output import fail
from trimq.errors import TrimqError, first_cause
from trimq.servers import BUILTINS

if TYPE_CHECKING:
    import trio

    from broker.config import BrokerConfig

__all__ = ["command"]

__builtins__ = BUILTINS  # type: ignore[assignment]  # the functions below import servers

DEFAULT_DIR = "~/.trimq/standalone"
LOOPBACK = "127.0.0.1"


@click.command("standalone")
@click.option(
    "-c",
    "--config",
    "path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Broker configuration file. Keys that have no effect are rejected.",
)
@click.option("--dir", "directory", default=DEFAULT_DIR, show_default=True, help="Data directory.")
@click.option("--port", type=click.IntRange(0, 65535), default=9876, show_default=True, help="Name server port.")
@click.option(
    "--broker-port",
    type=click.IntRange(0, 65535),
    help="Broker port. Metrics are served on this port + 8.  [default: --port + 1035 = 10911]",
)
@click.option(
    "--console-port",
    type=click.IntRange(-1, 65535),
    help="Web console port; -1 disables the console.  [default: --port + 5 = 9881, or a free port]",
)
@click.option("--bind", metavar="ADDRESS", help=f"Address to listen on and advertise.  [default: {LOOPBACK}]")
@click.option("--memory", is_flag=True, help="Keep all data in memory. It is lost on exit.")
@click.option("--print-address", is_flag=True, help="When ready, print only the name server's address.")
@click.option("--log-level", default="WARNING", type=click.Choice(["DEBUG", "INFO", "WARNING", "ERROR"]))
def command(
    path: Path | None,
    directory: str,
    port: int,
    broker_port: int | None,
    console_port: int | None,
    bind: str | None,
    memory: bool,
    print_address: bool,
    log_level: str,
) -> None:
    """Run a name server, a broker and the web console in this process until Ctrl-C.

    For tests in any language, use --port 0 --memory --print-address, which starts no console.
    """
    import trio

    from trimq.logs import setup
    from trimq.typed_text import real_path
    from trimq.typed_values import ConfigError

    setup(log_level)
    try:
        directory = real_path("--dir", directory, os.environ)
        config = _configure(path, port, broker_port, bind, quiet=print_address)
    except ConfigError as error:
        fail(str(error), 2)
    if print_address and console_port not in (None, -1):
        click.echo("warning: --console-port has no effect, because --print-address starts no console", err=True)
    try:
        trio.run(
            _run,
            None if memory else Path(directory),
            port,
            config,
            -1 if print_address else console_port,
            print_address,
        )
    except KeyboardInterrupt:
        sys.exit(0)
    except BaseExceptionGroup as group:
        reason = _explain(group, port, config.listen_port, directory)
        if reason is None:
            raise
        fail(reason)


def _configure(path: Path | None, port: int, broker_port: int | None, bind: str | None, *, quiet: bool) -> BrokerConfig:
    """Combine the options with the configuration file. Raises `ConfigError` if they conflict."""
    from trimq.standalone import standalone_config
    from trimq.typed_values import ConfigError

    usual_port = port + 1035 if 0 < port < 64500 else 0
    defaults = {
        "listenPort": str(usual_port if broker_port is None else broker_port),
        "bindAddress": bind or LOOPBACK,
        "metricsPort": "-1" if quiet else "0",  # the port would not be printed
    }
    config = standalone_config(path, defaults)
    for option, given, key, value in (
        ("--broker-port", broker_port, "listenPort", config.listen_port),
        ("--bind", bind, "bindAddress", config.bind_address),
    ):
        if given not in (None, value):
            raise ConfigError(f"{option} {given} conflicts with {key}={value} in {path}")
    return replace(config, broker_ip=config.broker_ip or config.bind_address)


async def _run(
    directory: Path | None, port: int, config: BrokerConfig, console_port: int | None, print_address: bool
) -> None:
    """Serve until a signal arrives."""
    import trio

    from broker.__main__ import keep_serving, warn_if_not_compiled
    from broker.collector import quiet_collector
    from trimq.standalone import open_servers

    if console_port != -1 and config.tls is not None and config.tls.required:
        if config.tls.authority:
            click.echo("console disabled: it has no client certificate for tls.server.trustCertPath", err=True)
            console_port = -1
        os.environ["TRIMQ_CA"] = config.tls_trusted  # the console reads the CA like the other commands
    if console_port != -1:
        import trimq.console.server  # noqa: F401  (import now, since it would block the running servers)

    warn_if_not_compiled()
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals, trio.CancelScope() as serving:
        async with trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                async for _ in signals:
                    serving.cancel()

            nursery.start_soon(stop_on_signal)
            async with open_servers(directory, port, config) as (namesrv, replica):
                quiet_collector()
                click.echo(
                    namesrv
                    if print_address
                    else f"ready: name server {namesrv}, broker {replica.address}, data in {directory or 'memory'}"
                )
                if console_port != -1:
                    await _open_console(nursery, namesrv, port, console_port)
                if replica.metrics_port and not print_address:
                    scheme = "http" if config.tls is None else "https"
                    click.echo(f"metrics: {scheme}://{namesrv.rpartition(':')[0]}:{replica.metrics_port}/metrics")
                await keep_serving([replica])


async def _open_console(nursery: trio.Nursery, namesrv: str, port: int, console_port: int | None) -> None:
    """Start the console on loopback, whatever the broker's address. Without accounts it serves only local users."""
    from functools import partial

    from trimq.console.server import serve_console

    wanted = console_port if console_port is not None else port + 5 if 0 < port < 65_530 else 0
    try:
        bound = await nursery.start(partial(serve_console, namesrv, port=wanted))
    except OSError as error:
        if console_port is not None:
            click.echo(f"console disabled: cannot listen on port {wanted} ({error.strerror or error})", err=True)
            return
        bound = await nursery.start(partial(serve_console, namesrv, port=0))
    click.echo(f"console: http://127.0.0.1:{bound}/")


def _explain(group: BaseExceptionGroup[BaseException], port: int, broker_port: int, directory: str) -> str | None:
    """Return a one-line message for an error that the user can fix, or None for a bug."""
    import errno

    from broker.process import StartError

    error = first_cause(group)
    if isinstance(error, StartError):
        return str(error)
    if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        return (
            f"port {port} or {broker_port} is in use: stop the process that uses it, or choose other ports with --port"
        )
    if isinstance(error, TrimqError):
        return f"the broker cannot reach its name server: {error}"
    if isinstance(error, OSError | ValueError):
        return f"cannot start in {directory}: {error}"
    return None

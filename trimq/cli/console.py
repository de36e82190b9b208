"""`trimq console`: the web console of a cluster."""

from __future__ import annotations

import signal
from functools import partial

import click

from trimq.cli.output import fail, namesrv_option, run_async

__all__ = ["command"]

PORT = 9881


@click.command("console")
@namesrv_option
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=PORT,
    show_default=True,
    help="Port to listen on; 0 picks a free one.",
)
@click.option("--bind", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--origin",
    "origins",
    multiple=True,
    metavar="URL",
    help="Additional URL at which the console is served, such as https://mq.example. Repeatable.",
)
def command(namesrv: str, port: int, bind: str, origins: tuple[str, ...]) -> None:
    """Run the web console for inspecting and managing a cluster.

    If the cluster has no accounts, only browsers on this machine may connect. Otherwise, every user must log in.
    """
    run_async(partial(_run, namesrv, port, bind, origins))


async def _run(namesrv: str, port: int, bind: str, origins: tuple[str, ...]) -> None:
    import trio

    from trimq.console.server import serve_console

    async with trio.open_nursery() as nursery:
        try:
            bound = await nursery.start(partial(serve_console, namesrv, port=port, bind=bind, origins=origins))
        except OSError as error:
            fail(f"cannot listen on {bind}:{port}: {error.strerror or error}; choose another port with --port")
        host = f"[{bind}]" if ":" in bind else bind
        click.echo(f"console: http://{host}:{bound}/ (press Ctrl-C to stop)")
        # shut down cleanly, so that a drill stops its brokers
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
        nursery.cancel_scope.cancel()

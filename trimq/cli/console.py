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
@click.option("--port", type=click.IntRange(0, 65535), default=PORT, show_default=True, help="0: any free one.")
@click.option("--bind", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--origin", "origins", multiple=True, metavar="URL", help="Another address of this page, as https://mq.example."
)
def command(namesrv: str, port: int, bind: str, origins: tuple[str, ...]) -> None:
    """Look at a cluster in a browser, and change it there.

    A cluster without accounts is shown to browsers of this machine only; with accounts everybody logs in.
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
        click.echo(f"console: http://{host}:{bound}/ (Ctrl-C ends it)")
        with trio.open_signal_receiver(signal.SIGTERM) as signals:  # in good order: a drill has brokers to end
            await anext(signals)
        nursery.cancel_scope.cancel()

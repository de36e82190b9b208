"""`trimq relay`: send the rows of an application's outbox."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from typing import Any

import click

from trimq.cli.output import fail
from trimq.cli.run import configure, failing_plainly, http_option, load_app

__all__ = ["command"]


@click.command("relay")
@click.argument("target", metavar="MODULE:APP")
@click.option(
    "--database",
    metavar="ADDRESS",
    envvar="TRIMQ_OUTBOX",
    help="A PostgreSQL address, an SQLite file, or a Django alias. Default: TRIMQ_OUTBOX, or Django's default.",
)
@click.option("-n", "--namesrv", metavar="HOST:PORT", help="Name server. Overrides the App's address.")
@click.option("--context", metavar="NAME", help="Use a saved context.")
@http_option
def command(
    target: str, database: str | None, namesrv: str | None, context: str | None, http: tuple[str, int] | None
) -> None:
    """Send the rows of a database's outbox until Ctrl-C or SIGTERM.

    It connects as the trimq.app.App does, and sets up the topics of its tasks. Several relays may share an outbox.

    \b
    Examples:
      trimq relay shop:app --database postgresql://shop@db/shop --http 8977
      trimq relay shop.jobs:app
    """
    import anyio

    from trimq.cli.workers.pages import serving_pages
    from trimq.cli.workers.relaying import RelayProcess
    from trimq.client.signals import stopping_at_signals

    app, stop = load_app(target, needs_handlers=False), threading.Event()
    with failing_plainly(), ExitStack() as stack:
        configure(app, namesrv, context)
        process = RelayProcess(app, _outbox_at(database))
        try:
            if http is not None:
                stack.enter_context(serving_pages(*http, process.pages))
        except OSError as error:
            fail(f"cannot serve --http: {error.strerror}")
        with stopping_at_signals(stop):
            anyio.run(process.run, stop)


def _outbox_at(database: str | None) -> Any:  # Any: an address, or a Django connection
    """Exit if there is none. SQLite would create a file for a mistyped name, and the relay would find it empty."""
    from pathlib import Path

    from trimq.outbox.database import Sqlite, database_at
    from trimq.tasks.integrations import uses_django

    found: Any = database
    aliases = ""
    if uses_django():
        from django.db import connections

        if (alias := database or "default") in connections:
            found = connections[alias]
        else:
            aliases = f", and Django's databases are {', '.join(connections)}"
    if found is None:
        fail("pass --database, or set TRIMQ_OUTBOX", 2)
    if isinstance(place := database_at(found), Sqlite) and not Path(place.name).is_file():
        fail(f"the SQLite file {place.name} does not exist{aliases}", 2)
    return found

"""`trimq node`: the name server and broker of one machine, in one process."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from trimq.cli.output import fail
from trimq.servers import BUILTINS

if TYPE_CHECKING:
    from broker.env import Env

__all__ = ["node"]

__builtins__ = BUILTINS  # type: ignore[assignment]  # the functions below import servers

log = logging.getLogger("namesrv")

NAMESRV_CONF = Path("namesrv.conf")


@click.command("node")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--log-level", default="INFO", show_default=True, type=click.Choice(["DEBUG", "INFO", "WARNING", "ERROR"])
)
def node(directory: Path, log_level: str) -> None:
    """Run one machine of a cluster from `trimq init`.

    DIRECTORY has namesrv.conf, and a broker*.conf for each replica group; paths in them are relative to it. The node
    runs until SIGTERM or Ctrl-C.
    """
    from broker.__main__ import main

    try:
        os.chdir(directory)
    except OSError as error:
        fail(f"{directory}: {error.strerror}", 2)
    brokers = sorted(Path().glob("broker*.conf"))
    if not brokers or not NAMESRV_CONF.exists():
        fail(f"{directory} needs broker.conf and {NAMESRV_CONF}: give one machine's directory from `trimq init`", 2)
    main([f"--log-level={log_level}", *(f"--config={path}" for path in brokers)], surround=_with_name_server)


@asynccontextmanager
async def _with_name_server(env: Env) -> AsyncIterator[Env]:
    """The name server starts before the broker and stops after it. They share the process's file descriptors."""
    import trio

    from broker.process import StartError
    from namesrv.__main__ import explain
    from namesrv.config import ConfigError, read
    from namesrv.kv_config import KVFile
    from namesrv.server import serve_namesrv
    from trimq.errors import first_cause
    from trimq.remoting.listening import ServerLimits
    from trimq.remoting.system import connection_limit

    try:
        config, notices = read(NAMESRV_CONF, environment=os.environ)
    except ConfigError as error:
        raise StartError(str(error)) from None
    for notice in notices:
        log.warning("configuration: %s", notice, extra={"file": str(NAMESRV_CONF)})
    alone = connection_limit()
    shared = max(1, connection_limit(most=2 * alone) // 2)
    limits, kv = ServerLimits(connections_max=shared), KVFile(Path(config.kv_config_path))
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(partial(serve_namesrv, config, env.network, kv=kv, limits=limits))
        except* (OSError, ValueError) as errors:
            raise StartError(f"name server: {explain(first_cause(errors), config)}") from None
        yield replace(env, connections_max=max(1, env.connections_max * shared // alone))
        nursery.cancel_scope.cancel()

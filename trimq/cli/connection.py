"""Resolution of a command's cluster and credentials from flags, the environment or the current context, in that order.

The library reads credentials and the CA from the environment, so a context's values are exported while the command
runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import click

from trimq.cli import CONTEXT_FLAG, remember_context
from trimq.cli.contexts_file import Contexts, path
from trimq.errors import BadInput
from trimq.escape import escape

__all__ = ["Connection", "ignore_ca", "namesrv_option", "resolve", "target", "use_context_of"]

DEFAULT_NAMESRV = "127.0.0.1:9876"
_CONNECTION = "trimq.connection"


@dataclass(frozen=True, slots=True)
class Connection:
    namesrv: str
    context: str = ""
    """The context that the address belongs to, if any."""
    exports: Mapping[str, str] = field(default_factory=dict, repr=False)


def resolve(namesrv: str | None, named: str | None, environment: Mapping[str, str], contexts: Contexts) -> Connection:
    """Combine the flags `-n` and `--context` with the environment and the saved contexts. Raises `BadInput`."""
    if namesrv is None and named is None:
        namesrv = environment.get("NAMESRV_ADDR") or None
    name = named if named is not None else environment.get("TRIMQ_CONTEXT") or contexts.current
    if named is None and not name:
        return Connection(DEFAULT_NAMESRV if namesrv is None else namesrv)
    context = contexts.get(name)
    same_cluster = namesrv is None or _overlap(namesrv, context.namesrv)
    login = {"TRIMQ_USER": context.user, "TRIMQ_SECRET": context.secret} if context.user else {}
    ca = {"TRIMQ_CA": context.ca} if context.ca else {}
    if named is not None:  # a flag takes precedence over the environment
        exports = login | ca
    elif same_cluster:
        exports = {} if environment.get("TRIMQ_USER") or environment.get("TRIMQ_SECRET") else login
        exports |= {} if environment.get("TRIMQ_CA") else ca
    else:  # never send this context's credentials to another cluster
        exports = {}
    return Connection(context.namesrv if namesrv is None else namesrv, name if same_cluster else "", exports)


def _overlap(one: str, other: str) -> bool:
    from trimq.typed_values import name_servers

    return not set(name_servers(one)).isdisjoint(name_servers(other))


@contextmanager
def _exported(variables: Mapping[str, str]) -> Iterator[None]:
    previous = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _connect(ctx: click.Context, _: click.Parameter, namesrv: str | None) -> str | None:
    if ctx.resilient_parsing:  # shell completion
        return namesrv
    if namesrv is not None and not namesrv.strip():  # such as an unset shell variable
        raise click.BadParameter("must not be empty")
    try:
        connection = resolve(namesrv, ctx.meta.get(CONTEXT_FLAG), os.environ, Contexts.load())
    except BadInput as error:
        click.echo(escape(f"trimq: {error}"), err=True)
        ctx.exit(1)
    _use(ctx, connection)
    return connection.namesrv


def use_context_of(namesrv: str) -> None:
    """Use the context's credentials if it is for this cluster. For commands that determine the address themselves."""
    ctx = click.get_current_context()
    try:
        _use(ctx, resolve(namesrv, ctx.meta.get(CONTEXT_FLAG), os.environ, Contexts.load()))
    except BadInput as error:  # a broken context must not prevent stopping a local cluster
        click.echo(escape(f"warning: ignoring the context: {error}"), err=True)


def ignore_ca() -> None:
    """Connect without TLS for the rest of the command, whatever TRIMQ_CA says."""
    click.get_current_context().find_root().with_resource(_exported({"TRIMQ_CA": ""}))


def _use(ctx: click.Context, connection: Connection) -> None:
    if "TRIMQ_SECRET" in connection.exports and os.name == "posix" and path().stat().st_mode & 0o077:
        click.echo(
            escape(f"warning: {path()} contains secrets but is accessible to other users: run chmod 600 on it"),
            err=True,
        )
    ctx.meta[_CONNECTION] = connection
    ctx.find_root().with_resource(_exported(connection.exports))


def namesrv_option(command: Callable[..., Any]) -> Any:  # Any: as in click's decorators
    """Add `-n` and `--context`. The command gets the resulting address as `namesrv`."""
    context = click.option(
        "--context",
        metavar="NAME",
        is_eager=True,
        expose_value=False,
        callback=remember_context,
        help="Use a saved context.",
    )
    namesrv = click.option(
        "-n", "--namesrv", metavar="HOST:PORT", callback=_connect, help="Name server; separate several with ';'."
    )
    return namesrv(context(command))


def target() -> str:
    """Return the running command's cluster, as shown in confirmation prompts."""
    connection: Connection = click.get_current_context().meta[_CONNECTION]
    return f"{connection.context} ({connection.namesrv})" if connection.context else connection.namesrv

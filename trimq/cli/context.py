"""`trimq context`: save the address, login and CA of each cluster, and choose the one that commands use."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.contexts_file import Context, Contexts, path
from trimq.cli.output import confirm, echo, fail, json_option, print_fields, print_json, print_table, yes_option
from trimq.errors import BadInput
from trimq.typed_text import decode
from trimq.typed_values import name_servers

__all__ = ["context"]


@click.group(cls=OrderedGroup)
def context() -> None:
    """Saved connections: a cluster's address, login and CA.

    Commands use the current context, or the one in --context or TRIMQ_CONTEXT. Flags (-n, --context) take precedence
    over the environment (NAMESRV_ADDR, TRIMQ_USER, TRIMQ_SECRET, TRIMQ_CA), which takes precedence over the current
    context. The current context's login and CA are used only for its own address.

    \b
    Example:
      trimq context create prod -n mq1:9876 --user ops --ca ca.pem
      trimq doctor --context prod
    """


@contextmanager
def _contexts(*, save: bool = False) -> Iterator[Contexts]:
    try:
        contexts = Contexts.load()
        yield contexts
    except BadInput as error:
        fail(str(error))
    if save:
        try:
            contexts.save()
        except OSError as error:
            fail(f"cannot write {path()}: {error.strerror or error}")


def _fields(name: str, contexts: Contexts) -> dict[str, object]:
    """Return a context's fields, except the secret."""
    each = contexts.get(name)
    return {
        "name": name,
        "current": name == contexts.current,
        "namesrv": each.namesrv,
        "user": each.user,
        "ca": each.ca,
    }


@context.command("list")
@json_option
def list_contexts(as_json: bool) -> None:
    """List the saved contexts; * marks the current one."""
    with _contexts() as contexts:
        saved = sorted(contexts.saved.items())
    if as_json:
        print_json([_fields(name, contexts) for name, _ in saved])
    elif saved:
        rows = [["*" * (name == contexts.current), name, c.namesrv, c.user, "yes" * bool(c.ca)] for name, c in saved]
        print_table(["", "context", "name server", "user", "TLS"], rows)
    else:
        echo("no contexts: save one with trimq context create NAME -n HOST:PORT", err=True)


@context.command()
@click.argument("name", required=False)
@json_option
def show(name: str | None, as_json: bool) -> None:
    """Show a context, without its secret.

    NAME defaults to the current context.
    """
    with _contexts() as contexts:
        if name is None and not (name := os.environ.get("TRIMQ_CONTEXT") or contexts.current):
            fail("no current context is set (see trimq context list)")
        fields = {**_fields(name, contexts), "file": str(path())}
    if as_json:
        print_json(fields)
    else:
        print_fields(fields)


def _login_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        json_option,
        click.option("--ca", metavar="FILE", help="Use TLS, and verify servers with this CA certificate."),
        click.option(
            "--secret-file", type=click.File("rb"), metavar="FILE", help="Read the secret from this file; - for stdin."
        ),
        click.option("--user", metavar="ACCOUNT", help="Log in as this account. Prompts for its secret."),
    ):
        command = option(command)
    return command


@context.command()
@click.argument("name")
@click.option("-n", "--namesrv", required=True, metavar="HOST:PORT", help="Name server; separate several with ';'.")
@_login_options
def create(name: str, as_json: bool, **settings: Any) -> None:
    """Save a new context.

    The first context becomes the current one. The secret is stored unencrypted, in a file that only you can read.
    """
    if not re.fullmatch(r"\w[\w.@-]{0,63}", name):
        fail(f"invalid context name {name!r}: use up to 64 letters, digits, '.', '@', '-' and '_'", 2)
    with _contexts(save=True) as contexts:
        if name in contexts.saved:
            fail(f"context {name} already exists (change it with trimq context update {name})")
        contexts.current = contexts.current if contexts.saved else name
        contexts.saved[name] = _changed(Context(""), **settings)
    hint = "and set as current" if contexts.current == name else f"(switch to it: trimq context use {name})"
    _report(name, contexts, f"saved {hint}", as_json)


@context.command()
@click.argument("name")
@click.option("-n", "--namesrv", metavar="HOST:PORT", help="Name server; separate several with ';'.")
@_login_options
def update(name: str, as_json: bool, **settings: Any) -> None:
    """Update a context.

    An empty --user or --ca removes that setting.
    """
    if all(value is None for value in settings.values()):
        fail("nothing to change: pass -n, --user, --secret-file or --ca", 2)
    with _contexts(save=True) as contexts:
        contexts.saved[name] = _changed(contexts.get(name), **settings)
    _report(name, contexts, "updated", as_json)


@context.command()
@click.argument("name", required=False)
@click.option("--none", is_flag=True, help="Unset the current context, and use 127.0.0.1:9876 again.")
@json_option
def use(name: str | None, none: bool, as_json: bool) -> None:
    """Set the current context."""
    if none == (name is not None):
        raise click.UsageError("specify either NAME or --none")
    with _contexts(save=True) as contexts:
        if name is not None:
            contexts.get(name)
        contexts.current = name or ""
    if name is not None:
        _report(name, contexts, "set as current", as_json)
    elif as_json:
        print_json(None)
    else:
        echo("current context unset")


@context.command()
@click.argument("name")
@yes_option
@json_option
def delete(name: str, yes: bool, as_json: bool) -> None:
    """Delete a saved context.

    The cluster is not affected.
    """
    with _contexts() as contexts:
        deleted = contexts.get(name)
    if not yes:
        confirm(f"Delete context {name}{', including its saved secret' * bool(deleted.secret)}?")
    with _contexts(save=True) as contexts:
        contexts.saved.pop(name, None)
        contexts.current = "" if contexts.current == name else contexts.current
    if as_json:
        print_json({"name": name, "deleted": True})
    else:
        echo(f"context {name} deleted")


def _report(name: str, contexts: Contexts, outcome: str, as_json: bool) -> None:
    if as_json:
        print_json(_fields(name, contexts))
    else:
        echo(f"context {name} {outcome}")
    overriding = [each for each in ("TRIMQ_CONTEXT", "NAMESRV_ADDR", "TRIMQ_USER", "TRIMQ_CA") if os.environ.get(each)]
    if overriding and contexts.current == name:
        echo(f"warning: the environment takes precedence: unset {' '.join(overriding)}", err=True)


def _changed(
    old: Context, namesrv: str | None, user: str | None, secret_file: IO[bytes] | None, ca: str | None
) -> Context:
    new = old if namesrv is None else replace(old, namesrv=_valid_address(namesrv))
    if ca is not None:
        new = replace(new, ca=ca and _valid_ca(ca))
    if user is not None or secret_file is not None:
        user = old.user if user is None else user.strip()
        if secret_file is not None and not user:
            fail("--secret-file requires --user", 2)
        new = replace(new, user=user, secret=user and _read_secret(user, secret_file))
    return new


def _valid_address(namesrv: str) -> str:
    from trimq.remoting.address_page import is_page
    from trimq.typed_values import address

    try:
        valid = is_page(namesrv) or bool([address(each) for each in name_servers(namesrv)])
    except ValueError:
        valid = False
    if not valid:
        fail(f"-n {namesrv}: expected HOST:PORT, such as 127.0.0.1:9876", 2)
    return namesrv.strip()


def _valid_ca(file: str) -> str:
    from trimq.remoting.tls import client_context

    absolute = str(Path(file).expanduser().absolute())
    try:
        client_context(absolute)
    except OSError as error:
        fail(f"cannot use --ca {file}: {error.strerror or error}", 2)
    return absolute


def _read_secret(user: str, file: IO[bytes] | None) -> str:
    if file is None:
        if not sys.stdin.isatty():
            fail("cannot prompt for the secret without a terminal: use --secret-file FILE, or - for standard input", 2)
        secret: str = click.prompt(f"Secret for {user}", hide_input=True, err=True)
        return secret
    try:
        secret = decode(file.read(4096)).strip()
    except ValueError as error:
        fail(f"--secret-file {error}", 2)
    if not secret or not secret.isprintable():
        fail("--secret-file must contain one line: the secret, in UTF-8", 2)
    return secret

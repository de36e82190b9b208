"""Commands' access to the stores of a stopped node: `trimq broker recover` and `trimq backup --store`."""

from __future__ import annotations

import logging
import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, chdir, contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.output import confirm, echo, fail, json_option, print_fields, print_json, run_async
from trimq.errors import BadRequest, first_cause
from trimq.servers import BUILTINS

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.env import Env
    from trimq.client.client import Client

__all__ = ["connect_to_stores", "recover"]

__builtins__ = BUILTINS  # type: ignore[assignment]  # the functions below import servers


@contextmanager
def _in_node(path: Path) -> Iterator[tuple[list[BrokerConfig], Env]]:
    """Yield the configurations of a node's directory or of one file. Relative paths mean what they do to the broker."""
    from broker.__main__ import default_settings
    from broker.config import ConfigError, load_config
    from broker.env import system_env
    from broker.process import StartError

    files = sorted(path.resolve().glob("broker*.conf")) if path.is_dir() else [path.resolve()]
    if not files:
        raise BadRequest(f"{path} has no broker.conf: specify a node's directory, or a broker's configuration file")
    logging.getLogger("broker").addHandler(logging.NullHandler())  # its repairs of a copy are no news for the operator
    # A node runs in its directory, and a broker with one file wherever it was started.
    is_node = path.is_dir() or (files[0].parent / "trimq.service").is_file()
    why = ""
    try:
        with chdir(files[0].parent if is_node else "."):
            configs = [load_config(file, defaults=default_settings(), environment=os.environ).config for file in files]
            if missing := [config.store_dir for config in configs if not Path(config.store_dir).is_dir()]:
                raise BadRequest(f"there is no store in {Path(missing[0]).resolve()}")
            yield configs, system_env()
    except* (ConfigError, StartError) as errors:
        why = str(first_cause(errors))
    except* BlockingIOError:
        why = f"the node of {path} is running: stop it first"
    if why:  # not inside `except*`, where early releases of Python 3.11 would wrap it in a group
        raise BadRequest(why)


@click.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@click.option("-b", "--broker", help="Only this replica group.  [default: all of the node]")
@click.option("--dry-run", is_flag=True, help="Only show what the store has, and what may be lost.")
@click.option("--others-stopped", is_flag=True, help="Confirm that the other members are stopped, without a prompt.")
@json_option
def recover(path: Path, broker: str | None, dry_run: bool, others_stopped: bool, as_json: bool) -> None:
    """Continue from one store after a majority is lost.

    Run it on the surviving machine, with all members stopped. PATH is its directory from `trimq init`, or its broker's
    configuration file. The store becomes the only member of its replica group, at the address in that configuration.
    Messages that only other members had are lost. If one of them returns, it is fenced and stops.

    If several stores have survived, use --dry-run on each, and choose the one with the highest term, and then entry.
    """
    plans: list[dict[str, Any]] = []
    run_async(partial(_plan, path, broker, plans))
    for plan in () if as_json else plans:
        print_fields({name.replace("_", " "): value for name, value in plan.items() if name != "running"})
        echo()
    if running := sorted({member for plan in plans for member in plan["running"]}):
        problem = f"{', '.join(running)} is still running: stop it first. A majority that runs needs no recovery"
        echo(f"warning: {problem}", err=True) if dry_run else fail(f"nothing was changed: {problem}")
    if not dry_run:
        if not others_stopped:
            loss = "Whatever was acknowledged after the last write above is lost."
            if not all(plan["last_write"] for plan in plans):
                loss = "The time of its last write is unknown, since a clock was wrong. Later messages are lost."
            confirm("Are all other members stopped or lost?", loss, flag="--others-stopped")
        run_async(partial(_recover, path, {plan["broker"] for plan in plans}))
    if as_json:
        print_json(plans)
    elif not dry_run:
        names = ", ".join(plan["broker"] for plan in plans)
        echo(
            f"recovered {names}: start this node within an hour, then add others with empty stores (trimq machine add)"
        )


async def _plan(path: Path, broker: str | None, plans: list[dict[str, Any]]) -> None:
    from broker.stopped_stores import listening, open_stopped, read_only, with_added

    with _in_node(path) as (configs, env), TemporaryDirectory(prefix="trimq-") as scratch:
        configs = await with_added(configs, env)
        if not (chosen := [config for config in configs if broker in (None, config.broker_name)]):
            raise BadRequest(f"{path} has no replica of {broker}, only of {', '.join(c.broker_name for c in configs)}")
        if slaves := [config.broker_name for config in chosen if config.master_slave]:
            raise BadRequest(f"{slaves[0]} has a master and slaves: use trimq admin group promote --force")
        async with read_only(chosen, env, scratch) as unchanged:
            for config in chosen:
                async with open_stopped(config, unchanged) as survivor:
                    await survivor.verify()
                    newest = datetime.fromtimestamp(survivor.newest_ms / 1000).astimezone()
                    plans.append(
                        {
                            "broker": config.broker_name,
                            "node": config.node_id,
                            "term": survivor.log.last.term,
                            "last_entry": survivor.log.last.index,
                            "last_write": newest.isoformat(" ", "seconds") if survivor.newest_ms else None,
                            "condition": survivor.condition,
                            "members_to_fence": " ".join(member.id for member in survivor.others),
                            "running": await listening(survivor, env),
                        }
                    )


def _require_owner(store: Path) -> None:
    """Raise `BadRequest` unless the files that this user writes will be the broker's."""
    if (uid := (store / "identity").stat().st_uid) != os.geteuid():
        owner = f"'#{uid}'"
        with suppress(KeyError):
            owner = (store / "identity").owner()
        raise BadRequest(f"{store.resolve()} belongs to another user", advice=f"run this with sudo -u {owner}")


async def _recover(path: Path, names: set[str]) -> None:
    from broker.stopped_stores import open_stopped, with_added

    with _in_node(path) as (configs, env):
        chosen = [config for config in await with_added(configs, env) if config.broker_name in names]
        for config in chosen:
            _require_owner(Path(config.store_dir))
        for config in chosen:
            async with open_stopped(config, env) as survivor:
                await survivor.recover(random.SystemRandom())


@asynccontextmanager
async def connect_to_stores(path: Path) -> AsyncIterator[Client]:
    """Yield an admin's client of a private cluster that runs on a stopped node's stores, without changing them."""
    from broker.stopped_stores import open_copies, read_only, with_added
    from namesrv.config import NamesrvConfig
    from namesrv.process import open_name_server
    from trimq.client.client import open_client
    from trimq.standalone import until_listed
    from trimq.wire.signature import Credentials

    with _in_node(path) as (configs, env), TemporaryDirectory(prefix="trimq-") as scratch:
        configs = await with_added(configs, env)
        private = NamesrvConfig(listen_port=0, bind_address="127.0.0.1", web_socket_enable=False)
        async with (
            open_name_server(private, sharing=env.descriptors) as port,
            read_only(configs, env, scratch) as unchanged,
        ):
            namesrv = f"127.0.0.1:{port}"
            async with open_copies(configs, unchanged, namesrv) as copies:
                for replica in copies.replicas:
                    await until_listed(namesrv, replica)
                accounts = copies.replicas[0].state.accounts.by_name.values()
                admins = (
                    Credentials(each.name, each.secrets[0].text)
                    for each in accounts
                    if each.admin and not each.disabled
                )
                async with open_client(
                    namesrv, env.network, env.clock, random.Random(), client_id="backup", credentials=next(admins, None)
                ) as mq:
                    yield mq

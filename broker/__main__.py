"""The broker's command line: `python -m broker -c a.conf [-c b.conf ...] [-n host:9876;host:9876]`.

Each `-c` file configures one replica of one replica group. The exit status is 0 after SIGTERM or SIGINT, 1 if the
broker cannot start (with a one-line reason), and 2 for a usage error. Only this module reads the environment and the
host name.
"""

from __future__ import annotations

import argparse
import ipaddress
import json
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from broker.collector import keep_heap_small, quiet_collector
from broker.config import BrokerConfig, ConfigError, Loaded, load_config
from broker.env import system_env
from broker.log.compiled import make_run
from broker.process import Broker, Env, Replica, StartError, check_configs, open_broker
from broker.processes import READY, die_with_parent, report, report_running, run_processes
from broker.replication.readiness import why_not_ready
from broker.store.dispatch import COMPILED
from broker.vip import needed_ports
from trimq.errors import first_cause
from trimq.logs import setup
from trimq.systemd import Systemd
from trimq.typed_values import address_list
from trimq.version import full_version

log = logging.getLogger("broker")


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="trimq-broker", description="Run a trimq broker.")
    parser.add_argument(
        "-c", "--config", type=Path, metavar="FILE", action="append", required=True, dest="files",
        help="configuration file: a RocketMQ broker.conf, or TOML; repeat to host several replica groups",
    )  # fmt: skip
    parser.add_argument("-n", "--namesrv", metavar="HOST:PORT;...", help="name server addresses; overrides namesrvAddr")
    parser.add_argument("--log-level", default="INFO", choices=["DEBUG", "INFO", "WARNING", "ERROR"])
    parser.add_argument("--version", action="version", version=f"trimq {full_version()}")
    parser.add_argument("--seed", help=argparse.SUPPRESS)
    parser.add_argument("--beside", type=json.loads, help=argparse.SUPPRESS)  # for `broker.processes`
    parser.add_argument("--node-ports", type=json.loads, default=(), help=argparse.SUPPRESS)  # likewise
    return parser.parse_args(argv)


def default_settings() -> dict[str, str]:
    """Return the default settings that come from the environment and the host name."""
    found = {"brokerName": socket.gethostname() or "broker-a"}
    if namesrv := os.environ.get("NAMESRV_ADDR"):
        found["namesrvAddr"] = namesrv
    return found


def _address_towards(target: str) -> str | None:
    """Return the local address used to reach `host:port`, or None if it does not resolve or has no route."""
    host, _, port = target.rpartition(":")
    try:
        family, kind, _, _, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # sends nothing; the kernel only selects a route
            return str(probe.getsockname()[0])
    except (OSError, ValueError):
        return None


def _own_address(namesrv: Sequence[str]) -> str:
    """Return the address to advertise.

    Block until a name server's host name resolves, because a wrong guess would never be corrected.
    """
    if not namesrv:  # the address is not registered anywhere, so a host without a network may use loopback
        return _address_towards("192.0.2.1:9") or "127.0.0.1"
    attempts = 0
    while not (found := [address for target in namesrv if (address := _address_towards(target))]):
        if attempts % 30 == 0:
            log.warning(
                "waiting for a name server address to resolve; set brokerIP1 to start without waiting",
                extra={"namesrv": ";".join(namesrv)},
            )
        attempts += 1
        time.sleep(1)
    return min(found, key=lambda address: ipaddress.ip_address(address).is_loopback)


def _load(arguments: argparse.Namespace) -> list[Loaded]:
    loaded: list[Loaded] = []
    for path in arguments.files:
        one = load_config(path, defaults=default_settings(), environment=os.environ)
        config = one.config
        if arguments.namesrv is not None:
            config = replace(config, namesrv=address_list().parse("--namesrv", arguments.namesrv))
        if not config.broker_ip and config.listens_everywhere:
            config = replace(config, broker_ip=_own_address(config.namesrv))
        for notice in one.notices if arguments.beside is None else ():
            log.warning("configuration: %s", notice, extra={"file": str(path)})
        loaded.append(replace(one, config=config))
    return loaded


Surround = Callable[[Env], AbstractAsyncContextManager[Env]]
"""Wraps the broker's `Env` while it runs. A drill uses it to inject faults."""


async def _run(loaded: Sequence[Loaded], arguments: argparse.Namespace, surround: Surround) -> None:
    """Serve until SIGTERM or SIGINT. The signal receiver is opened first, so an early signal is not lost."""
    configs = [one.config for one in loaded]
    systemd = Systemd()
    plain = replace(system_env(arguments.seed), node_ports=frozenset(arguments.node_ports))
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with surround(plain) as env, trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                async for number in signals:
                    log.info("broker stopping", extra={"signal": signal.Signals(number).name})
                    nursery.cancel_scope.cancel()

            nursery.start_soon(stop_on_signal)
            # Not only once it is ready: the first machine of a cluster has to wait for the others.
            on_started = partial(nursery.start_soon, report_running if arguments.beside else systemd.keep_alive)
            if arguments.beside is None and len({config.node_process for config in configs}) > 1:
                check_configs(configs)
                on_ready = partial(_print_ready, configs[0])
                await run_processes(_process_arguments(arguments, configs), on_started, on_ready, hang_s=systemd.hang_s)
            else:
                await _serve(configs, arguments.beside, env, on_started)


def _process_arguments(arguments: argparse.Namespace, configs: Sequence[BrokerConfig]) -> dict[int, list[str]]:
    """Return each process's arguments. It reads only its own files, so the others cannot keep it from restarting."""
    given = {"log-level": arguments.log_level, "namesrv": arguments.namesrv, "seed": arguments.seed}
    given["node-ports"] = json.dumps(sorted({port for config in configs for port in needed_ports(config)}))
    found: dict[int, list[str]] = {}
    for path, config in zip(arguments.files, configs, strict=True):
        if config.node_process not in found:
            beside = {
                each.broker_name: each.listen_port for each in configs if each.node_process != config.node_process
            }
            options = {**given, "beside": json.dumps(beside)}
            found[config.node_process] = [f"--{name}={value}" for name, value in options.items() if value is not None]
        found[config.node_process].append(f"--config={path}")
    return found


async def _serve(
    configs: Sequence[BrokerConfig], beside: Mapping[str, int] | None, env: Env, on_started: Callable[[], None]
) -> None:
    # Freeze the modules now, while no peer waits for this node. The stores' objects are frozen below.
    quiet_collector()
    async with open_broker(configs, env, beside) as broker:
        quiet_collector()
        on_started()
        await _wait_until_ready(broker)
        where = ", ".join(f"{replica.config.broker_name} at {replica.address}" for replica in broker.replicas)
        if beside:
            report(READY, where)
        else:
            _print_ready(configs[0], where)
        await keep_serving(broker.replicas)


async def keep_serving(replicas: Sequence[Replica]) -> None:
    """Run until cancelled, in a process that exists for these replicas. Call it once they are ready."""
    _warn_if_open(replicas)
    await keep_heap_small()


def warn_if_not_compiled() -> None:
    """Log a warning if the compiled modules are missing, with instructions to build them."""
    if not COMPILED or make_run is None:
        log.warning(
            "the compiled modules are missing, so each message costs more CPU time: install a C compiler and the "
            "Python headers (python3-dev), then reinstall trimq with pip install --force-reinstall --no-cache-dir"
        )


async def _wait_until_ready(broker: Broker) -> None:
    """Wait until every replica is ready, as `/readyz` defines it. Meanwhile, log the reasons every 10 s."""
    log_at = trio.current_time() + 2
    while reasons := [*broker.failures, *_reasons_not_ready(broker)]:
        if trio.current_time() >= log_at:
            log.info("not ready yet", extra={"reason": "; ".join(reasons)})
            log_at = trio.current_time() + 10
        await trio.sleep(0.05)


def _reasons_not_ready(broker: Broker) -> list[str]:
    return [
        f"{replica.config.broker_name}: {reason}"
        for replica in broker.replicas
        if (reason := why_not_ready(replica.replicator.status(), replica.parts.store.log.last.end))
    ]


def _print_ready(first: BrokerConfig, where: str) -> None:
    print(f"The broker is ready: {where} ({';'.join(first.namesrv) or 'no name server'})", flush=True)


def _warn_if_open(replicas: Sequence[Replica]) -> None:
    open_to_all = [each for each in replicas if not each.parts.access.on and not _on_loopback(each.config)]
    if open_to_all:
        log.warning(
            "authentication is off, so any client that can reach this broker has access: run `trimq account create "
            "NAME --admin` to turn it on"
        )


def _on_loopback(config: BrokerConfig) -> bool:
    host = config.bind_address.strip("[]")
    return host == "localhost" or host.startswith("127.") or host == "::1"


def main(argv: Sequence[str] | None = None, *, surround: Surround = nullcontext) -> None:
    """Run the `trimq-broker` console script."""
    arguments = _arguments(argv)
    setup(arguments.log_level)
    if arguments.beside is not None:
        die_with_parent()
    try:
        loaded = _load(arguments)
    except ConfigError as error:
        sys.exit(f"broker: {error}")
    if arguments.beside is None:
        warn_if_not_compiled()
    why = ""
    try:
        trio.run(_run, loaded, arguments, surround)
    except* StartError as group:
        why = str(first_cause(group))
    if why:  # Exit outside the handler: early Python 3.11 releases wrap an exception raised in `except*` in a group.
        sys.exit(f"broker: {why}")


if __name__ == "__main__":
    main()

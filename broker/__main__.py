"""`python -m broker -c a.conf [-c b.conf ...] [-n host:9876;host:9876]`: a broker process.

One `-c` file is one replica of one group. Exit status 0 after SIGTERM or SIGINT, 1 when it could not start (one line
says why), 2 for wrong usage. This module alone reads the environment, the host's name and the system's randomness.
"""

from __future__ import annotations

import argparse
import ipaddress
import logging
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from pathlib import Path

import trio

from broker.collector import quiet_collector
from broker.config import BrokerConfig, ConfigError, Loaded, load_config
from broker.log.compiled import make_run
from broker.process import Broker, Env, StartError, open_broker
from broker.replication.readiness import why_not_ready
from broker.store.dispatch import COMPILED
from broker.store.fs import open_file_system
from trimq.errors import first_cause
from trimq.logs import setup
from trimq.platform import boot_id
from trimq.remoting.system import SystemClock, TrioNetwork, connection_limit
from trimq.typed_values import address_list
from trimq.version import full_version

log = logging.getLogger("broker")


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="trimq-broker", description="trimq's broker.")
    parser.add_argument(
        "-c", "--config", type=Path, metavar="FILE", action="append", required=True, dest="files",
        help="broker.conf with RocketMQ's keys, or TOML; several make one process host several groups",
    )  # fmt: skip
    parser.add_argument("-n", "--namesrv", metavar="HOST:PORT;...", help="name servers; overrides namesrvAddr")
    parser.add_argument("--log-level", default="INFO", choices=["DEBUG", "INFO", "WARNING", "ERROR"])
    parser.add_argument("--version", action="version", version=f"trimq {full_version()}")
    parser.add_argument("--seed", help=argparse.SUPPRESS)
    return parser.parse_args(argv)


def _defaults() -> dict[str, str]:
    """What a file need not say: the environment and this host know it."""
    found = {"brokerName": socket.gethostname() or "broker-a"}
    if namesrv := os.environ.get("NAMESRV_ADDR"):
        found["namesrvAddr"] = namesrv
    return found


def _address_towards(target: str) -> str | None:
    """The address by which this host reaches `host:port`; None if its name does not resolve or there is no route."""
    host, _, port = target.rpartition(":")
    try:
        family, kind, _, _, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # sends nothing: the kernel only picks a route
            return str(probe.getsockname()[0])
    except (OSError, ValueError):
        return None


def _own_address(namesrv: Sequence[str]) -> str:
    """The address to advertise. Waits until a name server's name resolves, since a wrong guess would last for good."""
    if not namesrv:  # nobody is told, so a host without a network may use loopback
        return _address_towards("192.0.2.1:9") or "127.0.0.1"
    attempts = 0
    while not (found := [address for target in namesrv if (address := _address_towards(target))]):
        if attempts % 30 == 0:
            log.warning(
                "waiting for a name server's address to resolve; brokerIP1 lets the broker start without",
                extra={"namesrv": ";".join(namesrv)},
            )
        attempts += 1
        time.sleep(1)
    return min(found, key=lambda address: ipaddress.ip_address(address).is_loopback)


def _load(arguments: argparse.Namespace) -> list[Loaded]:
    loaded: list[Loaded] = []
    for path in arguments.files:
        one = load_config(path, defaults=_defaults(), environment=os.environ)
        config = one.config
        if arguments.namesrv is not None:
            config = replace(config, namesrv=address_list().parse("--namesrv", arguments.namesrv))
        if not config.broker_ip and config.listens_everywhere:
            config = replace(config, broker_ip=_own_address(config.namesrv))
        for notice in one.notices:
            log.warning("configuration: %s", notice, extra={"file": str(path)})
        loaded.append(replace(one, config=config))
    return loaded


Surround = Callable[[Env], AbstractAsyncContextManager[Env]]
"""What the broker's world is wrapped in for as long as it runs. A drill passes a world that breaks on command."""


async def _run(loaded: Sequence[Loaded], seed: str, surround: Surround) -> None:
    """Serve until a signal comes. Signals are watched from the start, so an early one is not lost."""
    plain = Env(
        clock=SystemClock(),
        network=TrioNetwork(),
        open_fs=open_file_system,
        seed=seed,
        connections_max=max(1, connection_limit() // len(loaded)),
        pid=os.getpid(),
        version=full_version(),
        boot_id=boot_id(),
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
    )
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with surround(plain) as env, trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                async for number in signals:
                    log.info("broker stops", extra={"signal": signal.Signals(number).name})
                    nursery.cancel_scope.cancel()

            nursery.start_soon(stop_on_signal)
            configs = [one.config for one in loaded]
            quiet_collector()  # the modules now, while no peer waits for this node; what the stores load, below
            async with open_broker(configs, env) as broker:
                quiet_collector()
                await _wait_until_ready(broker)
                _print_ready(broker)
                await trio.sleep_forever()


def warn_without_compiled_loops() -> None:
    """Say once that this installation is a slower one, and what to do about it."""
    if not COMPILED or make_run is None:
        log.warning(
            "the compiled loops are missing, so each message takes more processor time: install a C compiler and the"
            " headers of Python (python3-dev), then trimq once more, with pip install --force-reinstall --no-cache-dir"
        )


async def _wait_until_ready(broker: Broker) -> None:
    """Wait for what `/readyz` reports, in every replica, and log the reasons every 10 s meanwhile."""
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


def _print_ready(broker: Broker) -> None:
    where = ", ".join(f"{replica.config.broker_name} at {replica.address}" for replica in broker.replicas)
    servers = ";".join(broker.replicas[0].config.namesrv) or "no name server"
    print(f"The broker is ready: {where} ({servers})", flush=True)
    open_to_all = [each for each in broker.replicas if not each.parts.access.on and not _on_loopback(each.config)]
    if open_to_all:
        log.warning("everybody who reaches this broker is let in: `trimq account create NAME --admin` ends that")


def _on_loopback(config: BrokerConfig) -> bool:
    host = config.bind_address.strip("[]")
    return host == "localhost" or host.startswith("127.") or host == "::1"


def main(argv: Sequence[str] | None = None, *, surround: Surround = nullcontext) -> None:
    """The console script `trimq-broker`."""
    arguments = _arguments(argv)
    setup(arguments.log_level)
    try:
        loaded = _load(arguments)
    except ConfigError as error:
        sys.exit(f"broker: {error}")
    warn_without_compiled_loops()
    seed = arguments.seed or f"{random.SystemRandom().getrandbits(128):032x}"
    why = ""
    try:
        trio.run(_run, loaded, seed, surround)
    except* StartError as group:
        why = str(first_cause(group))
    if why:  # not above: early versions of Python 3.11 put what `except*` raises into a group
        sys.exit(f"broker: {why}")


if __name__ == "__main__":
    main()

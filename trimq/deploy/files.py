"""Generates the files for a new, secured cluster: a directory per machine, and settings for clients and Prometheus.

Paths in a machine's files are relative to its directory, so it can be copied anywhere.
"""

from __future__ import annotations

import ipaddress
import json
import secrets  # noqa: TID251  (real secrets; never simulated)
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from string import ascii_lowercase
from tempfile import TemporaryDirectory

from trimq.deploy.certificates import check_host, is_address, issue
from trimq.deploy.kubernetes import DATA, Pods, Replica
from trimq.errors import BadRequest
from trimq.wire.body.group import PORT_STRIDE

__all__ = [
    "ADMIN",
    "BROKER_PORT",
    "HOSTS_MAX",
    "NAMESRV_PORT",
    "PEER_PORT",
    "address_of",
    "bind_address",
    "checked_hosts",
    "metrics_address",
    "write_cluster",
    "write_private",
]

NAMESRV_PORT, BROKER_PORT, METRICS_PORT, PEER_PORT = 9876, 10911, 10919, 40911
HOSTS_MIN, HOSTS_MAX = 3, 7
GROUPS_MAX = len(ascii_lowercase)
ADMIN, BROKERS, MONITORING = "admin", "brokers", "prometheus"
"""The names of the accounts."""


def _new_secret() -> str:
    return secrets.token_hex(20)


@dataclass(frozen=True, slots=True)
class _Cluster:
    hosts: Sequence[str]
    groups: int
    processes: int
    data: str
    """The directory in which a node keeps its data."""
    admin_secret: str = field(default_factory=_new_secret)
    cluster_key: str = field(default_factory=_new_secret)
    monitoring_secret: str = field(default_factory=_new_secret)

    def addresses(self, port: int) -> list[str]:
        return [address_of(host, port) for host in self.hosts]


def address_of(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def metrics_address(client_address: str) -> str:
    host, _, port = client_address.rpartition(":")
    return address_of(host.strip("[]"), int(port) + METRICS_PORT - BROKER_PORT)


def bind_address(host: str) -> str:
    """A host name often resolves to loopback on its own machine, so bind only to an IP address."""
    return host if is_address(host) else "0.0.0.0"  # noqa: S104


def write_cluster(
    directory: Path, machines: Sequence[str] | Pods, groups: int = 1, processes: int | None = None
) -> list[str]:
    """Write the files into a new or empty directory, and return the names of the machines' subdirectories.

    Each machine runs every replica group, by default in a process of its own. Writes nothing on failure.
    Raises `BadRequest` for invalid hosts, and `OSError`.
    """
    pods, hosts = (machines, machines.hosts) if isinstance(machines, Pods) else (None, machines)
    if not HOSTS_MIN <= len(hosts) <= HOSTS_MAX:
        raise BadRequest(f"a replicated cluster needs {HOSTS_MIN} to {HOSTS_MAX} hosts, not {len(hosts)}")
    if not 1 <= groups <= GROUPS_MAX:
        raise BadRequest(f"a new cluster has 1 to {GROUPS_MAX} replica groups, not {groups}")
    if processes is not None and not 1 <= processes <= groups:
        raise BadRequest(f"--processes must be at least 1, and at most --groups, which is {groups}")
    cluster = _Cluster(checked_hosts(hosts), groups, processes or groups, DATA if pods else "data")
    if directory.exists() and any(directory.iterdir()):
        raise FileExistsError(f"{directory} is not empty, so nothing was written: choose another --dir")
    directory.mkdir(0o700, parents=True, exist_ok=True)
    with suppress(PermissionError):  # another user's, such as a mounted volume; its entries are private anyway
        directory.chmod(0o700)
    with TemporaryDirectory(dir=directory) as temporary:
        work = Path(temporary)
        (work / "ca").mkdir(0o700)
        issue(work / "ca", list(cluster.hosts))
        authority = (work / "ca" / "ca.pem").read_text()
        for number, host in enumerate(cluster.hosts):
            write_private(
                work / host,
                {
                    **{_broker_file(group): _broker_conf(cluster, number, group) for group in range(groups)},
                    "namesrv.conf": _namesrv_conf(cluster, host),
                    **({} if pods else {"trimq.service": _template("trimq.service"), "ca.pem": authority}),
                },
            )
            for name in (f"{host}.pem", f"{host}.key"):
                (work / "ca" / name).rename(work / host / name)
        write_private(
            work / "prometheus",
            {
                "prometheus.yml": _prometheus_yml(cluster),
                "alerts.yml": _template("alerts.yml"),
                "secret": cluster.monitoring_secret,
                "ca.pem": authority,
            },
        )
        write_private(work, {".gitignore": "*\n"})  # the directory holds secrets, and may be inside a checkout
        if pods:
            write_private(work, _for_kubernetes(cluster, pods))
        else:
            write_private(work, {"admin.env": _admin_env(cluster, directory.resolve() / "ca" / "ca.pem")})
        for entry in list(work.iterdir()):
            entry.rename(directory / entry.name)
    return list(cluster.hosts)


def checked_hosts(hosts: Sequence[str]) -> list[str]:
    """Validate the hosts and return their canonical forms. Raises `BadRequest`."""
    found: list[str] = []
    for given in hosts:
        check_host(given)
        host = str(ipaddress.ip_address(given)) if is_address(given) else given.lower().removesuffix(".")
        if "*" in host or host in ("0.0.0.0", "::"):  # noqa: S104
            raise BadRequest(f"{given!r} is a wildcard: give each machine's own address")
        if host in ("ca", "prometheus", "admin.env"):
            raise BadRequest(
                f"the name {host!r} is reserved for other files: use the machine's full name or its address"
            )
        if host in found:
            raise BadRequest(f"{given} is given twice: each node needs its own machine")
        found.append(host)
    return found


def write_private(directory: Path, contents: dict[str, str]) -> None:
    directory.mkdir(0o700, exist_ok=True)
    for name, text in contents.items():
        (directory / name).touch(0o600, exist_ok=False)
        (directory / name).write_text(text, encoding="utf-8")


def _template(name: str) -> str:
    return files("trimq.deploy").joinpath(name).read_text(encoding="utf-8")


def _server_conf(cluster: _Cluster, host: str) -> str:
    """Return the settings that a machine's broker and name server share."""
    return f"""\
# Behind NAT, use 0.0.0.0, and add raftBindAddress=0.0.0.0 to each broker's file.
bindAddress={bind_address(host)}

# The cluster key, with which servers authenticate each other.
innerClientAuthenticationCredentials={json.dumps({"accessKey": BROKERS, "secretKey": cluster.cluster_key})}

tls.server.mode=enforcing
tls.server.certPath={host}.pem
tls.server.keyPath={host}.key
tls.client.trustCertPath=ca.pem
"""


def _namesrv_conf(cluster: _Cluster, host: str) -> str:
    return f"""\
# The name server on {host}. Paths are relative to this directory.
listenPort={NAMESRV_PORT}
kvConfigPath={cluster.data}/kvConfig.json
{_server_conf(cluster, host)}"""


def _broker_file(group: int) -> str:
    """The names sort in the order of the groups."""
    return f"broker_{ascii_lowercase[group]}.conf" if group else "broker.conf"


def _group_name(group: int) -> str:
    return f"broker-{ascii_lowercase[group]}"


def _metrics_port(group: int) -> int:
    return METRICS_PORT + PORT_STRIDE * group


def _broker_conf(cluster: _Cluster, number: int, group: int) -> str:
    host, name, process = cluster.hosts[number], _group_name(group), group % cluster.processes
    peers = ";".join(f"n{each}-{address}" for each, address in enumerate(cluster.addresses(PEER_PORT + process)))
    spread = (
        f"preferredLeaderId=n{group % len(cluster.hosts)}\nnodeProcess={process + 1}\n" if cluster.groups > 1 else ""
    )
    return f"""\
# The broker on {host}. Paths are relative to this directory.
brokerName={name}
namesrvAddr={";".join(cluster.addresses(NAMESRV_PORT))}
storePathRootDir={cluster.data}/{name}
fileReservedTime=72h

enableDLegerCommitLog=true
dLegerPeers={peers}
dLegerSelfId=n{number}
{spread}
brokerIP1={host}
listenPort={BROKER_PORT + PORT_STRIDE * group}
{_server_conf(cluster, host)}
authenticationEnabled=true
peerAuthenticationRequired=true
# These accounts are created if they do not exist.
initAuthenticationUser={json.dumps({"username": ADMIN, "password": cluster.admin_secret})}
initMonitoringUser={json.dumps({"username": MONITORING, "password": cluster.monitoring_secret})}
"""


def _prometheus_yml(cluster: _Cluster) -> str:
    ports = map(_metrics_port, range(cluster.groups))
    return f"""\
# Paths are relative to this file.
scrape_configs:
  - job_name: trimq  # alerts.yml refers to this name
    scrape_interval: 15s
    scheme: https
    tls_config:
      ca_file: ca.pem
    basic_auth:
      username: {MONITORING}
      password_file: secret
    static_configs:
      - targets: {json.dumps([address for port in ports for address in cluster.addresses(port)])}
rule_files: [alerts.yml]
"""


def _admin_env(cluster: _Cluster, authority: Path) -> str:
    variables = {
        "NAMESRV_ADDR": ";".join(cluster.addresses(NAMESRV_PORT)),
        "TRIMQ_CA": str(authority),
        "TRIMQ_USER": ADMIN,
        "TRIMQ_SECRET": cluster.admin_secret,
    }
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())


def _for_kubernetes(cluster: _Cluster, pods: Pods) -> dict[str, str]:
    replicas = [Replica(_group_name(each), _broker_file(each), _metrics_port(each)) for each in range(cluster.groups)]
    login = f"TRIMQ_USER={ADMIN}\nTRIMQ_SECRET={cluster.admin_secret}\n"
    return {"admin.env": login, **pods.files(NAMESRV_PORT, replicas)}

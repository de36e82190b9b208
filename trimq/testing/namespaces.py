"""Unprivileged network namespaces for the nodes of a local cluster, so that the kernel enforces partitions.

The command re-executes itself in new user and network namespaces (`enter`), where it has root's capabilities. A bridge
there connects the nodes. Each node's namespace is kept alive by a process that exits when its stdin closes, so no
namespace outlives the command, even if it is killed. The name server and the clients stay in the bridge's namespace.

To block A→B, A's neighbour table maps B's IP address to a MAC address that does not exist. A's frames are then silently
lost, and B→A is unaffected. A blackhole route would not work, because a local `connect` through it fails immediately
with EINVAL, unlike packet loss. All neighbour entries are permanent, so ARP never repairs or delays a link.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

import trio

__all__ = [
    "OUTER_HOST",
    "NamespaceError",
    "Namespaces",
    "Partitions",
    "changes",
    "check_tools",
    "enter",
    "open_namespaces",
]

Partitions = frozenset[tuple[str, str]]
"""The blocked links, as (from, to) node names."""

OUTER_HOST = "10.0.0.254"
"""The address of the name server and the clients. The network is private, so addresses cannot collide."""

_INSIDE = "TRIMQ_INSIDE_NAMESPACES"
_TOOLS = {"unshare": "util-linux", "nsenter": "util-linux", "ip": "iproute2"}
_OUTSIDE = ["unshare", "--user", "--map-root-user", "--net", "--"]
_NOWHERE = "02:00:00:00:00:ff"
_NODES_MAX = 100


class NamespaceError(Exception):
    """Network namespaces are unavailable or not permitted on this machine."""


def enter() -> None:
    """Re-execute the command in new namespaces, with the same pid. Return if that has already happened.

    Raises NamespaceError, without side effects, if namespaces are unavailable.
    """
    if os.environ.get(_INSIDE) == str(os.getpid()):  # compare pids, because children inherit it
        return
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"  # `ip` may not be on the user's PATH
    check_tools(path)
    environment = {**os.environ, "PATH": path}
    _ip_batch(["link add br0 type bridge", "link add v0 type veth peer name e0"], within=_OUTSIDE, env=environment)
    sys.stdout.flush()
    sys.stderr.flush()
    environment[_INSIDE] = str(os.getpid())
    os.execvpe(_OUTSIDE[0], [*_OUTSIDE, sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - re-executes this command


def check_tools(path: str) -> None:
    """Raise NamespaceError if a required tool is not on the search path."""
    for tool, package in _TOOLS.items():
        if shutil.which(tool, path=path) is None:
            raise NamespaceError(f"cannot create network namespaces: `{tool}` ({package}) is not installed")


class Namespaces:
    """The nodes' namespaces and the partitions between them. Created by `open_namespaces`."""

    def __init__(self, holders: Mapping[str, int]) -> None:
        self._holders = holders
        self._partitions: Partitions = frozenset()
        self.hosts = {"namesrv": OUTER_HOST, **{node: _address(i) for i, node in enumerate(holders)}}
        """The listening address of each process, by name."""

    def prefix(self, process: str) -> list[str]:
        """Return the command prefix that runs a node in its namespace, with the same pid. Empty for `namesrv`."""
        if process not in self._holders:
            return []
        return ["nsenter", f"--net=/proc/{self._holders[process]}/ns/net", "--"]

    async def partition(self, partitions: Iterable[tuple[str, str]]) -> None:
        """Block exactly these links and heal all others. Takes a few milliseconds, and is atomic under cancellation."""
        await trio.to_thread.run_sync(self._partition, frozenset(partitions))

    def _partition(self, wanted: Partitions) -> None:
        for node, lines in changes(self._partitions, wanted, list(self._holders)).items():
            _ip_batch(lines, within=self.prefix(node))
        self._partitions = wanted


def changes(before: Partitions, wanted: Partitions, nodes: Sequence[str]) -> dict[str, list[str]]:
    """Return the `ip -batch` lines that change the partitions from `before` to `wanted`, for each affected node."""
    reported: dict[str, list[str]] = {}
    for here, there in sorted(before ^ wanted):
        reported.setdefault(here, []).append(_neighbour(nodes.index(there), reached=(here, there) not in wanted))
    return reported


@contextmanager
def open_namespaces(nodes: Sequence[str]) -> Iterator[Namespaces]:
    """Create a namespace for each node, connected by a bridge, for the duration of the block.

    Call `enter` first. Raises NamespaceError if the kernel refuses.
    """
    assert os.environ.get(_INSIDE) == str(os.getpid()), (
        "call enter() first, or the bridge would be created in the host's network"
    )
    assert len(nodes) <= _NODES_MAX
    with ExitStack() as stack:
        holders = {node: _hold(stack) for node in nodes}
        stack.callback(_remove_links, len(nodes))
        _ip_batch(_outer_links(list(holders.values())))
        namespaces = Namespaces(holders)
        for i, node in enumerate(nodes):
            _ip_batch(_inner_links(i, len(nodes)), within=namespaces.prefix(node))
        yield namespaces


def _hold(stack: ExitStack) -> int:
    """Start a process that holds a new network namespace until its stdin closes. Returns its pid."""
    holder = stack.enter_context(  # on exit, closes the pipes and waits for the process
        subprocess.Popen(
            ["unshare", "--net", "--", "cat"],  # noqa: S607 - found by `enter`
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # ignore Ctrl-C, so that the drill can stop its nodes first
        )
    )
    assert holder.stdin is not None
    assert holder.stdout is not None
    assert holder.stderr is not None
    with suppress(BrokenPipeError):
        holder.stdin.write(b"\n")
    if holder.stdout.read(1) != b"\n":  # the echo shows that `cat` is running in the new namespace
        raise NamespaceError(f"cannot create a network namespace: {_first_line(holder.stderr.read())}")
    return holder.pid


def _outer_links(holders: Sequence[int]) -> list[str]:
    lines = ["link set lo up", "link add br0 type bridge", "link set br0 up", f"address add {OUTER_HOST}/24 dev br0"]
    for i, pid in enumerate(holders):
        lines.append(f"link add v{i} type veth peer name e0 address {_hardware(i)} netns {pid}")
        lines.append(f"link set v{i} master br0 up")
    return lines


def _inner_links(i: int, count: int) -> list[str]:
    own = ["link set lo up", "link set e0 up", f"address add {_address(i)}/24 dev e0"]
    return own + [_neighbour(other, reached=True) for other in range(count) if other != i]


def _remove_links(count: int) -> None:
    """Delete the links, so that their names can be reused at once. The namespaces end later, with their holders."""
    lines = [*(f"link delete v{i}" for i in range(count)), "link delete br0"]
    for line in lines:
        with suppress(NamespaceError):  # the link was never created
            _ip_batch([line])


def _neighbour(i: int, *, reached: bool) -> str:
    hardware = _hardware(i) if reached else _NOWHERE
    return f"neighbour replace {_address(i)} lladdr {hardware} dev e0 nud permanent"


def _address(i: int) -> str:
    return f"10.0.0.{i + 1}"


def _hardware(i: int) -> str:
    return f"02:00:00:00:00:{i + 1:02x}"


def _ip_batch(lines: Sequence[str], *, within: Sequence[str] = (), env: Mapping[str, str] | None = None) -> None:
    """Run all lines in one `ip` process. Raise NamespaceError with the first error."""
    done = subprocess.run(  # noqa: S603 - our own lines
        [*within, "ip", "-batch", "-"],
        input="".join(f"{line}\n" for line in lines).encode(),
        capture_output=True,
        check=False,
        env=env,
        start_new_session=True,  # Ctrl-C must not interrupt the batch halfway
    )
    if done.returncode:
        raise NamespaceError(f"cannot set up network namespaces: {_first_line(done.stderr)}")


def _first_line(output: bytes) -> str:
    return (output.decode(errors="replace").strip().splitlines() or ["refused by the kernel"])[0]

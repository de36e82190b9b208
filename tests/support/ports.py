"""Finds a free port for a server that is started later."""

from __future__ import annotations

from trimq.testing.local_cluster import free_layout


def free_port() -> int:
    """Return a free port whose neighbours, which trimq's servers also listen on, are free too.

    It is below the ephemeral range, so no outgoing connection can take it before the server binds it.
    """
    return free_layout(nodes=1, groups=1).client(0, 0)

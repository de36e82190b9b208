"""Replica groups: their state, configuration and members."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trimq.cli.output import (
    echo,
    print_json,
)

if TYPE_CHECKING:
    from trimq.admin.api import Admin


__all__ = ["trust_log"]


async def trust_log(admin: Admin, group: str, node: str, address: str, accept_loss: bool, as_json: bool) -> None:
    may_lose = await admin.trust_log(group, node, address=address, accept_loss=accept_loss)
    if as_json:
        print_json({"group": group, "trusted": node, "may_lose": may_lose})
    else:
        echo(f"{group}: data loss accepted, {node} has rejoined", f"possible data loss: {may_lose}")

"""A topic's retention and logical queues. Without `yes`, a change is only shown."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from trimq.cli.output import echo, print_json, print_table

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.placement import Placement
    from trimq.admin.topics import TopicInfo


__all__ = ["move", "print_retention", "spread"]


async def spread(
    admin: Admin, topic: str, queues: int | None, groups: Sequence[str], cluster: str | None, yes: bool, as_json: bool
) -> None:
    from trimq.admin.placement import Placement

    placement = await Placement.of(admin.session, topic)
    await _apply(placement, await placement.spread(queues, groups, cluster), yes, as_json)


async def move(admin: Admin, topic: str, queue: int, to: str, yes: bool, as_json: bool) -> None:
    from trimq.admin.placement import Placement

    placement = await Placement.of(admin.session, topic)
    await _apply(placement, placement.moved(queue, to), yes, as_json)


async def _apply(placement: Placement, wanted: Mapping[int, str], yes: bool, as_json: bool) -> None:
    import trio

    owners, began = placement.owners, trio.current_time()
    if yes:
        await placement.change(wanted)
        await placement.check_route()
    older = {queue: sorted({each.bname for each in chain[:-1]}) for queue, chain in placement.chains.items()}
    if as_json:
        rows = [{"queue": q, "from": owners.get(q), "to": to, "older": older.get(q, [])} for q, to in wanted.items()]
        print_json({"topic": placement.topic, "done": yes, "queues": rows})
        return
    print_table(
        ["queue", "group", "moves to", "older messages in"],
        [
            [q, owners.get(q, "(new)"), "" if to == owners.get(q) else to, " ".join(older.get(q, ()))]
            for q, to in wanted.items()
        ],
    )
    new, moves = len(wanted) - len(owners), sum(wanted[queue] != owner for queue, owner in owners.items())
    if yes:
        echo(f"{new} created, {moves} moved, in {trio.current_time() - began:.2f} s")
    else:
        echo(f"{new} to create, {moves} to move" + (": pass --yes to apply" if new or moves else ""))


def print_retention(info: TopicInfo, as_json: bool) -> None:
    kept = {name: settings.retention for name, settings in info.brokers.items()}
    rows = [
        [name, it.age or "off", it.queue_size or "off", "on" if it.until_done else "off"] for name, it in kept.items()
    ]
    if as_json:
        print_json([dict(zip(("broker", "age", "queue_size", "until_done"), row, strict=True)) for row in rows])
    else:
        print_table(["broker", "age", "queue size", "until done"], rows)

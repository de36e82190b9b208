"""A dead letter is found by its id without reading the others."""

from __future__ import annotations

import pytest
import trio

import trimq
from trimq.sim import SimSettings, Simulation, simulate


@simulate(seeds=1, settings=SimSettings(nodes=1))
async def test_find_uses_the_key_index(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(message: trimq.Received) -> None:
        raise trimq.DeadLetter("no")

    async with sim.client() as mq:
        for body in "abc":
            await mq.send("orders", body)
        async with mq.pop("orders", group="billing", start=trimq.Start.FIRST) as consumer:
            with trio.move_on_after(2):
                await consumer.run(refuse)
        async with mq.admin.dead_letters("billing") as letters:
            _, *wanted = [letter async for letter in letters.read()]
            assert await letters.find("unknown") is None
            monkeypatch.setattr(letters, "read", None)
            assert await letters.find(wanted[0].id) == wanted[0]
            assert await letters.find_all([letter.id for letter in wanted]) == wanted

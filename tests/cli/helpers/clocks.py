"""Worlds whose machines each have a clock that a test can step."""

from dataclasses import dataclass, field, replace

from broker.env import Env
from tests.broker.helpers.tiering import WithTier
from tests.broker.support import LoopClock, World


class SetClock(LoopClock):
    """A wall clock that the test can step."""

    ahead_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.ahead_ms


@dataclass
class Machines(World):
    clocks: dict[str, SetClock] = field(default_factory=dict)

    def env(self, host: str = "10.0.0.1", boot_id: str = "") -> Env:
        return replace(super().env(host, boot_id), clock=self.clocks.setdefault(host, SetClock()), pid=7)


@dataclass
class TieredMachines(Machines, WithTier):
    pass

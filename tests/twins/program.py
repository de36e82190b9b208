"""What a program consists of. It is plain data, and its `repr` can be pasted into a test."""

from __future__ import annotations

import random
from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Any, Self

from broker.config import BrokerConfig

LEVEL = BrokerConfig().max_feature_level
ATTEMPTS = 3


def one_of(default: object, *others: object) -> Any:
    """Declare a field with the values that are drawn for it. Shrinking tries the default."""
    return field(default=default, metadata={"values": (default, *others)})


class Part:
    """A frozen dataclass whose fields are declared with `one_of`."""

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True, repr=False)(cls)

    @classmethod
    def draw(cls, rng: random.Random) -> Self:
        return cls(**{each.name: rng.choice(each.metadata["values"]) for each in fields(cls) if each.metadata})

    def changed_fields(self) -> dict[str, object]:
        values = {each.name: (getattr(self, each.name), each.default) for each in fields(self)}
        return {name: value for name, (value, default) in values.items() if default is MISSING or value != default}

    def with_default(self, name: str) -> Self:
        return replace(self, **{name: self.__dataclass_fields__[name].default})

    def __repr__(self) -> str:
        arguments = ", ".join(f"{name}={value!r}" for name, value in self.changed_fields().items())
        return f"{type(self).__name__}({arguments})"


class Layout(Part):
    """The cluster that a program starts with."""

    replication: str = one_of("single", "single", "raft", "raft", "sync")
    groups: int = one_of(1, 2, 2, 2, 3, 3)
    accounts: bool = one_of(False, False, False, True)
    level: int = one_of(LEVEL, *[LEVEL] * 12, 7, 6)


TASKS = ("task", "ordered task", "priority task")
UNORDERED = ("push", "pop")
ORDERED = ("ordered push", "ordered pop", "pop by key")
BY_KEY = ("ordered task", "pop by key", "lite")
BY_QUEUE = ("ordered push", "ordered pop")
BELOW_LEVEL_7 = {"ordered task": "task", "pop by key": "ordered pop", "push": "pop"}
"""Order per key needs level 7. So do holds, without which every rebalance of an unordered group repeats messages."""


class Service(Part):
    """A topic, and the consumer group that handles it."""

    mode: str = one_of(*TASKS, "task", "ordered task", *UNORDERED, *UNORDERED, *ORDERED, "lite")
    topic: str = one_of("automatic", "automatic", "automatic", "created", "in one group", "logical")
    concurrency: int = one_of(20, 20, 20, 2)
    timeout_s: int | None = one_of(None, None, None, 20)
    from_first: bool = one_of(False, True)
    in_app: bool = one_of(True, True, False)
    """Whether it is a handler of the `App`, or a consumer that the program opens itself."""
    by_pattern: bool = one_of(False, False, False, False, True)
    filtered: bool = one_of(False, False, False, True)
    has_output: bool = one_of(False, True)
    """Whether a task has results, or a handler has `to=`."""

    @property
    def is_task(self) -> bool:
        return self.mode in TASKS

    @property
    def is_ordered(self) -> bool:
        return self.mode in BY_KEY + BY_QUEUE

    def made_valid(self, layout: Layout) -> Service:
        """Return it without the options that its mode or the cluster does not have."""
        service = self
        if layout.level < 7:
            service = replace(service, mode=BELOW_LEVEL_7.get(self.mode, self.mode))
        if self.is_task or self.mode == "lite":
            service = replace(service, topic="automatic", from_first=False, by_pattern=False, filtered=False)
            service = replace(service, in_app=self.is_task)
        if service.topic == "logical" and layout.replication == "sync":
            service = replace(service, topic="created")
        if not service.in_app:
            service = replace(service, has_output=False)
        return service


class Step(Part):
    """An action or an event."""

    def fits(self, program: Program) -> bool:
        """Return whether the program's cluster and services have what it needs."""
        return True


@dataclass(frozen=True)
class Program:
    layout: Layout
    services: tuple[Service, ...]
    steps: tuple[Step, ...]
    seed: int = 0
    """Determines the timing of the network, the disks and the scheduler."""

    def service(self, number: int) -> Service:
        return self.services[number % len(self.services)]

    def topic(self, number: int) -> str:
        """Return the name of a service's topic and consumer group."""
        return f"orders{number % len(self.services)}"

    @property
    def topics(self) -> list[str]:
        return [self.topic(number) for number in range(len(self.services))]

    def has_job_states(self, service: Service) -> bool:
        """Return whether the brokers know exactly what has become of a service's jobs, because it is always popped."""
        may_change = not service.is_task and any(getattr(step, "changes_mode", False) for step in self.steps)
        return self.layout.level >= 8 and "push" not in service.mode and not may_change

    def is_valid(self) -> bool:
        has_valid_services = all(each == each.made_valid(self.layout) for each in self.services)
        return has_valid_services and all(step.fits(self) for step in self.steps)

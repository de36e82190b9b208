"""Programs that show the known differences. When its fault is fixed, a program moves to `test_regressions.py`."""

import pytest

from tests.spec.deployment import Setup
from tests.spec.known import KNOWN, strict
from tests.spec.program import Program, replay
from tests.spec.steps import (
    CheckLag,
    CreateTopic,
    DeleteTopic,
    Join,
    Redrive,
    Send,
    Wait,
)

ONE_QUEUE = CreateTopic(only_on="broker-a")
POP = Join(mode="pop")


def program(*steps, **setup):
    return Program(steps, Setup(**setup))


SHOWN = {
    "stranded-letter": (
        "lag",
        program(CreateTopic(), POP, Send(handling="reject"), Wait(), DeleteTopic(), Redrive(), CheckLag()),
    ),
}


@pytest.mark.parametrize("name", SHOWN)
def test_a_known_difference_still_exists(name):
    rule, shown = SHOWN[name]
    with strict([name]):
        violation = replay(shown).violation
    assert violation is not None, f"remove {name!r} from known.py"
    assert violation.rule == rule
    assert replay(shown).violation is None, f"it differs for another reason than this: {KNOWN[name]}"

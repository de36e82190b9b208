"""Programs that show the known differences. When its fault is fixed, a program moves to `test_regressions.py`."""

import pytest

from tests.spec.deployment import Setup
from tests.spec.job_steps import SendMany, SendSlow, StartWorker, TransferLeader
from tests.spec.known import KNOWN, strict
from tests.spec.program import Program, replay
from tests.spec.steps import (
    CheckLag,
    CreateTopic,
    DeleteTopic,
    Failover,
    Join,
    Leave,
    Redrive,
    Reset,
    Send,
    SendBatch,
    SendDelayed,
    Wait,
)

ONE_QUEUE = CreateTopic(only_on="broker-a")
POP = Join(mode="pop")


def program(*steps, **setup):
    return Program(steps, Setup(**setup))


SHOWN = {
    "orphaned-pop": ("attempts", program(ONE_QUEUE, POP, TransferLeader(), Leave(), Send(), Wait(), nodes=3)),
    "leave-uses-attempt": ("attempts", program(CreateTopic(), SendDelayed(), POP, Wait(seconds=1.7), Leave())),
    "leave-repeats": ("duplicate", program(ONE_QUEUE, Join(), SendBatch(handling="release once"), Leave())),
    "outcome-lost": ("outcome", program(ONE_QUEUE, SendMany(count=400), POP, Failover(), nodes=3)),
    "retention-drops-retry": (
        "lost",
        program(CreateTopic(kind="limited"), StartWorker(), SendSlow(handling="fail once", takes=12), Wait(seconds=15)),
    ),
    "reset-needs-idle-member": (
        "order",
        program(ONE_QUEUE, *[SendSlow(key="k1", takes=2)] * 3, StartWorker(mode="pop-ordered"), Reset()),
    ),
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

"""Programs whose twins once differed."""

import pytest

from tests.twins.actions import AddGroup, Backlog, Configure, Deploy, Pause, Redrive, Send, SendTwice, UpdateTable, Wait
from tests.twins.events import (
    AddQueues,
    AddWorker,
    BackUpAndRestore,
    DeleteTopic,
    LoseLeader,
    Outage,
    Promote,
    ResetConnections,
    RestartNameServers,
    RollingRestart,
    SlowDisks,
)
from tests.twins.program import Layout, Program, Service
from tests.twins.verdict import judge

ONE, TWO, THREE = Layout(), Layout(groups=2), Layout(groups=3)
TASK, ORDERED_TASK, PUSH, POP_BY_KEY = Service(), Service("ordered task"), Service("push"), Service("pop by key")


def program(layout, services, *steps):
    return Program(layout, services if isinstance(services, tuple) else (services,), steps)


EXAMPLES = {
    "new topic misses a replica group": program(TWO, TASK, Outage(seconds=2), Wait(), Configure()),
    "senders create a deleted topic piecemeal": program(
        TWO, ORDERED_TASK, Send(count=8), DeleteTopic(after_s=0.5), Wait(), Send(count=20, apart_s=0.4)
    ),
    "producer keeps the queues that it has guessed": program(
        Layout("sync", groups=2),
        Service("pop", by_pattern=True),
        RollingRestart(),
        Send(count=3, sender="patient", apart_s=4),
        Wait(8),
        Send(count=8, sender="new", keys=1, apart_s=4),
        Wait(25),
        Send(sender="new"),
    ),
    "send creates a tasks deleted topic as a plain one": program(
        ONE, Service("priority task"), Send(), DeleteTopic(after_s=0.5), Wait(), Send(), Wait(), Deploy()
    ),
    "first send of a task needs every replica group": program(
        TWO, TASK, Outage(group=1, how="freeze", seconds=20), Wait(), Send(sender="new")
    ),
    "command fails in a short outage": program(TWO, TASK, Outage(how="stop", seconds=2), Wait(), Redrive()),
    "change that loses its leader is not repeated": program(
        Layout("raft"), TASK, LoseLeader(how="fail writes", seconds=6), Pause()
    ),
    "worker that starts in an outage changes no schedule": program(
        TWO, PUSH, Deploy(cron="0 0 1 1 *"), Outage(group=1, how="fail writes", seconds=100), Deploy()
    ),
    "restarted name server is believed": program(ONE, TASK, RestartNameServers(), Wait(0.3), Configure()),
    "send creates a second copy after a name servers restart": program(
        TWO,
        Service("push", topic="in one group"),
        Outage(seconds=20),
        Wait(),
        RestartNameServers(),
        Wait(3),
        Send(count=8, keys=0, sender="new"),
    ),
    "restarted name server moves the keys of other groups": program(
        THREE,
        POP_BY_KEY,
        Send(count=8),
        Wait(),
        Outage(seconds=100),
        Wait(),
        RestartNameServers(),
        Wait(65),
        Send(count=8, sender="new"),
    ),
    "new queues reorder an ordered task": program(
        ONE,
        ORDERED_TASK,
        Send(count=8),
        Wait(40),
        AddQueues(after_s=0.5),
        Wait(),
        Send(count=8, takes_s=12),
        Send(count=8, sender="new"),
    ),
    "key goes back and forth after new queues": program(
        ONE,
        POP_BY_KEY,
        Send(count=8),
        Wait(40),
        AddQueues(after_s=0.5),
        Wait(),
        Send(count=8, sender="new"),
        Send(count=8),
    ),
    "slow handler stops its queue at a rebalance": program(
        ONE, PUSH, Send(count=8, takes_s=100), AddWorker(after_s=0.5), Wait(3), Send(count=8)
    ),
    "push retry waits for the last push member": program(
        TWO,
        (Service("push", from_first=True), Service("pop", in_app=False)),
        Send(service=1, takes_s=100),
        Send(count=20, keys=0, behaviour="fails twice", apart_s=0.01),
        Wait(3),
        Deploy(workers=2, changes_mode=True),
    ),
    "new group gets more than its lag": program(ONE, PUSH, Send(count=8), Wait(8), AddGroup(first_by_pattern=True)),
    "lag omits a topic that was deleted": program(ONE, TASK, DeleteTopic(), Backlog(count=3, apart_s=0.4)),
    "lag counts the redriven letters of a deleted topic": program(
        THREE, TASK, Send(count=20, behaviour="is rejected"), DeleteTopic(), Redrive()
    ),
    "restore loses attempts and repeats finished jobs": program(
        ONE, TASK, Send(count=8, behaviour="fails twice"), BackUpAndRestore(after_s=2)
    ),
    "new master sends back a consumer that has lost nothing": program(
        Layout("sync"), Service("ordered push"), Send(takes_s=30), Promote(after_s=2), Promote(after_s=3)
    ),
    "job of a topic that is being deleted has moved": program(
        ONE, TASK, SlowDisks(), Send(count=8, takes_s=3, keys=3, apart_s=0.01), DeleteTopic(after_s=0.02)
    ),
    "deletion hides the topic that a send has created again": program(
        Layout("sync", groups=2),
        ORDERED_TASK,
        Send(count=20, keys=3, sender="new", apart_s=0.4),
        Wait(),
        DeleteTopic(),
        SendTwice(apart_s=0.003),
    ),
    "send overtakes those that wait for a tasks topic": program(
        TWO, ORDERED_TASK, Send(count=300, keys=1, sender="patient", apart_s=0.0002)
    ),
    "push handlers that end in a long outage run again": program(
        TWO, PUSH, Send(count=8, takes_s=12), Wait(), Outage(how="stop", seconds=100), Wait()
    ),
    "refused sends wait for their replica group": program(
        TWO, TASK, Send(), Wait(), Outage(group=1, how="fail syncs", seconds=20), Wait(6), Send(count=20, keys=0)
    ),
    "created topic is reported as failed during a promotion": Program(
        Layout("sync", groups=2),
        (Service("priority task"), Service("ordered pop", in_app=False)),
        (Deploy(2, (4, 1), "0 0 1 1 *"), Wait(0.05), Wait(), Promote(group=1), Wait(3), Wait(), UpdateTable()),
        seed=68467,
    ),
    "cancellation fails in a short outage": program(
        TWO, TASK, Outage(after_s=7, how="stop", seconds=5), Pause(count=3)
    ),
    "push retry is stored and also runs locally": program(
        Layout("raft"),
        PUSH,
        Send(count=8, takes_s=0.2, behaviour="fails twice"),
        LoseLeader(after_s=0.1, how="fail writes", seconds=6),
        Wait(),
    ),
    "failure of a lent message is not counted": program(
        TWO, PUSH, Send(count=4, takes_s=30, behaviour="fails twice"), Outage(after_s=5, how="power", seconds=40)
    ),
    "loan times out in an outage": Program(
        Layout(accounts=True),
        (Service("push", topic="in one group", has_output=True),),
        (
            Send(count=8, takes_s=30, apart_s=0.01),
            AddWorker(),
            Outage(after_s=0.02, group=None, how="fail writes", seconds=100),
        ),
        seed=68449,
    ),
    "idempotent sends create a deleted topic again": program(
        TWO,
        ORDERED_TASK,
        Send(count=8),
        DeleteTopic(after_s=0.5),
        Wait(),
        Send(count=8, idempotent=True),
        Wait(),
        Send(count=20, apart_s=0.01),
    ),
    "first send of a task meets a frozen leader": Program(
        Layout(replication="raft", level=7),
        (TASK,),
        (
            Send(service=1, takes_s=0.2, keys=1, sender="new", idempotent=True, delay_s=5, apart_s=4),
            Send(count=3),
            Wait(),
            LoseLeader(how="freeze", seconds=6),
            Wait(0.05),
            Send(count=20, sender="patient", idempotent=True),
        ),
        seed=74138,
    ),
    "a deletion fails while a name server restarts and a send creates the topic again": program(
        ONE,
        PUSH,
        Send(count=20, sender="patient", apart_s=0.4),
        Wait(),
        DeleteTopic(after_s=0.1),
        RestartNameServers(),
    ),
    "idempotent sends stay with the former queues": program(
        ONE,
        POP_BY_KEY,
        Send(count=1, idempotent=True),
        AddQueues(after_s=0.1),
        Wait(0.3),
        Send(count=20, keys=1, idempotent=True, sender="new", apart_s=0.4),
        Send(count=20, keys=1, sender="new", apart_s=0.4),
    ),
    "a pattern's consumer stops as it subscribes, and the lag ignores its filter": Program(
        Layout(groups=2, accounts=True),
        (Service("ordered pop", by_pattern=True, filtered=True),),
        (
            Send(count=3, takes_s=0.2, keys=1, sender="patient", by_level=True, apart_s=0.4),
            Wait(),
            ResetConnections(apart_s=1),
            Backlog(service=1, count=8, takes_s=0.2, delay_s=30, by_level=True),
            Wait(seconds=0.05),
        ),
        seed=75265,
    ),
    "a reconnection after a promotion sends the group back": program(
        Layout("sync"),
        Service("push", concurrency=2),
        Send(count=3, takes_s=60, keys=1),
        Wait(),
        Promote(),
        Wait(25),
        Send(count=8, keys=1),
        Wait(3),
        ResetConnections(times=3, apart_s=1),
        Wait(8),
    ),
}


@pytest.mark.parametrize("name", EXAMPLES)
def test_it_no_longer_happens(name):
    assert not judge(EXAMPLES[name]).new

"""Steps with handlers that never return: they hang, or kill their worker."""

from __future__ import annotations

import trio

from tests.spec.job_steps import JOB_STEPS
from tests.spec.model import MAX_ATTEMPTS, Message, Subscription, Violation
from tests.spec.stage import Stage, encode
from tests.spec.steps import OnGroup, Sending, one_of, step
from tests.spec.workers import Worker


@step(4, JOB_STEPS)
class SendHanging(Sending):
    """Send a message that fails by exceeding the time limit. A member that has no limit fails it at once."""

    handling: str = one_of("fail once", "fail once", "fail always")

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        message = self.message(stage, hangs=True)
        await self.expect(stage, [message], lambda: producer.send(encode(message)))


@step(2, JOB_STEPS)
class SendPoison(OnGroup):
    """Send a message that kills this group's workers, between two others. Restart them until it is a dead letter."""

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        has_workers = isinstance(stage.members.get(sub.group), Worker) and sub.mode != "broadcast"
        return has_workers and stage.can_feed(sub)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        await stage.settle(sub)
        poison = await self._send(stage, sub)
        deaths, most = 0, MAX_ATTEMPTS + 2  # two crashes make it a suspect

        async def undecided() -> str:
            if not stage.poisoned(sub) and stage.model.may_be_dead(sub.owed[poison.number]):
                await stage.letters_difference(sub)
            if poison.number in sub.letters or stage.poisoned(sub):
                return ""
            return f"{sub.group} has neither run nor dead-lettered {poison} after {deaths} crashes"

        while True:
            await stage.eventually("lost", undecided)
            if poison.number in sub.letters:
                break
            for worker in stage.poisoned(sub):
                deaths += 1
                await stage.restart_worker(sub, worker, killed_by=poison)
            if deaths > most:
                raise Violation("poison", f"{poison} has killed {deaths} workers of {sub.group}")
        if deaths < MAX_ATTEMPTS:
            raise Violation("poison", f"{poison} is a dead letter of {sub.group} after {deaths} crashes")
        poison.kills = None
        stage.model.reached["killed workers"] += deaths

    async def _send(self, stage: Stage, sub: Subscription) -> Message:
        await trio.sleep(0.2)  # until the outcomes of earlier messages are confirmed
        key = None if stage.model.topics[sub.source].kind == "priority" else "k1"
        await stage.feed(sub, key=key, takes=0.3)
        poison = await stage.feed(sub, key=key, kills=sub.group)
        await stage.feed(sub, key=key, takes=0.3)
        return poison

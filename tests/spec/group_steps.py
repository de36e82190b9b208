"""Steps that use a consumer group's settings, and the features that decide which message it gets next."""

from __future__ import annotations

import trio

from tests.spec.job_steps import JOB_STEPS
from tests.spec.model import GRPC, LITE, LITE_EXPIRATION_S, Subscription, Topic, Violation
from tests.spec.stage import Stage
from tests.spec.steps import LITE_STEPS, OnGroup, OnTopic, Restart, one_of, step

RETRY_POLICIES = {
    (11, 2): {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [11_000, 2_000]}},
    (2, 4): {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 2_000, "max": 8_000, "multiplier": 2}},
}
"""By the delays that they set after the first and the second attempt. 11 s is longer than every default."""
POLICY_LAG_S = 5
"""trimq's consumers apply a new retry policy within this time."""


@step(3, JOB_STEPS)
class Pause(OnGroup):
    """Pause a group, send it a message, and resume it."""

    restart: bool = one_of(False, False, True)

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return super().suits(sub, stage) and sub.online and stage.can_feed(sub)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        await (await stage.operator()).admin.update_group(self.group, enabled=False)
        await stage.followers_current()
        stage.model.pause(sub)
        await stage.feed(sub)
        if self.restart:
            await Restart().run(stage)
        await trio.sleep(2)
        stage.model.resume(sub)
        await (await stage.operator()).admin.update_group(self.group, enabled=True)
        stage.model.reached["pauses"] += 1


@step(3, JOB_STEPS)
class Clone(OnGroup):
    """Copy the offsets of a group, whose members stop first, to a new group. Then start a member of that."""

    to: str = one_of("billing_eu", "billing", "billing_orders")

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        is_new = self.to not in stage.model.subscriptions
        return is_new and super().suits(sub, stage) and sub.mode not in LITE and stage.can_feed(sub)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        if sub.online:
            await stage.leave(self.group)
        await stage.feed(sub)
        clone = stage.model.clone(sub, self.to)
        await stage.run("admin", "cloneGroupOffset", "-s", self.group, "-d", self.to, "-t", sub.source)
        await stage.rejoin(clone)
        stage.model.reached["clones"] += 1


@step(3, JOB_STEPS)
class SetRetryDelays(OnGroup):
    """Give a group a retry policy, and a message that fails. Its handlers then no longer choose their own delay."""

    delays: tuple[int, int] = one_of(*RETRY_POLICIES)

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return super().suits(sub, stage) and sub.mode not in GRPC and stage.can_feed(sub)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        sub.retry_delays = ()
        settings = {"groupRetryPolicy": RETRY_POLICIES[self.delays]}
        await (await stage.operator()).admin.update_group(self.group, settings=settings)
        await trio.sleep(POLICY_LAG_S)
        sub.retry_delays = self.delays
        await stage.feed(sub, handling="fail always")


@step(6, JOB_STEPS)
class SendPriorities(OnGroup):
    """Give an idle pop group a backlog in ascending priority. One member must get it in the opposite order."""

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        if sub.mode not in ("pop", "grpc") or not stage.can_feed(sub):
            return False
        topic = stage.model.topics[sub.source]
        return topic.kind == "priority" and topic.queues > 1

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        if sub.online:
            await stage.leave(self.group)
        _, producer = await stage.sender(fresh=True)
        queues = await producer.queues(sub.source)
        ascending = [queue for queue in queues if queue.group == queues[0].group]
        backlog = [(await stage.feed(sub, queue=queue)).number for queue in ascending]
        await stage.rejoin(sub)
        await stage.settle(sub)
        got = [number for number in dict.fromkeys(sub.handled) if number in backlog]
        if got != backlog[::-1]:
            raise Violation("priority", f"{sub.group} got the messages {got}, not {backlog[::-1]}")
        stage.model.reached["priorities"] += 1


@step(1, LITE_STEPS)
class ExpireLiteTopics(OnTopic):
    """Let all lite topics of a parent expire. They keep their expiration."""

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind == "lite" and not topic.expires_lite_topics and not stage.model.drained

    async def run(self, stage: Stage) -> None:
        topic = stage.model.topics[self.topic]
        topic.expires_lite_topics = True
        change = "+message.type=LITE,+lite.topic.expiration=1"
        await stage.run("admin", "updateTopic", "-t", self.topic, "-r", topic.queues, "-w", topic.queues, "-a", change)
        topic.layout += 1  # the command extends it to all replica groups
        await stage.routes_changed()
        await trio.sleep_until(max([0, *(message.visible_by for message in topic.messages)]))
        await trio.sleep(LITE_EXPIRATION_S + 10)
        stage.model.expire_lite_topics(topic)

"""The model of the specification: which messages must be delivered to which subscription.

It uses plain dictionaries and lists, and imports nothing from trimq. Steps report their requests and consumers report
their deliveries. A method raises `Violation` when a report contradicts the model.

A subscription is *owed* a message (a `Debt`) until it is acknowledged, dead-lettered, expired or deleted. It
*tolerates* a delivery where trimq guarantees only at-least-once (`tolerances.py`). Nothing else may be delivered.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from math import inf

from tests.spec.tolerances import (
    AT_THE_START,
    COMMITTED_OFFSET,
    IDLE_S,
    REMOVED,
    RESET,
    SECOND_COPY,
    TIMED_OUT,
    UNCOMMITTED,
    UNCONFIRMED,
    Allowance,
    Tolerance,
)

MAX_ATTEMPTS = 3
RETENTION_S = 5
"""The age limit of a topic of kind "limited"."""
RACE_S = 0.1
"""Two events this close may take effect in either order."""
TIMER_LAG_S = 3.0
"""A delayed message is in its queue at most this long after it is due."""
COMMIT_S = 5.0
"""A push member commits this often."""
BURIAL_S = 1.0
"""A gRPC member fails a message by hiding it for this long. Only then can the broker make it a dead letter."""
LITE_EXPIRATION_S = 60
RETRY_S = 1.0
"""The delay that handlers ask for. No retry policy has a shorter one."""
PREFETCH_S = 1.0
"""A pop member releases a message that no handler has taken within this time."""
NOTICE_S = 2.0
"""A push member or an ordered pop member stops within this time when its topic is deleted."""
PATTERN_CHECK_S = 3.0
"""A member with a pattern checks this often which topics match."""

LITE = ("lite", "grpc-lite")
LITE_TOPICS = ("k1", "k2")
"""In a topic of kind "lite", a message's key is its lite topic."""
ORDERED = ("ordered", "pop-ordered", "pop-key", "grpc-fifo", *LITE)
PUSH = ("push", "ordered", "broadcast")
"""Modes that commit offsets periodically and retry some messages in memory."""
GRPC = ("grpc", "grpc-fifo", "grpc-lite")


class Violation(AssertionError):
    """The cluster and the model differ. `rule` names the check."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


@dataclass(eq=False)
class Topic:
    """One incarnation of a topic: a recreated topic is another object."""

    name: str
    kind: str
    queues: int
    only_on: str | None = None
    """The only replica group in which it was created."""
    layout: int = 0
    """Incremented when order keys may move to other queues."""
    messages: list[Message] = field(default_factory=list)
    table: dict[str, Message] = field(default_factory=dict)
    young: bool = True
    """Whether all its queues still start at offset 0."""
    deleted: bool = False
    expires_lite_topics: bool = False


@dataclass(eq=False)
class Message:
    number: int
    topic: Topic
    tag: str = "red"
    key: str | None = None
    text: str = ""
    handling: str = "ack"
    """How consumers treat it: "ack", "fail once", "fail always", "reject" or "release once"."""
    takes: float = 0
    """How long a worker's handler runs."""
    hangs: bool = False
    """A worker that has a time limit fails it by exceeding that."""
    kills: str | None = None
    """The group whose workers it kills."""
    sent_at: float = 0
    stored_at: float = 0
    """The same, or the time of its last redrive to its topic."""
    lite_expired: bool = False
    tombstone: bool = False
    due: float = -inf
    visible_by: float = -inf
    """The message enters its queue between `due` and this time."""
    awaits_check: bool = False
    expires: float = inf
    kept_until: float = inf
    """After this time, retention, compaction or an operator may have removed the message."""
    dropped: bool = False
    """The message is kept for the subscriptions that are owed it, but new ones may not receive it."""
    sequence: tuple[str, int] | None = None
    """Messages with the same (key, layout) are delivered in order."""
    copies: int = 0
    """How often it was redriven to its topic."""
    hidden: bool = False
    """Its queue may have been closed for reading, and may be opened again."""

    @property
    def irregular(self) -> bool:
        return self.hidden or self.copies > 0

    def __str__(self) -> str:
        return f"message {self.number} of {self.topic.name}"


@dataclass
class Debt:
    message: Message
    lowest: int = 1
    highest: int = 1
    """The range of the next delivery's attempt number. It widens when a delivery may have been lost."""
    in_order: bool = True
    seen: bool = False
    released: bool = False
    is_retry: bool = False
    """Whether it has failed under an unordered member, so that it does not wait in its queue."""
    redriven: bool = False
    not_before: float = -inf
    """The end of the retry delay that the group's policy has set."""
    fetched_after: float = field(default=-inf, compare=False)
    """No member can have fetched the next delivery before this time."""

    @property
    def is_in_retry_topic(self) -> bool:
        return self.is_retry or self.redriven


@dataclass(eq=False)
class Run:
    """A delivery whose handler has not returned yet."""

    sub: Subscription
    message: Message
    debt: Debt | None
    """None if the delivery is only tolerated."""
    attempt: int
    allowance: Allowance | None
    """The allowance that it has used up."""
    may_be_stale: bool = False
    """Whether it may be from before a reset, so that its outcome has no effect."""


@dataclass(frozen=True)
class Outcome:
    at: float
    number: int
    action: str


@dataclass
class Subscription:
    group: str
    source: str
    """A topic name or a pattern."""
    tag: str | None
    start: str
    mode: str = "push"
    online_since: float | None = None
    owed: dict[int, Debt] = field(default_factory=dict)
    tolerated: dict[int, list[Allowance]] = field(default_factory=dict)
    """The unused allowances of every message that has had one."""
    active_at: float = 0
    """The time of its last delivery, or of the last event that may cause one."""
    busy_since: float = -inf
    """The start of the first handler after its last break."""
    letters: list[int] = field(default_factory=list)
    """Dead letters that were not redriven."""
    buried_at: dict[int, float] = field(default_factory=dict)
    """When each message has last been added to `letters`."""
    doubtful_letters: Counter[int] = field(default_factory=Counter)
    """Those of `letters` that may be missing, because the delivery may have ended before its outcome was stored."""
    spare_letters: Counter[int] = field(default_factory=Counter)
    """Dead letters that may exist besides `letters`, because a copy that is not owed may have lost its last attempt."""
    used_attempts: Counter[int] = field(default_factory=Counter)
    """The most attempts that a tolerated copy of each message may have used."""
    handled: list[int] = field(default_factory=list)
    finished_at: dict[int, float] = field(default_factory=dict)
    """When the last handler of each message has returned."""
    outcomes: list[Outcome] = field(default_factory=list)
    """What the handlers of the current members have returned."""
    burials: dict[int, float] = field(default_factory=dict)
    """The times at which the messages that a gRPC member has failed in their last attempts become dead letters."""
    running: list[Run] = field(default_factory=list)
    crashes: int = 0
    lost_attempts: int = 0
    """How many attempts may have been used, by all its messages together, without a report from a handler."""
    skipped: int = 0
    """Messages that are not owed, but count as lag until a member has read past them."""
    unconfirmed: bool = False
    """Its topic was recreated and no member has read the new one, so the cluster may have no start offset for it."""
    lite_topics: set[str] = field(default_factory=lambda: set(LITE_TOPICS))
    """The lite topics that its member subscribes to. Messages of the others stay owed until it subscribes to them."""
    arriving: set[int] = field(default_factory=set)
    """Messages that may have been in flight to the member when it unsubscribed."""
    resetting_until: float = -inf
    """Until then, a delivery may be from before a reset or a seek."""
    paused_after: float = inf
    """While it is paused, the number of the last message that it may have fetched."""
    paused_at: float = inf
    retry_delays: tuple[float, ...] = ()
    """The delays of its retry policy. Without one, handlers choose the delay."""

    @property
    def online(self) -> bool:
        return self.online_since is not None

    def reads(self, topic: Topic) -> bool:
        return fnmatchcase(topic.name, self.source) and (self.mode not in LITE or topic.kind == "lite")

    def wants(self, message: Message) -> bool:
        return self.mode not in LITE or message.key in self.lite_topics

    def tolerate(self, numbers: Iterable[int], why: Tolerance, until: float = inf, in_order: bool = True) -> None:
        """Allow one more delivery for each time that a number is listed."""
        for number in numbers:
            self.tolerated.setdefault(number, []).append(Allowance(why, until, in_order))

    def forgive(self, numbers: Iterable[int], why: Tolerance) -> None:
        """Mark these messages as no longer owed, but still tolerated."""
        for number in list(numbers):
            self.cancel(number)
            self.tolerate([number], why)

    def cancel(self, number: int) -> Debt | None:
        """End a debt without an outcome, and return it. Lost deliveries may already have made it a dead letter."""
        debt = self.owed.pop(number, None)
        if debt is not None:
            self.note_attempts(number, debt.highest - 1)
            if debt.highest > MAX_ATTEMPTS:
                self.spare_letters[number] += 1
        return debt

    def note_attempts(self, number: int, used: int) -> None:
        self.used_attempts[number] = max(self.used_attempts[number], used)

    def doubt_letter(self, number: int) -> None:
        """Allow one more of this message's dead letters to be missing."""
        if self.doubtful_letters[number] < self.letters.count(number):
            self.doubtful_letters[number] += 1


class Model:
    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.log: Callable[[str], None] = lambda line: None
        self.topics: dict[str, Topic] = {}
        self.messages: dict[int, Message] = {}
        self.subscriptions: dict[str, Subscription] = {}
        self.replica_groups = ["broker-a", "broker-b"]
        self.drained: list[str] = []
        self.revoked: list[str] = []
        """Topics to which the producer's account may not send."""
        self.disturbed = False
        """A machine is failing or recovering, so any response may be lost."""
        self.reached: Counter[str] = Counter()
        """How often each situation was reached, and each tolerance was used."""
        self._failure = (-inf, -inf)
        """The start and the end of the latest failure."""
        self._numbers = 0
        self._waiting: list[Message] = []

    # Topics

    def create_topic(self, name: str, kind: str, queues: int, only_on: str | None = None) -> None:
        self.topics[name] = Topic(name, kind, queues, only_on, young=kind not in ("limited", "compacted"))

    def begin_deletion(self, name: str) -> None:
        """Record that a topic may be gone from now on. Call `delete_topic` when it is."""
        topic = self.topics[name]
        for message in self.messages.values():
            if message.topic is topic:
                message.kept_until = self.now()
        for sub in self._readers(topic):
            self._doubt_recent_letters(sub, topic)

    def delete_topic(self, name: str) -> None:
        topic = self.topics.pop(name)
        topic.deleted = True
        messages = [message for message in self.messages.values() if message.topic is topic]  # also purged ones
        for sub in self._readers(topic):
            until = self.now() + self._held_for(sub)
            for message in messages:
                copies = len(sub.tolerated.pop(message.number, ()))
                if sub.cancel(message.number):
                    copies += 1
                may_be_fetched = sub.online and message.due < self.now() + RACE_S
                if may_be_fetched:
                    sub.tolerate([message.number] * copies, REMOVED, until)
            sub.unconfirmed = sub.source == name

    def purge(self, name: str) -> None:
        """Delete the messages in the topic's queues. Delayed messages and pending retries remain."""
        topic = self.topics[name]
        topic.young = False
        for sub in self._readers(topic):
            self._doubt_recent_letters(sub, topic)
        purged = [message for message in topic.messages if message.due < self.now() + RACE_S]
        for message in purged:
            certain = self._visible(message)
            message.kept_until = self.now()
            if certain:
                topic.messages.remove(message)
            for sub in self._readers(topic):
                debt = sub.cancel(message.number)
                if debt and (sub.online or not certain or debt.redriven or debt.highest > 1 or not debt.in_order):
                    sub.tolerate([message.number], REMOVED)

    def let_go(self, topic: Topic, *, hidden: bool = False) -> None:
        """Record that the cluster dropped some fully consumed queues. Existing debts remain."""
        topic.young = False
        for sub in self._readers(topic):
            if hidden and sub.mode == "broadcast":  # the cluster does not track its offsets
                sub.forgive([number for number, debt in sub.owed.items() if debt.message.topic is topic], REMOVED)
        for message in topic.messages:
            if message.due < self.now() + RACE_S:
                message.hidden |= hidden
                message.sequence = None
                message.dropped = True

    def expire_lite_topics(self, topic: Topic) -> None:
        """Record that all lite topics of a parent have been idle for longer than their expiration."""
        for message in topic.messages:
            message.lite_expired = True
            for sub in self._readers(topic):
                debt = sub.owed.get(message.number)
                if sub.mode in LITE and debt is not None:
                    sub.cancel(message.number)
                    self.reached["expired lite messages"] += 1
                    if debt.redriven:  # its copy is in a retry topic
                        sub.tolerate([message.number], REMOVED)

    # Sends

    def new_message(self, name: str, *, keeps_order: bool = True, **fields: object) -> Message:
        self._numbers += 1
        topic = self.topics.get(name) or Topic(name, "plain", 0, deleted=True)
        message = Message(self._numbers, topic, **fields)
        if message.key is not None and keeps_order and message.due == -inf:
            message.sequence = (message.key, topic.layout)
        message.visible_by = message.due + TIMER_LAG_S
        if topic.kind == "limited":
            message.kept_until = self.now() + RETENTION_S - RACE_S
        return message

    def refusal(self, message: Message) -> str:
        """Return the reason why the cluster must refuse this message, or "" if it must accept it."""
        topic = message.topic
        if topic.deleted:
            return "the topic does not exist"
        if topic.name in self.revoked:
            return "the account may not send to the topic"
        if "\x01" in message.text:
            return "a property holds a separator"
        if topic.kind == "compacted" and (message.key is None or message.expires < inf):
            return "a compacted topic needs a key and takes no time to live"
        return ""

    def store(self, message: Message) -> None:
        """Record a message. Call this before sending it, because a delivery can arrive before the receipt."""
        self.log(f"{self.now():8.3f}     {message}")
        self.messages[message.number] = message
        message.sent_at = message.stored_at = self.now()
        message.topic.messages.append(message)
        for sub in self._readers(message.topic):
            self._offer(sub, message)

    def confirm(self, message: Message) -> None:
        """Record that the send succeeded."""
        if message.topic.kind == "compacted":
            if older := message.topic.table.get(message.key):
                older.kept_until = self.now()
            message.topic.table[message.key] = message

    def withdraw(self, message: Message) -> None:
        """Record that the send was refused or recalled. The message must never be delivered, before or after."""
        del self.messages[message.number]
        if message in message.topic.messages:
            message.topic.messages.remove(message)
        for sub in self.subscriptions.values():
            if message.number in sub.handled:
                raise Violation("refusal", f"{sub.group} got {message}, which was refused or recalled")
            sub.owed.pop(message.number, None)
            sub.tolerated.pop(message.number, None)

    # Subscriptions

    def join(self, group: str, source: str, tag: str | None, start: str, mode: str) -> Subscription:
        sub = self.subscriptions.get(group)
        if sub is None:
            sub = self.subscriptions[group] = Subscription(group, source, tag, start, mode if mode in LITE else "push")
            for topic in filter(sub.reads, self.topics.values()):
                # RocketMQ's rule (docs/internals/protocol.md, 3.6): a pop reads a young queue from its first message.
                by_age = start == "last" and mode not in PUSH and source == topic.name
                self._start(sub, topic, "first" if by_age else start)
                if by_age and not topic.young:
                    sub.forgive(self._owed_by_now(sub), AT_THE_START)
        elif sub.unconfirmed and mode in GRPC and mode not in LITE:  # gRPC cannot start at the first message
            sub.forgive(sub.owed, AT_THE_START)
        if sub.unconfirmed and sub.start == "last":
            sub.forgive(self._owed_by_now(sub), AT_THE_START)
        self._touch(sub)
        if mode not in PUSH:
            self._forget_delays(sub)
        sub.mode, sub.online_since, sub.unconfirmed = mode, self.now(), False
        return sub

    def _owed_by_now(self, sub: Subscription) -> list[int]:
        return [number for number, debt in sub.owed.items() if debt.message.due < self.now() + 1]

    def leave(self, group: str, *, crashed: bool = False, polling: bool = True) -> None:
        """Record that the group's last member has gone."""
        sub = self.subscriptions[group]
        self.member_left(sub, crashed=crashed, polling=polling)
        if sub.unconfirmed and sub.start == "last":
            sub.forgive(sub.owed, AT_THE_START)
        sub.online_since, sub.outcomes = None, []
        for allowances in sub.tolerated.values():  # those with a deadline are for what its members had in memory
            allowances[:] = [kept for kept in allowances if kept.until == inf]
        if sub.mode == "broadcast":
            del self.subscriptions[group]

    def member_left(self, sub: Subscription, *, crashed: bool, polling: bool = True) -> None:
        self._touch(sub)
        if crashed:
            self._lose_outcomes(sub)
            sub.crashes += 1
        if crashed or sub.mode in GRPC:
            self._lose_attempts_of_copies(sub)
        if sub.mode in GRPC:  # a message may be in the response to each poll that is cancelled
            lost = [debt for debt in sub.owed.values() if crashed or polling or debt.seen or debt.message.due > -inf]
            self._lose_attempts(sub, lost, len(self.replica_groups))
        elif crashed and (sub.mode not in PUSH or sub.crashes > 2):  # the one message whose start it has reported
            self._lose_attempts(sub, sub.owed.values(), 1)
        for debt in sub.owed.values():
            if crashed or debt.seen:
                debt.in_order &= sub.mode in ORDERED

    def _lose_attempts(self, sub: Subscription, debts: Iterable[Debt], most: int) -> None:
        """Record that up to `most` of these messages may have used an attempt."""
        for debt in (lost := list(debts)):
            debt.highest += 1
        sub.lost_attempts += min(most, len(lost))

    def _lose_attempts_of_copies(self, sub: Subscription) -> None:
        """Record that each tolerated copy may have used an attempt. After its last, it is a dead letter."""
        for number, allowances in sub.tolerated.items():
            if not allowances:
                continue
            sub.used_attempts[number] += 1
            if sub.used_attempts[number] >= MAX_ATTEMPTS:
                sub.spare_letters[number] = max(sub.spare_letters[number], len(allowances))

    def member_joined(self, sub: Subscription) -> None:
        self._touch(sub)

    def member_killed(self, sub: Subscription, poison: Message) -> None:
        """Record that a message has killed a member. That uses no attempt of any other message."""
        self._touch(sub)
        self._lose_outcomes(sub)
        sub.crashes += 1
        self._lose_attempts(sub, [sub.owed[poison.number]], 1)

    def _forget_delays(self, sub: Subscription) -> None:
        """Record that the retry delays that push members keep in memory end. Only a hand-over continues them."""
        for debt in sub.owed.values() if sub.mode in PUSH else ():
            if not debt.is_retry:
                debt.not_before = -inf

    def pause(self, sub: Subscription) -> None:
        """Record that the group must get no message that is sent from now on, and trimq's members none at all."""
        sub.paused_after, sub.paused_at = self._numbers, self.now()

    def resume(self, sub: Subscription) -> None:
        sub.paused_after = sub.paused_at = inf

    def clone(self, source: Subscription, group: str) -> Subscription:
        """Record a new group that is owed what one that is offline is, but not its retries."""
        clone = self.subscriptions[group] = Subscription(group, source.source, source.tag, source.start, source.mode)
        clone.skipped = source.skipped
        unread = {number: debt for number, debt in source.owed.items() if debt == Debt(debt.message)}
        clone.owed = {number: replace(debt) for number, debt in source.owed.items() if not debt.is_in_retry_topic}
        for number, allowances in source.tolerated.items():
            clone.tolerated[number] = list(allowances)
        if source.mode in LITE and (len(unread) < len(source.owed) or any(source.tolerated.values())):
            clone.tolerate({*self._finished_late(source), *source.owed} - unread.keys(), COMMITTED_OFFSET)
        return clone

    def toggle_lite_topic(self, sub: Subscription, name: str) -> None:
        self._touch(sub)
        sub.lite_topics ^= {name}
        sub.arriving |= {*sub.owed, *sub.tolerated} if sub.online else set()

    def seek(self, sub: Subscription, name: str, to: str) -> None:
        """Move the group to one end of a lite topic."""
        self._touch(sub)
        sub.resetting_until = inf
        self._end_last_attempts(sub, [number for number in sub.burials if self.messages[number].key == name])
        self._doubt_recent_letters(sub, self.topics[sub.source])
        for message in self.topics[sub.source].messages:
            if message.key == name:
                if not self._visible(message) or (message.number in sub.owed and sub.wants(message)):
                    sub.tolerate([message.number], RESET)
                if message.due < self.now() + 1:
                    debt = sub.cancel(message.number)
                    if debt and (debt.redriven or not debt.in_order):
                        sub.tolerate([message.number], RESET, in_order=not debt.is_in_retry_topic)
                    if to == "first":
                        self._offer(sub, message)
                    if to == "first" and message.dropped:
                        sub.forgive([message.number], REMOVED)
        sub.lite_topics.add(name)

    def reset(self, group: str, name: str, to: str) -> None:
        """Move the group to one end of the topic. Retries that are waiting may still arrive."""
        sub, topic = self.subscriptions[group], self.topics[name]
        self._touch(sub)
        sub.resetting_until = inf
        self._end_last_attempts(sub, sub.burials)
        self._doubt_recent_letters(sub, topic)
        for number, debt in list(sub.owed.items()):
            if debt.message.topic is topic:
                sub.cancel(number)
                if debt.seen or debt.redriven or debt.highest > 1 or not debt.in_order or sub.online:
                    sub.tolerate([number], RESET, in_order=not debt.is_in_retry_topic)
        self._start(sub, topic, to)

    def reset_confirmed(self, sub: Subscription) -> None:
        """Record that a reset or a seek has returned."""
        sub.resetting_until = self.now() + RACE_S

    def _end_last_attempts(self, sub: Subscription, numbers: Iterable[int]) -> None:
        """Record that a reset has ended the leases in `burials`, so these messages do not become dead letters."""
        for number in list(numbers) if sub.mode in ORDERED else ():  # the others are in a retry topic
            due = sub.burials.pop(number)
            if due > self.now() + RACE_S and number in sub.letters:
                sub.letters.remove(number)
            elif due > self.now() - RACE_S:
                sub.tolerate([number], RESET)

    def _start(self, sub: Subscription, topic: Topic, start: str) -> None:
        for message in topic.messages:
            if start == "first" or message.due > self.now() + 1:
                self._offer(sub, message)
                if message.dropped:
                    sub.forgive([message.number], REMOVED)
            elif message.irregular or not self._visible(message):
                sub.tolerate([message.number] * (1 + message.copies), AT_THE_START)

    def _offer(self, sub: Subscription, message: Message) -> None:
        is_in_no_lite_topic = sub.mode in LITE and (message.key is None or message.lite_expired)
        if message.tombstone or sub.tag not in (None, message.tag) or is_in_no_lite_topic:
            sub.skipped += 1
            return
        sub.tolerate([message.number] * message.copies, SECOND_COPY)
        if message.hidden:
            sub.tolerate([message.number], REMOVED)
        if sub.unconfirmed and sub.start == "last" and not sub.online:
            sub.tolerate([message.number], AT_THE_START)
        else:
            sub.owed[message.number] = debt = Debt(message, fetched_after=self.now())
            if self.disturbed and sub.online:
                self._lose_response(sub, [debt])

    # Deliveries

    def deliver(self, group: str, number: int, attempt: int, topic: str, tag: str | None, text: str) -> str:
        """Check a delivery that takes no time, and return the consumer's next action as `end` does."""
        return self.end(self.begin(group, number, attempt, topic, tag, text))

    def begin(self, group: str, number: int, attempt: int, topic: str, tag: str | None, text: str) -> Run:
        """Check a delivery whose handler starts now."""
        sub, message, now = self.subscriptions[group], self.messages.get(number), self.now()
        self.log(f"{now:8.3f}     {group} gets message {number}, attempt {attempt}")
        if message is None:
            raise Violation("phantom", f"{group} got message {number}, which was refused, recalled or rolled back")
        if (topic, tag, text) != (message.topic.name, message.tag, message.text):
            raise Violation("content", f"{group} got {message} as {(topic, tag, text)}")
        if now < message.due - RACE_S:
            raise Violation("early", f"{group} got {message} {message.due - now:.1f} s before it was due")
        if number > sub.paused_after:
            raise Violation("paused", f"{group} got {message}, which was sent while the group was paused")
        if now > sub.paused_at + RACE_S and sub.mode not in GRPC:
            raise Violation("paused", f"{group} started {message} while the group was paused")
        self._touch(sub)
        debt = sub.owed.get(number)
        allowance = next((found for found in sub.tolerated.get(number, ()) if found.until > now), None)
        if debt is None and allowance is None:
            if message.topic.deleted:
                raise Violation("deleted", f"{group} got {message}, whose topic was deleted")
            raise Violation("duplicate" if number in sub.handled else "not owed", f"{group} got {message}")
        if self._has_had_a_break(sub):
            sub.busy_since = now
        fetched_after = self._earliest_fetch(sub, debt if allowance is None else None)
        if message.expires + RACE_S < fetched_after:
            raise Violation("expired", f"{group} got {message}, which expired before it can have been fetched")
        if not sub.wants(message) and number not in sub.arriving:
            raise Violation("not subscribed", f"{group} got {message} of the lite topic {message.key}")
        if debt is not None and allowance is not None and now < sub.resetting_until and self._overtaken(sub, debt):
            debt = None  # it continues the order from before the reset
        copy = next((found for found in sub.tolerated.get(number, ()) if not found.in_order), None)
        if debt is not None and copy is not None and self._overtaken(sub, debt):
            debt, allowance = None, copy  # a retry from before the reset. The original is still owed, and in order
        sub.unconfirmed &= message.topic.deleted
        sub.handled.append(number)
        sub.note_attempts(number, attempt - 1)
        if debt is None:
            sub.tolerated[number].remove(allowance)
            self.reached[allowance.tolerance.name] += 1
        elif violation := self._irregularity(sub, debt, attempt):
            if allowance is None:
                raise violation
            self.reached[allowance.tolerance.name] += 1  # the copy that ends last uses the allowance up
        elif attempt > debt.lowest:
            self.reached[TIMED_OUT.name] += 1
            sub.lost_attempts -= attempt - debt.lowest
            debt.lowest = attempt
        if debt is not None and -inf < debt.not_before <= now + RACE_S:
            self.reached["retry delays"] += 1
        if debt is not None and (earlier := self._overtaken(sub, debt)):
            raise Violation("order", f"{group} got {message} before message {earlier.number} of the same key")
        self.reached["concurrent handlers"] += bool(sub.running)
        run = Run(sub, message, debt, attempt, allowance if debt is None else None)
        run.may_be_stale = allowance is not None and now < sub.resetting_until
        sub.running.append(run)
        return run

    def _earliest_fetch(self, sub: Subscription, debt: Debt | None) -> float:
        """Return the earliest time at which a broker can have handed out a delivery that starts now.

        `debt` is None if it may be a tolerated copy.
        """
        earliest = sub.online_since
        if debt is not None:
            earliest = max(earliest, debt.fetched_after)
        if sub.mode in PUSH:  # it passes on what it has fetched, however late
            return earliest
        if sub.mode in GRPC:
            return self.now()
        taken_after = self._earliest_start(PREFETCH_S)  # a handler may wait until its start is reported
        if sub.mode == "pop-ordered":  # the rest of a batch waits for the handlers before it
            taken_after = min(taken_after, sub.busy_since - PREFETCH_S)
        return max(earliest, taken_after)

    def _has_had_a_break(self, sub: Subscription) -> bool:
        """Return whether no handler runs, and none has ended so lately that the next of its batch may start now."""
        ended_at = sub.outcomes[-1].at if sub.outcomes else -inf
        return not sub.running and ended_at < self._earliest_start(PREFETCH_S)

    def _irregularity(self, sub: Subscription, debt: Debt, attempt: int) -> Violation | None:
        """Return why this cannot be the next delivery of a message that has only one copy."""
        got = f"{sub.group} got {debt.message}"
        if any(other.debt is debt for other in sub.running):
            return Violation("concurrent", f"{got} while a handler has it")
        if not debt.lowest <= attempt <= min(debt.highest, debt.lowest + sub.lost_attempts, MAX_ATTEMPTS):
            return Violation("attempts", f"{got} as attempt {attempt}, not {debt.lowest}")
        if self.now() < debt.not_before - RACE_S:
            return Violation("retry delay", f"{got} {debt.not_before - self.now():.1f} s before its retry was due")
        return None

    def _touch(self, sub: Subscription) -> None:
        """Record an event that may cause deliveries. If the group was idle before it, earlier events cause no more."""
        is_served = sub.online and not sub.running and not self.disturbed and len(sub.lite_topics) == len(LITE_TOPICS)
        if is_served and self.now() > sub.active_at + IDLE_S:
            for allowances in sub.tolerated.values():
                allowances[:] = [kept for kept in allowances if not kept.tolerance.ends_when_idle]
        sub.active_at = self.now()

    def end(self, run: Run, *, timed_out: bool = False) -> str:
        """Record that a handler is about to return, and return its outcome: "ack", "fail", "reject" or "release".

        A handler that `timed_out` has failed, even if another copy of its message has failed first.
        """
        sub, number = run.sub, run.message.number
        self._touch(sub)
        sub.running.remove(run)
        action = "ack"
        if run.debt is not None and sub.owed.get(number) is run.debt:
            letters_before = len(sub.letters)
            action = self._handle(sub, run.debt, run.attempt, timed_out)
            if len(sub.letters) > letters_before and self._may_have_no_effect(run):
                sub.doubt_letter(number)
        elif timed_out and run.attempt >= MAX_ATTEMPTS:
            sub.spare_letters[number] += 1
        sub.finished_at[number] = self.now()
        sub.outcomes.append(Outcome(self.now(), number, action))
        return action

    def _may_have_no_effect(self, run: Run) -> bool:
        """Return whether a reset or a removal may end this delivery before its outcome is stored."""
        may_be_removed = run.message.kept_until <= self.now() + self._burial_takes(run.sub)
        return run.may_be_stale or may_be_removed

    def will_fail(self, run: Run) -> bool:
        """Return whether `end` would return "fail" now."""
        debt = run.debt
        return debt is not None and run.sub.owed.get(run.message.number) is debt and self._fails(debt)

    def _fails(self, debt: Debt) -> bool:
        handling = debt.message.handling
        return not debt.redriven and (handling == "fail always" or (handling == "fail once" and not debt.seen))

    def interrupt(self, run: Run) -> None:
        """Record that a handler has died with its process. The message is still owed, or still tolerated."""
        run.sub.running.remove(run)
        if run.allowance is not None:
            run.sub.tolerated.setdefault(run.message.number, []).append(run.allowance)

    def _overtaken(self, sub: Subscription, debt: Debt) -> Message | None:
        """Return a message that must be delivered before this one."""
        message = debt.message
        if sub.mode not in ORDERED or message.sequence is None or not debt.in_order:
            return None
        for earlier in self.pending(sub):
            other = earlier.message
            same_key = other.topic is message.topic and other.sequence == message.sequence
            if same_key and other.number < message.number and earlier.in_order and not self.may_be_dead(earlier):
                return other
        return None

    def _handle(self, sub: Subscription, debt: Debt, attempt: int, timed_out: bool) -> str:
        number, handling, first = debt.message.number, debt.message.handling, not debt.seen
        fails = timed_out or self._fails(debt)
        debt.seen, debt.lowest, debt.highest = True, attempt, attempt
        debt.not_before = -inf
        debt.in_order &= sub.mode in ORDERED
        if debt.redriven:
            handling = "ack"
        if handling == "release once" and first:
            debt.released = True
            return "release"
        if fails:
            debt.is_retry |= sub.mode not in ORDERED
            debt.lowest = debt.highest = attempt + 1
            if sub.retry_delays and sub.mode not in GRPC and attempt < MAX_ATTEMPTS:
                debt.not_before = self.now() + sub.retry_delays[attempt - 1]
            if self._fetches_retry(sub, debt):
                debt.fetched_after = self.now() + RETRY_S
            if attempt >= MAX_ATTEMPTS:
                self.bury(sub, number)
                if sub.mode in GRPC:
                    sub.burials[number] = self.now() + BURIAL_S
            return "fail"
        if handling == "reject":
            self.bury(sub, number)
            return "reject"
        del sub.owed[number]
        return "ack"

    def _fetches_retry(self, sub: Subscription, debt: Debt) -> bool:
        """Return whether a message that fails now must come from a broker again, and is not retried locally."""
        if sub.mode == "push":
            return not self.disturbed and debt.message.kept_until == inf
        return sub.mode not in PUSH

    def outcome_refused(self, group: str, number: int, error: str) -> None:
        """Check the refusal of an outcome. The delivery must have ended by a reset, a deletion or an earlier crash."""
        sub, message = self.subscriptions[group], self.messages[number]
        if not (number in sub.tolerated or message.topic.deleted or self._optional(message)):
            raise Violation("outcome", f"{group} could not settle {message}: {error}")

    def pending(self, sub: Subscription) -> list[Debt]:
        """Return the debts that the cluster must still deliver."""
        return [debt for debt in sub.owed.values() if self._is_required(sub, debt)]

    def _is_required(self, sub: Subscription, debt: Debt) -> bool:
        if debt.is_retry:  # only its time to live ends a retry
            return debt.message.expires > self.now() + RACE_S
        message = debt.message
        if sub.mode in LITE and message.topic.expires_lite_topics:
            return self.now() + RACE_S < message.stored_at + LITE_EXPIRATION_S and not self._optional(message)
        return not self._optional(message)

    def lag(self, sub: Subscription) -> tuple[int, int]:
        """Return the lowest and the highest correct lag."""
        if sub.source in self.topics and not sub.reads(self.topics[sub.source]):  # its lite consumers are refused
            return 0, len(self.topics[sub.source].messages) + 2 * len(sub.tolerated)
        lowest = len(self.backlog(sub))
        if not sub.online:
            return lowest, len(sub.owed) + 2 * len(sub.tolerated) + sub.skipped
        if len(sub.lite_topics) < len(LITE_TOPICS):  # tolerated messages may be pending too
            return lowest, len(sub.owed) + 2 * len(sub.tolerated)
        return lowest, len(self.pending(sub))

    def backlog(self, sub: Subscription) -> set[int]:
        """Return the messages that the group's lag must count: they are in a queue, in a handler or await a retry."""
        if sub.unconfirmed:
            return set()
        alive = [debt.message for debt in self.pending(sub) if not self.may_be_dead(debt)]
        return {message.number for message in alive if self._visible(message)}

    def compare_lag(self, sub: Subscription, lag: int, backlog_before: set[int]) -> str:
        """Describe how a lag differs from the model's, or return "". `backlog_before` is from before the request.

        A lag may be too high until outcomes are stored. One that is too low while a member is online raises at once,
        because a later request would find the backlog gone.
        """
        lowest, highest = self.lag(sub)
        if sub.online:
            lowest = min(lowest, len(backlog_before & self.backlog(sub)))
        if lowest <= lag <= highest:
            if sub.online and 0 < lowest == highest:
                self.reached["exact lags"] += 1
            return ""
        difference = f"{sub.group} has a lag of {lag}, not {lowest} to {highest}"
        if sub.online and lag < lowest:
            raise Violation("lag", difference)
        return difference

    # Dead letters

    def bury(self, sub: Subscription, number: int) -> None:
        del sub.owed[number]
        sub.letters.append(number)
        sub.buried_at[number] = self.now()

    def _doubt_recent_letters(self, sub: Subscription, topic: Topic | None = None) -> None:
        """Record an event that ends the deliveries of a topic, or of all, whose dead letters are not stored yet."""
        since = self._earliest_start(self._burial_takes(sub))
        for number, at in sub.buried_at.items():
            if at > since and topic in (None, self.messages[number].topic):
                sub.doubt_letter(number)

    def _burial_takes(self, sub: Subscription) -> float:
        """Return the longest time from a handler's end until its dead letter is stored, unless a machine fails."""
        return RACE_S + (BURIAL_S if sub.mode in GRPC else 0)

    def may_be_dead(self, debt: Debt) -> bool:
        """Return whether lost deliveries may have used up the message's attempts."""
        return debt.highest > MAX_ATTEMPTS

    def compare_letters(self, sub: Subscription, found: list[tuple[int, str]]) -> str:
        """Describe how the (number, topic) pairs differ from the group's open dead letters, or return ""."""
        have = Counter(number for number, _ in found)
        for number, topic in found:
            if number not in self.messages or topic != self.messages[number].topic.name:
                return f"{sub.group} has message {number} of {topic} as a dead letter"
            debt = sub.owed.get(number)
            if debt is not None and have[number] > sub.letters.count(number) and self.may_be_dead(debt):
                sub.lost_attempts -= MAX_ATTEMPTS + 1 - debt.lowest
                if sub.lost_attempts < 0:
                    return f"{sub.group} has {debt.message} as a dead letter, but too few deliveries were lost for that"
                self.bury(sub, number)
        want = Counter(sub.letters)
        for number in sorted(have | want):
            message = self.messages[number]
            fewest = most = want[number]
            if number in sub.tolerated or message.topic.deleted or self._optional(message):
                fewest -= sub.doubtful_letters[number]
                most += sub.spare_letters[number]
            if not fewest <= have[number] <= most:
                return f"{sub.group} has {have[number]} dead letters of {message}, not {want[number]}"
        return ""

    def redrive(self, group: str, number: int, to: str) -> None:
        sub, message = self.subscriptions[group], self.messages[number]
        if number in sub.letters:
            sub.letters.remove(number)
            sub.doubtful_letters[number] = min(sub.doubtful_letters[number], sub.letters.count(number))
        elif sub.spare_letters[number]:
            sub.spare_letters[number] -= 1
        if number in sub.owed:  # there are two copies now
            sub.tolerate([number], SECOND_COPY)
        if to == "topic":
            message.copies += 1
            message.lite_expired, message.stored_at = False, self.now()
            message.sequence, message.handling = None, "ack"
            if message not in message.topic.messages:  # it was purged
                message.topic.messages.append(message)
            for reader in self._readers(message.topic):
                self._offer(reader, message)
                if message.kept_until < inf:
                    reader.forgive([number], REMOVED)
        elif message.topic.deleted:
            sub.tolerate([number], REMOVED)
        else:
            sub.owed[number] = Debt(message, 1, 1, in_order=False, redriven=True, fetched_after=self.now())

    def redrive_refused(self, sub: Subscription, message: Message) -> None:
        """Undo `redrive` for a message of a deleted topic."""
        sub.letters.append(message.number)
        sub.tolerated[message.number].pop()

    # Failures and copies

    def disturb(self, disturbed: bool) -> None:
        """Call with True when a machine fails, and with False when the cluster has recovered."""
        for sub in self.subscriptions.values():
            self._touch(sub)
        self.disturbed = disturbed
        self._failure = (self.now(), inf) if disturbed else (self._failure[0], self.now())
        if disturbed:
            self._waiting = [message for message in self.messages.values() if not self._visible(message)]
        for message in self._waiting:
            pause = 35 if message.awaits_check else 0  # checks resume after the producer's next heartbeat
            message.visible_by = max(message.visible_by, self.now() + pause + TIMER_LAG_S)
        for sub in self.subscriptions.values():
            if sub.online and disturbed:
                self._lose_response(sub, sub.owed.values())

    def _lose_response(self, sub: Subscription, debts: Iterable[Debt]) -> None:
        """A lost response times out as an attempt of a gRPC member, but not of one that uses trimq's client."""
        if sub.mode in GRPC:
            self._lose_attempts(sub, debts, len(sub.owed))
            self._lose_attempts_of_copies(sub)

    def _lose_outcomes(self, sub: Subscription) -> None:
        """Tolerate a repeat of the deliveries whose outcomes a member that crashes now has not stored."""
        self._forget_delays(sub)
        self._doubt_recent_letters(sub)
        since = self._earliest_start(RACE_S + (COMMIT_S if sub.mode in PUSH else 0))
        lost = [outcome.number for outcome in sub.outcomes if outcome.at > since]
        sub.tolerate(lost, UNCOMMITTED if sub.mode in PUSH else UNCONFIRMED)

    def _earliest_start(self, delay: float) -> float:
        """Return when something that is unfinished now can have begun, if it takes `delay` unless a machine fails."""
        failed_at, recovered_at = self._failure
        since = self.now() - delay
        if recovered_at > since:
            return min(since, failed_at - delay)
        return since

    def copied(self) -> None:
        """Record that the cluster was replaced by a copy, which has the offsets but no in-flight state."""
        for sub in self.subscriptions.values():
            self._resume_at_offsets(sub)
        for message in self.messages.values():  # they have new store times, by which lite topics expire
            message.lite_expired = False

    def _resume_at_offsets(self, sub: Subscription) -> None:
        """Tolerate a lite group's redelivery from the oldest message in flight, which its offset does not pass."""
        if sub.mode not in LITE:
            return
        has_gaps = any(debt.seen or debt.highest > 1 or not debt.in_order for debt in sub.owed.values())
        if has_gaps or any(sub.tolerated.values()):
            sub.tolerate([*self._finished_late(sub), *sub.owed], COMMITTED_OFFSET)
        elif sub.owed:  # it may have finished later messages of other lite topics
            sub.tolerate(set(self._finished_late(sub)), COMMITTED_OFFSET)

    def _finished_late(self, sub: Subscription) -> list[int]:
        """Return the deliveries that may lie above the committed offset: an unfinished message was sent before."""
        unfinished = [*sub.owed, *(number for number, unused in sub.tolerated.items() if unused)]
        since = min((self.messages[number].sent_at for number in unfinished), default=inf)
        return [number for number in sub.handled if sub.finished_at.get(number, inf) >= since]

    # Contents

    def compare_contents(self, topic: Topic, found: list[int]) -> str:
        """Describe how the stored message numbers differ from the model's, or return ""."""
        have, known = Counter(found), {message.number: message for message in topic.messages}
        if unknown := sorted(have.keys() - known.keys()):
            return f"{topic.name} holds message {unknown[0]}, which was refused, recalled or deleted"
        for number, message in known.items():
            required = not self._optional(message) and not message.dropped
            if not message.tombstone and not required <= have[number] <= (inf if message.irregular else 1):
                return f"{message} is stored {have[number]} times"
        return ""

    def table(self, topic: Topic) -> dict[str, int]:
        return {key: message.number for key, message in topic.table.items() if not message.tombstone}

    def _readers(self, topic: Topic) -> list[Subscription]:
        return [sub for sub in self.subscriptions.values() if sub.reads(topic)]

    def _visible(self, message: Message) -> bool:
        return message.visible_by < self.now()

    def _optional(self, message: Message) -> bool:
        return min(message.expires, message.kept_until) <= self.now() + RACE_S

    def _held_for(self, sub: Subscription) -> float:
        """Return how long a member may still deliver a message that it has fetched from a topic that is deleted."""
        if sub.mode == "broadcast" and "*" in sub.source:  # no broker knows that it reads the topic
            return PATTERN_CHECK_S + RACE_S
        if sub.mode in (*PUSH, "pop-ordered"):
            return NOTICE_S
        return RACE_S

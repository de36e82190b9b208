"""Connected clients: their consumer and producer groups, and their subscriptions.

Heartbeats add clients to the table. Closed connections and timeouts remove them. The table holds only what *this*
replica sees. The part that must survive a failover, the membership of consumer groups, is logged as op 9 by the member
service. Nothing here blocks, reads a clock or sends: callers pass `now` (monotonic seconds), and methods return the
groups that changed.

Subscriptions are kept per member. Two members of one group with different subscriptions each get what they subscribed
to, and the table reports the difference (`conflicts`). In RocketMQ, the latest heartbeat silently wins.

This module detects two **mistakes that keep messages from their consumers**. Queues are assigned to the members
of a group by client id, so:

- If two members subscribe differently, a queue waits at a message that its current owner has not subscribed to.
- If two processes use one client id, both read the same queues, and other queues have no consumer.

RocketMQ reports neither. trimq logs each once, counts it, and rejects it if `strictSubscription=true` is set.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from broker.accounts import Login
from trimq.message.names import group_of_retry, retry_topic
from trimq.message.tags import FilterError, TagFilter, parse_tags

__all__ = [
    "NOT_SUBSCRIBED",
    "SILENCE_S",
    "ClientLink",
    "ClientTable",
    "Consumer",
    "ConsumerGroup",
    "DeclaredSubscription",
    "DuplicateClientIds",
    "ProducerMember",
    "Wanted",
    "describe",
    "differences",
    "normalised",
    "wanted_of",
]


NOT_SUBSCRIBED = "not subscribed"
"""The value in `differences` for a member that does not subscribe to a topic."""
IDS_MAX = 64
"""The maximum number of client ids tracked per connection."""

Wanted = Mapping[str, Hashable]
"""Topic → normalised subscription, so that equivalent subscriptions compare equal."""

TRIMQ_LANGUAGE = "PYTHON"
"""The language that trimq's library reports, and none of RocketMQ's remoting clients."""
TASKS_MAX = 4
"""How many of the different tasks in one consumer group are named."""
SILENCE_S = 120.0
"""A client expires after this long without a heartbeat, as on RocketMQ's brokers."""


class _Subscribed(Protocol):
    @property
    def topic(self) -> str: ...
    @property
    def expression(self) -> str: ...
    @property
    def expression_type(self) -> str: ...


def wanted_of(subscriptions: Iterable[_Subscribed]) -> dict[str, tuple[str, str]]:
    """Return topic → (expression type, normalised expression)."""
    return {each.topic: normalised(each.expression, each.expression_type) for each in subscriptions}


def normalised(expression: str, expression_type: str) -> tuple[str, str]:
    """Return the type and expression by which filters are compared. `B || A` and `A||B` give the same result."""
    kind, text = expression_type or "TAG", expression.strip()
    if kind == "TAG":
        with suppress(FilterError):
            text = " || ".join(sorted(parse_tags(text).tags)) or "*"
    return kind, text


def differences(members: Mapping[str, Mapping[str, tuple[str, str]]]) -> dict[str, tuple[str, ...]]:
    """Return topic → the members' distinct subscriptions, for the topics where they differ.

    `members` is keyed by client id.
    """
    topics = sorted({topic for wanted in members.values() for topic in wanted})
    found: dict[str, tuple[str, ...]] = {}
    for topic in topics:
        declared = {describe(wanted.get(topic)) for wanted in members.values()}
        if len(declared) > 1:
            found[topic] = tuple(sorted(declared))
    return found


def describe(wanted: tuple[str, str] | None) -> str:
    if wanted is None:
        return NOT_SUBSCRIBED
    kind, expression = wanted
    return expression if kind == "TAG" else f"{kind}: {expression}"


class DuplicateClientIds:
    """Detects client ids that are in use on several connections at the same time.

    A client that reconnects leaves its old connection open for a while, but no longer sends on it. So an id counts as a
    duplicate only if the older connection uses it after the newer one first did.
    """

    def __init__(self) -> None:
        self._spoken: dict[str, dict[object, tuple[float, float]]] = {}
        """Client id → connection → times of first and last use, oldest connection first."""
        self._ids: dict[object, dict[str, None]] = {}

    def record_use(self, client_id: str, link: object, now: float) -> None:
        """Record that a connection used this client id."""
        ids = self._ids.setdefault(link, {})
        if client_id not in ids and len(ids) >= IDS_MAX:
            return  # no real client has this many ids, so stop tracking
        ids[client_id] = None
        links = self._spoken.setdefault(client_id, {})
        first, _ = links.get(link, (now, now))
        links[link] = (first, now)

    def closed(self, link: object) -> None:
        """Forget a closed connection.

        Leaving a group does not do this, or a rejected client would count as new on every attempt.
        """
        for client_id in self._ids.pop(link, {}):
            links = self._spoken[client_id]
            del links[link]
            if not links:
                del self._spoken[client_id]

    def others(self, client_id: str, link: object) -> bool:
        """Return whether an older connection is also using this connection's client id."""
        links = self._spoken.get(client_id, {})
        mine = links.get(link)
        return mine is not None and any(
            first < mine[0] < last for other, (first, last) in links.items() if other is not link
        )

    def all(self) -> list[str]:
        """Return all duplicate ids, sorted."""
        return sorted(
            client_id
            for client_id, links in self._spoken.items()
            if len(links) > 1 and any(self.others(client_id, link) for link in links)
        )


class ClientLink(Protocol):
    """The connection to a client. Links are compared by identity."""

    peer: str

    def send(self, frame: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class DeclaredSubscription:
    """A consumer's subscription to one topic, with its filter."""

    topic: str
    expression: str
    expression_type: str
    version: int
    filter: TagFilter | None
    """None unless the expression is a valid tag expression. `problem` holds the parse error, if any.

    SQL92 is compiled by the first pull that needs it, so that it adds no cost to a heartbeat.
    """
    problem: str = ""

    @classmethod
    def of(cls, topic: str, expression: str, expression_type: str, version: int) -> DeclaredSubscription:
        if expression_type == "SQL92":
            return cls(topic, expression, expression_type, version, None)
        try:
            parsed = parse_tags(expression, expression_type)
        except FilterError as error:
            return cls(topic, expression, expression_type, version, None, str(error))
        return cls(topic, expression, expression_type, version, parsed)


@dataclass(slots=True)
class Consumer:
    """One member of a consumer group, on one connection."""

    link: ClientLink
    client_id: str
    language: str
    version: int
    consume_type: str
    message_model: str
    from_where: str
    subscriptions: dict[str, DeclaredSubscription]
    seen: float
    login: Login | None = None
    task: str = ""
    """The function whose jobs it runs, if it is a worker of an `App`."""
    is_stopped: bool = False
    """Whether it pops no more, and only finishes the messages that it has."""
    declared: bool = True
    """False while its heartbeats on this connection have all omitted the subscriptions, which are then unknown."""
    _wanted: dict[str, tuple[str, str]] | None = field(default=None, repr=False, compare=False)

    def wanted(self) -> dict[str, tuple[str, str]]:
        """Return the normalised subscriptions by topic. Do not modify the result.

        Retry topics are omitted, because only some clients list them.
        """
        if self._wanted is None:
            wanted = (each for topic, each in self.subscriptions.items() if not group_of_retry(topic))
            self._wanted = wanted_of(wanted)
        return self._wanted

    def follow(self, known: Consumer, given: Mapping[str, DeclaredSubscription] | None) -> bool:
        """Inherit the subscriptions of `known`, updated by `given`. Return whether the member changed."""
        self.subscriptions = known.subscriptions
        self.declared = self.declared or known.declared
        changed = given is not None and _replace(self.subscriptions, given)
        self._wanted = None if changed else known._wanted
        return changed or (known.client_id, known.task, known.is_stopped) != (
            self.client_id,
            self.task,
            self.is_stopped,
        )


@dataclass(slots=True)
class ProducerMember:
    """One member of a producer group, on one connection."""

    link: ClientLink
    client_id: str
    language: str
    version: int
    seen: float
    login: Login | None = None


@dataclass(slots=True)
class ConsumerGroup:
    """The live members of one consumer group, in order of arrival."""

    name: str
    members: dict[ClientLink, Consumer] = field(default_factory=dict)
    _ids: list[str] | None = field(default=None, repr=False, compare=False)
    _pulls: bool | None = field(default=None, repr=False, compare=False)
    _tasks: list[str] | None = field(default=None, repr=False, compare=False)

    @property
    def pulls(self) -> bool:
        """Whether some members own queues and pull them. Pop consumers must leave those queues alone."""
        if self._pulls is None:
            self._pulls = any(member.consume_type != "CONSUME_POP" for member in self.members.values())
        return self._pulls

    @property
    def has_push_members(self) -> bool:
        """Whether some members share the queues and pull the group's retry topic."""
        retries = retry_topic(self.name)
        return any(retries in member.subscriptions for member in self.members.values())

    @property
    def tasks(self) -> list[str]:
        """The different functions that the members run, each with its account. Do not modify the list."""
        if self._tasks is None:
            workers = (member for member in self.members.values() if member.task)
            found = {each.task + (f" of account {each.login.name}" if each.login else "") for each in workers}
            self._tasks = sorted(found)[:TASKS_MAX]
        return self._tasks

    def with_id(self, client_id: str) -> list[Consumer]:
        return [member for member in self.members.values() if member.client_id == client_id]

    def pushes(self, topic: str) -> bool:
        """Return whether a push member lists this topic in its heartbeat."""
        wanted = {retry_topic(self.name), topic}
        return any(wanted <= member.subscriptions.keys() for member in self.members.values())

    @property
    def client_ids(self) -> list[str]:
        """The members' client ids, sorted. Do not modify the list."""
        if self._ids is None:
            self._ids = sorted({member.client_id for member in self.members.values()})
        return self._ids

    def changed(self) -> None:
        """Invalidate the cached values after members joined, left or changed their ids."""
        self._ids = self._pulls = self._tasks = None

    @property
    def broadcast(self) -> bool:
        return any(member.message_model == "BROADCASTING" for member in self.members.values())

    @property
    def newest(self) -> Consumer | None:
        return next(reversed(self.members.values()), None)

    def subscription(self, topic: str, link: ClientLink | None) -> DeclaredSubscription | None:
        """Return the subscription to `topic` of the member on `link`, or else the newest of any member."""
        member = self.members.get(link) if link is not None else None
        if member is not None and (own := member.subscriptions.get(topic)) is not None:
            return own
        held = [each.subscriptions[topic] for each in self.members.values() if topic in each.subscriptions]
        return max(held, key=lambda subscription: subscription.version) if held else None

    def subscriptions(self) -> dict[str, DeclaredSubscription]:
        """Return topic → the newest subscription of any member."""
        merged: dict[str, DeclaredSubscription] = {}
        for member in self.members.values():
            for topic, subscription in member.subscriptions.items():
                if topic not in merged or subscription.version > merged[topic].version:
                    merged[topic] = subscription
        return dict(sorted(merged.items()))

    def conflicts(self) -> dict[str, tuple[str, ...]]:
        """Return topic → the members' distinct subscriptions, for the topics where they differ.

        Members that pop may read different topics, since they own no queues.
        """
        declared = [member for member in self.members.values() if member.declared]
        if all(member.wanted() == declared[-1].wanted() for member in declared):
            return {}
        found = differences({member.client_id: member.wanted() for member in declared})
        if self.has_push_members or any(each.consume_type == "CONSUME_ACTIVELY" for each in self.members.values()):
            return found
        return {topic: texts for topic, texts in found.items() if sum(text != NOT_SUBSCRIBED for text in texts) > 1}

    def differences_from(self, newcomer: Consumer) -> dict[str, tuple[str, ...]]:
        """Return the subscriptions in which a current or joining member differs from the others."""
        others = [member for member in self.members.values() if member.link is not newcomer.link and member.declared]
        if not others or not newcomer.declared:
            return {}
        return differences({"": newcomer.wanted(), others[0].client_id: others[0].wanted()})


class ClientTable:
    """All live clients of one replica."""

    def __init__(self) -> None:
        self._consumers: dict[str, ConsumerGroup] = {}
        self._producers: dict[str, dict[ClientLink, ProducerMember]] = {}
        self._links: dict[ClientLink, tuple[set[str], set[str]]] = {}
        self._by_id: dict[str, dict[ClientLink, Login | None]] = {}
        """Client id → its connections, oldest first."""
        self._accounts: dict[str, dict[str, float]] = {}
        """Client id → account that used it → time of last use. Entries outlive their connections."""
        self._ids: dict[ClientLink, dict[str, None]] = {}
        """Connection → its client ids. A well-behaved client has only one."""
        self.duplicate_ids = DuplicateClientIds()
        """Client ids that are in use on several connections at the same time."""

    # --- queries

    def consumer_group(self, name: str) -> ConsumerGroup | None:
        return self._consumers.get(name)

    def consumer_groups(self) -> Mapping[str, ConsumerGroup]:
        return self._consumers

    def readers_of(self, topic: str) -> list[str]:
        """Return the consumer groups that subscribe to a topic and store their offsets on the broker, sorted."""
        return sorted(
            name
            for name, group in self._consumers.items()
            if not group.broadcast and any(topic in member.subscriptions for member in group.members.values())
        )

    def producers(self, group: str) -> list[ProducerMember]:
        return list(self._producers.get(group, {}).values())

    def producer_groups(self) -> list[str]:
        return sorted(self._producers)

    def links(self, group: str) -> list[ClientLink]:
        """Return the connections of a consumer group's members."""
        found = self._consumers.get(group)
        return list(found.members) if found is not None else []

    def ids_of(self, link: ClientLink) -> list[str]:
        """Return the client ids that consume over a connection. A well-behaved client has only one."""
        groups, _ = self._links.get(link, (set(), set()))
        return sorted({self._consumers[group].members[link].client_id for group in groups})

    def memberships(self, link: ClientLink) -> tuple[dict[str, Consumer], set[str], set[str]]:
        """Return a connection's consumers by group, its producer groups, and the client ids that it has used."""
        consumers, producers = self._links.get(link, (set(), set()))
        members = {group: self._consumers[group].members[link] for group in sorted(consumers)}
        return members, set(producers), set(self._ids.get(link, ()))

    def find(self, client_id: str, group: str = "") -> list[tuple[ClientLink, Login | None]]:
        """Return a client's connections, newest first. With `group`, only those in that consumer group."""
        if group:
            found = self._consumers.get(group)
            members = reversed(found.members.values()) if found is not None else ()
            return [(member.link, member.login) for member in members if member.client_id == client_id]
        return list(reversed(self._by_id.get(client_id, {}).items()))

    def is_contested(self, client_id: str) -> bool:
        """Return whether several accounts have used this client id within `SILENCE_S`."""
        return len(self._accounts.get(client_id, ())) > 1

    # --- updates

    def _known(self, member: Consumer | ProducerMember) -> tuple[set[str], set[str]]:
        """Register the member's client id, and return its connection's consumer groups and producer groups."""
        link, client_id, now = member.link, member.client_id, member.seen
        if member.login is not None:
            self._accounts.setdefault(client_id, {})[member.login.name] = now
        if not getattr(link, "one_of_several", False):
            self.duplicate_ids.record_use(client_id, link, now)
        self._by_id.setdefault(client_id, {})[link] = member.login
        self._ids.setdefault(link, {}).setdefault(client_id)
        return self._links.setdefault(link, (set(), set()))

    def put_consumer(self, group: str, consumer: Consumer, *, keep_subscriptions: bool = False) -> bool:
        """Record a consumer's heartbeat. Return whether membership or subscriptions changed.

        A subscription is replaced only by a higher version, which clients send when their queue assignment changes.
        Topics that the heartbeat omits are dropped. Pass `keep_subscriptions` for a heartbeat that does not repeat the
        subscriptions.
        """
        table = self._consumers.setdefault(group, ConsumerGroup(group))
        self._known(consumer)[0].add(group)
        known = table.members.get(consumer.link)
        table.members[consumer.link] = consumer
        changed = known is None or consumer.follow(known, None if keep_subscriptions else consumer.subscriptions)
        if changed:
            table.changed()
        return changed

    def put_producer(self, group: str, producer: ProducerMember) -> None:
        self._producers.setdefault(group, {})[producer.link] = producer
        self._known(producer)[1].add(group)

    def unregister(self, link: ClientLink, *, consumer_group: str, producer_group: str) -> list[str]:
        """Remove a client from the given groups. Return the consumer groups that changed."""
        if producer_group:
            self._drop_producer(producer_group, link)
        return [consumer_group] if consumer_group and self._drop_consumer(consumer_group, link) else []

    def closed(self, link: ClientLink) -> list[str]:
        """Remove a closed connection. Return the consumer groups that changed, sorted."""
        consumers, producers = self._links.pop(link, (set(), set()))
        self._forget_ids(link)
        self.duplicate_ids.closed(link)
        for group in sorted(producers):
            self._drop_producer(group, link)
        return [group for group in sorted(consumers) if self._drop_consumer(group, link)]

    def expire(self, now: float) -> list[str]:
        """Remove the clients whose heartbeats timed out. Return the consumer groups that changed, sorted."""
        changed: set[str] = set()
        for name, group in list(self._consumers.items()):
            for link, consumer in list(group.members.items()):
                if now - consumer.seen > SILENCE_S:
                    self._drop_consumer(name, link)
                    changed.add(name)
                    self.duplicate_ids.closed(link)
        for name, members in list(self._producers.items()):
            for link, producer in list(members.items()):
                if now - producer.seen > SILENCE_S:
                    self._drop_producer(name, link)
        for client_id, accounts in list(self._accounts.items()):
            self._accounts[client_id] = {name: seen for name, seen in accounts.items() if now - seen <= SILENCE_S}
            if not self._accounts[client_id]:
                del self._accounts[client_id]
        return sorted(changed)

    def _drop_consumer(self, name: str, link: ClientLink) -> bool:
        group = self._consumers.get(name)
        if group is None or group.members.pop(link, None) is None:
            return False
        group.changed()
        if not group.members:
            del self._consumers[name]
        self._forget(link, 0, name)
        return True

    def _drop_producer(self, name: str, link: ClientLink) -> None:
        members = self._producers.get(name)
        if members is not None and members.pop(link, None) is not None and not members:
            del self._producers[name]
        self._forget(link, 1, name)

    def _forget(self, link: ClientLink, kind: int, name: str) -> None:
        names = self._links.get(link)
        if names is not None:
            names[kind].discard(name)
            if not names[0] and not names[1]:
                del self._links[link]
                self._forget_ids(link)

    def _forget_ids(self, link: ClientLink) -> None:
        for client_id in self._ids.pop(link, ()):
            links = self._by_id[client_id]
            del links[link]
            if not links:
                del self._by_id[client_id]


def _replace(held: dict[str, DeclaredSubscription], given: Mapping[str, DeclaredSubscription]) -> bool:
    changed = False
    for topic in [topic for topic in held if topic not in given]:
        del held[topic]
        changed = True
    for topic, subscription in given.items():
        known = held.get(topic)
        if known is None or subscription.version > known.version:
            # A newer version with the same expression is not a change for the other members.
            changed |= known is None or (known.expression, known.expression_type) != (
                subscription.expression,
                subscription.expression_type,
            )
            held[topic] = subscription
    return changed

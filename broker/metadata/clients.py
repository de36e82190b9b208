"""Connected clients: their consumer and producer groups, and what they subscribe to.

Heartbeats fill the table, closed connections and silence empty it. It is what *this* replica sees; the part of it that
must survive a failover (who belongs to a consumer group) is logged as op 9 by the member service. Nothing here waits,
reads a clock or sends: every method takes `now` (monotonic seconds) and returns which groups changed.

Subscriptions are kept per member, not last writer wins: two members of one group with different subscriptions each get
what they asked for, and the table says so once (`conflicts`), where RocketMQ silently lets the newest heartbeat decide.

**Mistakes that silently lose messages** are found here: members of one consumer group that subscribe differently, and
one client id used twice. Queues are shared among the members of a group by their ids. If two members want different
messages, each queue brings only what its present owner wants, and the rest is passed by for good; if two processes have
one id, both take the same queues, and the others have no reader. RocketMQ lets both happen without a word. Here they
are found, said once, counted, and refused where `strictSubscription=true` asks for that.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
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
    "Doubles",
    "ProducerMember",
    "Wanted",
    "differences",
    "wanted_of",
]


NOT_SUBSCRIBED = "not subscribed"
"""In `differences`, for a member that does not read a topic."""
IDS_MAX = 64
"""Client ids of one connection that are watched."""

Wanted = Mapping[str, Hashable]
"""Topic → what is wanted of it, so that equal subscriptions compare equal however they are written."""

SILENCE_S = 120.0
"""A client that says nothing for so long is gone (Java brokers use the same figure)."""


class _Subscribed(Protocol):
    @property
    def topic(self) -> str: ...
    @property
    def expression(self) -> str: ...
    @property
    def expression_type(self) -> str: ...


def wanted_of(subscriptions: Iterable[_Subscribed]) -> dict[str, tuple[str, str]]:
    """Topic → (kind, expression in one spelling): `B || A` and `A||B` are the same."""
    return {each.topic: (each.expression_type or "TAG", _spelled(each)) for each in subscriptions}


def _spelled(subscription: _Subscribed) -> str:
    text = subscription.expression.strip()
    if subscription.expression_type not in ("", "TAG"):
        return text
    try:
        tags = parse_tags(text).tags
    except FilterError:
        return text
    return " || ".join(sorted(tags)) or "*"


def differences(members: Mapping[str, Mapping[str, tuple[str, str]]]) -> dict[str, tuple[str, ...]]:
    """Topic → the different things that the members (by client id) want of it; empty when all want the same."""
    topics = sorted({topic for wanted in members.values() for topic in wanted})
    found: dict[str, tuple[str, ...]] = {}
    for topic in topics:
        declared = {_describe(wanted.get(topic)) for wanted in members.values()}
        if len(declared) > 1:
            found[topic] = tuple(sorted(declared))
    return found


def _describe(wanted: tuple[str, str] | None) -> str:
    if wanted is None:
        return NOT_SUBSCRIBED
    kind, expression = wanted
    return expression if kind == "TAG" else f"{kind}: {expression}"


class Doubles:
    """Which client ids are used over several connections at the same time.

    A client that reconnects leaves an old connection behind for a while, but says nothing on it any more. So an id is
    doubled when the older connection speaks after the newer one began.
    """

    def __init__(self) -> None:
        self._spoken: dict[str, dict[object, tuple[float, float]]] = {}
        """Client id → connection → when it first and last spoke, oldest first."""
        self._ids: dict[object, dict[str, None]] = {}

    def spoke(self, client_id: str, link: object, now: float) -> None:
        """A client says over a connection that this is its id."""
        ids = self._ids.setdefault(link, {})
        if client_id not in ids and len(ids) >= IDS_MAX:
            return  # no client of this world: it is watched no further
        ids[client_id] = None
        links = self._spoken.setdefault(client_id, {})
        first, _ = links.get(link, (now, now))
        links[link] = (first, now)

    def closed(self, link: object) -> None:
        """A connection ended. (Leaving a group is no reason: a refused client would be a newcomer each time.)"""
        for client_id in self._ids.pop(link, {}):
            links = self._spoken[client_id]
            del links[link]
            if not links:
                del self._spoken[client_id]

    def others(self, client_id: str, link: object) -> bool:
        """Is this connection the younger one of a doubled id?"""
        links = self._spoken.get(client_id, {})
        mine = links.get(link)
        return mine is not None and any(
            first < mine[0] < last for other, (first, last) in links.items() if other is not link
        )

    def all(self) -> list[str]:
        """All doubled ids, sorted."""
        return sorted(
            client_id
            for client_id, links in self._spoken.items()
            if len(links) > 1 and any(self.others(client_id, link) for link in links)
        )


class ClientLink(Protocol):
    """The connection a client is reached by. Two links are the same when they are the same object."""

    peer: str

    def send(self, frame: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class DeclaredSubscription:
    """One topic that a consumer wants, and which of its messages."""

    topic: str
    expression: str
    expression_type: str
    version: int
    filter: TagFilter | None
    """None: it is no tag expression (`problem` says what is wrong with it, if anything). SQL92 is compiled by the first
    pull that needs it, so that a heartbeat full of it costs nothing."""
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
    _wanted: dict[str, tuple[str, str]] | None = field(default=None, repr=False, compare=False)

    def wanted(self) -> dict[str, tuple[str, str]]:
        """What it wants of each topic; retry topics, which only some clients name, left out. Do not change it."""
        if self._wanted is None:
            wanted = (each for topic, each in self.subscriptions.items() if not group_of_retry(topic))
            self._wanted = wanted_of(wanted)
        return self._wanted

    def follow(self, known: Consumer, given: Mapping[str, DeclaredSubscription] | None) -> bool:
        """Take over what is known of the member on this connection, renewed by `given`. True when that changed it."""
        self.subscriptions = known.subscriptions
        changed = given is not None and _replace(self.subscriptions, given)
        self._wanted = None if changed else known._wanted
        return changed or known.client_id != self.client_id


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

    @property
    def pulls(self) -> bool:
        """Some members own queues, which they pull: who pops has to leave them alone."""
        if self._pulls is None:
            self._pulls = any(member.consume_type != "CONSUME_POP" for member in self.members.values())
        return self._pulls

    @property
    def has_push_members(self) -> bool:
        """Whether some members share the queues and pull the group's retry topic."""
        retries = retry_topic(self.name)
        return any(retries in member.subscriptions for member in self.members.values())

    def pushes(self, topic: str) -> bool:
        """Whether one of those members names this topic in its heartbeat."""
        wanted = {retry_topic(self.name), topic}
        return any(wanted <= member.subscriptions.keys() for member in self.members.values())

    @property
    def client_ids(self) -> list[str]:
        """Sorted. Do not change it."""
        if self._ids is None:
            self._ids = sorted({member.client_id for member in self.members.values()})
        return self._ids

    def changed(self) -> None:
        """Members came, went or changed their ids."""
        self._ids = self._pulls = None

    @property
    def broadcast(self) -> bool:
        return any(member.message_model == "BROADCASTING" for member in self.members.values())

    @property
    def newest(self) -> Consumer | None:
        return next(reversed(self.members.values()), None)

    def subscription(self, topic: str, link: ClientLink | None) -> DeclaredSubscription | None:
        """What the member on `link` wants of `topic`; for an unknown link, the newest version any member holds."""
        member = self.members.get(link) if link is not None else None
        if member is not None and (own := member.subscriptions.get(topic)) is not None:
            return own
        held = [each.subscriptions[topic] for each in self.members.values() if topic in each.subscriptions]
        return max(held, key=lambda subscription: subscription.version) if held else None

    def subscriptions(self) -> dict[str, DeclaredSubscription]:
        """Topic → newest subscription over all members."""
        merged: dict[str, DeclaredSubscription] = {}
        for member in self.members.values():
            for topic, subscription in member.subscriptions.items():
                if topic not in merged or subscription.version > merged[topic].version:
                    merged[topic] = subscription
        return dict(sorted(merged.items()))

    def conflicts(self) -> dict[str, tuple[str, ...]]:
        """Topic → the different things that members want of it (only topics where they differ).

        Members that pop may read different topics, since they own no queues.
        """
        if (newest := self.newest) is None or all(each.wanted() == newest.wanted() for each in self.members.values()):
            return {}
        found = differences({member.client_id: member.wanted() for member in self.members.values()})
        if self.has_push_members or any(each.consume_type == "CONSUME_ACTIVELY" for each in self.members.values()):
            return found
        return {topic: texts for topic, texts in found.items() if sum(text != NOT_SUBSCRIBED for text in texts) > 1}

    def odd(self, newcomer: Consumer) -> dict[str, tuple[str, ...]]:
        """Where a member, or a client that wants to be one, differs from the others."""
        others = [each for each in self.members.values() if each.link is not newcomer.link]
        if not others:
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
        """Client id → the accounts that used it → when they last did. It outlasts their connections."""
        self._ids: dict[ClientLink, dict[str, None]] = {}
        """The other way round; more than one id only for an odd client."""
        self.doubles = Doubles()
        """Client ids that are used over several connections at the same time."""

    # --- looking

    def consumer_group(self, name: str) -> ConsumerGroup | None:
        return self._consumers.get(name)

    def consumer_groups(self) -> Mapping[str, ConsumerGroup]:
        return self._consumers

    def readers_of(self, topic: str) -> list[str]:
        """The consumer groups that subscribe to a topic and keep their offsets at the broker, sorted."""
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
        """The connections of a consumer group's members."""
        found = self._consumers.get(group)
        return list(found.members) if found is not None else []

    def ids_of(self, link: ClientLink) -> list[str]:
        """The client ids that consume over a connection (one, unless the client is odd)."""
        groups, _ = self._links.get(link, (set(), set()))
        return sorted({self._consumers[group].members[link].client_id for group in groups})

    def memberships(self, link: ClientLink) -> tuple[dict[str, Consumer], set[str], set[str]]:
        """A connection's consumers by group, its producer groups, and the client ids that it has used."""
        consumers, producers = self._links.get(link, (set(), set()))
        members = {group: self._consumers[group].members[link] for group in sorted(consumers)}
        return members, set(producers), set(self._ids.get(link, ()))

    def find(self, client_id: str, group: str = "") -> list[tuple[ClientLink, Login | None]]:
        """The connections of a client, newest first; with `group`, those of its members of that consumer group."""
        if group:
            found = self._consumers.get(group)
            members = reversed(found.members.values()) if found is not None else ()
            return [(member.link, member.login) for member in members if member.client_id == client_id]
        return list(reversed(self._by_id.get(client_id, {}).items()))

    def is_contested(self, client_id: str) -> bool:
        """Whether several accounts have used this client id within `SILENCE_S`."""
        return len(self._accounts.get(client_id, ())) > 1

    # --- changing

    def _known(self, member: Consumer | ProducerMember) -> tuple[set[str], set[str]]:
        """The groups of a connection, by kind; enters its client id."""
        link, client_id, now = member.link, member.client_id, member.seen
        if member.login is not None:
            self._accounts.setdefault(client_id, {})[member.login.name] = now
        if not getattr(link, "one_of_several", False):
            self.doubles.spoke(client_id, link, now)
        self._by_id.setdefault(client_id, {})[link] = member.login
        self._ids.setdefault(link, {}).setdefault(client_id)
        return self._links.setdefault(link, (set(), set()))

    def put_consumer(self, group: str, consumer: Consumer, *, keep_subscriptions: bool = False) -> bool:
        """A heartbeat of a consumer. True when membership or subscriptions changed.

        A subscription is replaced only by a larger version (clients renew it when their queue set changes); topics
        that the heartbeat leaves out are dropped. `keep_subscriptions` is a heartbeat that repeats none.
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
        """A client leaves. Returns the consumer groups that changed."""
        if producer_group:
            self._drop_producer(producer_group, link)
        return [consumer_group] if consumer_group and self._drop_consumer(consumer_group, link) else []

    def closed(self, link: ClientLink) -> list[str]:
        """A connection ended. Returns the consumer groups that changed, sorted."""
        consumers, producers = self._links.pop(link, (set(), set()))
        self._forget_ids(link)
        self.doubles.closed(link)
        for group in sorted(producers):
            self._drop_producer(group, link)
        return [group for group in sorted(consumers) if self._drop_consumer(group, link)]

    def expire(self, now: float) -> list[str]:
        """Drop silent clients. Returns the consumer groups that changed, sorted."""
        changed: set[str] = set()
        for name, group in list(self._consumers.items()):
            for link, consumer in list(group.members.items()):
                if now - consumer.seen > SILENCE_S:
                    self._drop_consumer(name, link)
                    changed.add(name)
                    self.doubles.closed(link)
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
            # A newer version with the same words is no news to the other members.
            changed |= known is None or (known.expression, known.expression_type) != (
                subscription.expression,
                subscription.expression_type,
            )
            held[topic] = subscription
    return changed

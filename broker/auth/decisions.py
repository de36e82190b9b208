"""Authorization of one action on a topic, consumer group or cluster.

For most names, the account's policies alone decide. This module adds the rules for the names that the broker creates
itself. Requests and `trimq account test` both go through `Decider.decide`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.accounts import ALL, CLUSTER, GET, GROUP, MANAGE, NAMESPACE, PUB, SEE, SUB, TOPIC, Account, Policy
from broker.metadata import retry_topics
from broker.metadata.retry_topics import RetryOwner
from broker.metadata.tables import Tables
from trimq.message.imports import REDRIVE_PREFIX
from trimq.message.names import (
    ANONYMOUS,
    DLQ_PREFIX,
    MAX_GROUP_BYTES,
    QUARANTINE_GROUP,
    is_reserved,
    is_retry,
    is_system_group,
    is_system_topic,
    owned_by,
    reply_topic,
    retry_topic,
)
from trimq.wire.codes import RequestCode as Code

__all__ = ["Decider", "Decision"]

_ANONYMOUS_CODES: Final = frozenset(
    {Code.PULL_MESSAGE, Code.LITE_PULL_MESSAGE, Code.PEEK_MESSAGE, Code.CHECK_CLIENT_CONFIG}
)
_REPLY_CODES: Final = frozenset({Code.SEND_REPLY_MESSAGE, Code.SEND_REPLY_MESSAGE_V2})
_QUARANTINE: Final = frozenset({QUARANTINE_GROUP, REDRIVE_PREFIX + QUARANTINE_GROUP})


class Decision(NamedTuple):
    allowed: bool
    reason: str
    conflict: bool = False
    """Whether access was denied because the name maps to another consumer group's retry topic."""


class Decider:
    """The authorization rules of one cluster."""

    def __init__(self, cluster: str, trace_topic: str, tables: Tables | None) -> None:
        self._tables = tables
        self._cluster = cluster
        self._trace_topic = trace_topic
        self._open_topics = {trace_topic, reply_topic(cluster)}

    def is_exempt(self, account: Account, code: int, kind: str, name: str) -> bool:
        """Return whether a request uses a name that all accounts share for its one purpose, and so needs no policy."""
        if kind == GROUP:
            return name == ANONYMOUS and code in _ANONYMOUS_CODES
        return code in _REPLY_CODES and name == reply_topic(self._cluster) and _handles_messages(account)

    def decide(
        self, account: Account, kind: str, name: str, actions: Sequence[str], address: str, group: str = ""
    ) -> Decision:
        """Decide whether any of `actions` is allowed from `address`. `group` is the request's consumer group."""
        if account.disabled:
            return Decision(False, "the account is disabled")
        if account.admin:
            return Decision(True, "the account is an admin")
        if actions == SEE and account.may(CLUSTER, self._cluster, (GET,), address):
            return Decision(True, "the account may read the cluster's state")
        if name in _QUARANTINE or owned_by(name) == QUARANTINE_GROUP:
            return Decision(False, "only admins may access the quarantine, which holds messages of all topics")
        decision = _of(None)
        for action in actions:
            if action in MANAGE and self._belongs_to_system(kind, name):
                decision = Decision(False, "only admins may change system resources")
            elif kind == TOPIC:
                decision = self._topic(account, name, action, address, group)
            elif kind == GROUP and action == SUB and (actions == (SUB,) or name.startswith(REDRIVE_PREFIX)):
                decision = self._use_group(account, name, address)
            elif kind == GROUP and action in MANAGE:
                decision = _of(account.deciding(GROUP, name, action, address))
                if decision.allowed:  # a group's retry topic is created and deleted with it
                    decision = self._retries(account, retry_topic(name), action, address, "")
            else:
                decision = _of(account.deciding(kind, self._cluster if kind == CLUSTER else name, action, address))
            if decision.allowed:
                break
        return decision

    def _belongs_to_system(self, kind: str, name: str) -> bool:
        if kind == TOPIC:
            return is_system_topic(name) or name in self._open_topics
        return kind != GROUP or name == ANONYMOUS or is_system_group(name)

    def _mixes_topics(self, topic: str) -> bool:
        """Return whether the topic can contain messages of any other topic. `*` means that no topic is named."""
        return topic == "*" or is_reserved(topic) or topic in self._open_topics

    def is_stable(self, kind: str, name: str, group: str = "") -> bool:
        """Return whether decisions on this name stay valid until accounts or consumer groups change."""
        if self._tables is None or not (kind == GROUP or is_retry(name)):
            return True
        if kind == GROUP:
            own = retry_topic(name)
            return not retry_topics.has_rival(self._tables, own, name) or self._owners(own) == [RetryOwner(name)]
        return not retry_topics.has_rival(self._tables, name, group or retry_topics.named_owner(name).group)

    def _owners(self, topic: str) -> list[RetryOwner]:
        return [] if self._tables is None else retry_topics.owners(self._tables, topic)

    def _use_group(self, account: Account, group: str, address: str) -> Decision:
        if group == ANONYMOUS:
            return Decision(False, "this name is reserved for reading without a consumer group")
        policy = account.deciding(GROUP, group, SUB, address)
        if policy is None and group.startswith(REDRIVE_PREFIX):
            return _redrive(account, group, address)
        decision = _of(policy)
        # A consumer group is created on first use, and then owns the retry topic named after it.
        return self._retries(account, retry_topic(group), SUB, address, "") if decision.allowed else decision

    def _topic(self, account: Account, topic: str, action: str, address: str, group: str) -> Decision:
        if action == PUB and topic == self._trace_topic and _handles_messages(account):
            return Decision(True, "every account that sends or reads messages may send traces")
        policy = account.deciding(TOPIC, topic, action, address)
        if action == SUB and self._mixes_topics(topic) and not _names_exactly(policy, topic):
            return _read_all(account, address)
        # Using a consumer group includes sending to its retry and dead-letter topics.
        on_group = SUB if action == PUB else action
        if topic.startswith(DLQ_PREFIX) and policy is None:
            return _of(account.deciding(GROUP, topic.removeprefix(DLQ_PREFIX), on_group, address))
        if is_retry(topic) and not (policy and is_retry(policy.resource.removeprefix(f"{TOPIC}:"))):
            return self._retries(account, topic, on_group, address, group)
        return _of(policy)

    def _retries(self, account: Account, name: str, action: str, address: str, group: str) -> Decision:
        """Authorize access to a retry topic.

        The account needs the rights on every owner of the topic or, if it has none yet, on the owner that the request
        implies.
        """
        owners, decision = self._owners(name), _of(None)
        for owner in owners or [retry_topics.named_owner(name, group)]:
            decision = _of(account.deciding(GROUP, owner.group, action, address))
            if owner.topic and decision.allowed:
                decision = self._topic(account, owner.topic, action, address, "")
            if not decision.allowed:
                reason = f"{name} is the retry topic of {owner}"
                return Decision(False, reason, conflict=True) if owners and owner.group != group else decision
        return decision


def _handles_messages(account: Account) -> bool:
    """Return whether an account may send to or read any topic at all."""
    granted = [policy for policy in account.policies if policy.allow and {ALL, PUB, SUB}.intersection(policy.actions)]
    return any(not policy.resource.startswith((GROUP, CLUSTER)) for policy in granted)


def _redrive(account: Account, group: str, address: str) -> Decision:
    """Authorize a redrive group by the consumer groups that it serves. A name that was cut short serves several.

    Their progress stays apart, because it is stored by dead-letter topic and needs the right on that too.
    """
    owners = [group.removeprefix(REDRIVE_PREFIX)]
    if len(group) == MAX_GROUP_BYTES:
        named = [policy.resource.removeprefix(f"{GROUP}:") for policy in account.policies]
        owners += [name for name in named if name.startswith(owners[0])]
    decisions = [_of(account.deciding(GROUP, owner, SUB, address)) for owner in owners]
    return max(decisions, key=lambda decision: decision.allowed)


def _names_exactly(policy: Policy | None, topic: str) -> bool:
    return policy is not None and topic != "*" and policy.resource == f"{TOPIC}:{topic}"


def _read_all(account: Account, address: str) -> Decision:
    """Allow access only if a policy covers all topics and no other policy makes an exception."""
    exceptions = [each.resource.partition(":")[2] for each in account.policies if each.resource.startswith(TOPIC)]
    exceptions += [
        f"{each.resource.partition(':')[2]}%" for each in account.policies if each.resource.startswith(NAMESPACE)
    ]
    decisions = [_of(account.deciding(TOPIC, name, SUB, address)) for name in ("*", *exceptions)]
    denial = next((each for each in decisions if not each.allowed), None)
    return (
        decisions[0]
        if denial is None
        else Decision(False, f"the topic holds messages of all topics, and {denial.reason}")
    )


def _of(policy: Policy | None) -> Decision:
    return Decision(False, "no policy matches") if policy is None else Decision(policy.allow, str(policy))

"""The rules of accounts, and those that cover another team's topics or groups only because of their names."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from trimq.message.names import is_percent_encoded
from trimq.wire.body.account import encoded_names_of

__all__ = ["Overlap", "Rule", "default_groups", "group_overlaps", "namespace_overlaps"]


@dataclass(frozen=True, slots=True, order=True)
class Rule:
    """A rule that allows or denies actions on a resource, such as `Pub` on `Topic:orders`."""

    resource: str
    actions: tuple[str, ...]
    allow: bool
    sources: tuple[str, ...]
    """The client addresses that the rule applies to, or empty for all."""
    default: bool
    """Whether the rule applies only when no other rule matches."""

    def __str__(self) -> str:
        sources = f" from {','.join(self.sources)}" if self.sources else ""
        denial, fallback = "" if self.allow else "not ", " (else)" if self.default else ""
        return f"{denial}{'|'.join(self.actions)} {self.resource}{sources}{fallback}"


class Overlap(NamedTuple):
    """A grant that covers more than it appears to."""

    accounts: tuple[str, ...]
    what: str
    why: str
    remedy: str


def default_groups(account: str) -> tuple[str, str]:
    """Return the consumer groups that a reader may use unless others are named."""
    return account, f"{account}-*"


def group_overlaps(accounts: Mapping[str, Sequence[Rule]]) -> Iterator[Overlap]:
    """Yield the accounts whose default grant covers the consumer groups that are named after another account."""
    for name, rules in accounts.items():
        own = [group for group in _patterns(rules, "Group", allow=True) if group.startswith(name)]
        prefixes = [name[:at] for at, letter in enumerate(name) if letter == "-"]
        for other in sorted(accounts.keys() & prefixes):
            _, wide = default_groups(other)
            allowed = _patterns(accounts[other], "Group", allow=True)
            # A narrower rule, whether it allows or denies, shows that an admin has decided.
            named = [*allowed, *_patterns(accounts[other], "Group", allow=False)]
            narrower = [rule for rule in named if rule != wide and _covers(wide, rule)]
            exposed = [group for group in own if not any(_covers(rule, group) for rule in narrower)]
            if wide in allowed and exposed:
                yield Overlap(
                    (other, name),
                    f"account {other} may use the consumer groups of account {name}",
                    f"its right on {wide} covers {', '.join(exposed)}, with their retries and dead letters",
                    f"grant {other} its own groups by name, then run trimq account revoke {other} --use "
                    f"'{wide}'; if the access is intended, run trimq account grant {other} --use '{name}*'",
                )


def namespace_overlaps(accounts: Mapping[str, Sequence[Rule]], topics: Iterable[str]) -> Iterator[Overlap]:
    """Yield the grants on a namespace that cover Celery topics, whose `%` does not end a namespace."""
    encoded = [topic for topic in topics if is_percent_encoded(topic)]
    for name, rules in accounts.items():
        denied = {rule.resource for rule in rules if not rule.allow}
        named = [*_patterns(rules, "Topic", allow=True), *_patterns(rules, "Topic", allow=False)]
        for namespace in _patterns(rules, "Namespace", allow=True):
            resource = f"Namespace:{namespace}"
            if encoded_names_of(resource) in denied:
                continue
            for topic in encoded:
                if _covers(namespace, topic.partition("%")[0]) and not any(_covers(rule, topic) for rule in named):
                    yield Overlap(
                        (name,),
                        f"account {name} has rights on Celery topics through {resource}",
                        f"the encoded name {topic} begins like a name in that namespace",
                        "delete that policy and create it again; if the access is intended, grant the topics by name",
                    )
                    break


def _patterns(rules: Sequence[Rule], kind: str, *, allow: bool) -> list[str]:
    resources = [rule.resource for rule in rules if rule.allow == allow and not rule.default]
    return [resource.partition(":")[2] for resource in resources if resource.startswith(f"{kind}:")]


def _covers(pattern: str, name: str) -> bool:
    return name == pattern or (pattern.endswith("*") and name.startswith(pattern[:-1]))

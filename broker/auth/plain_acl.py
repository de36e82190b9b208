"""RocketMQ's ACL 1.0: its file `plain_acl.yml`, and its words for rights, as accounts and policies of ours."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from broker.auth.accounts import ALL, GROUP, PUB, SUB, TOPIC, Account, Policy, Secret, merged
from trimq.message.names import group_of_retry
from trimq.plain_yaml import YamlMapping, YamlValue, read_yaml
from trimq.wire.signature import check_name, check_secret

__all__ = ["Imported", "plain_files", "read_plain_acl", "read_plain_files", "updated_policies"]

_WORDS: dict[str, tuple[str, ...]] = {"PUB": (PUB,), "SUB": (SUB,), "PUB|SUB": (PUB, SUB), "SUB|PUB": (PUB, SUB)}


def updated_policies(old: Sequence[Policy], fields: Mapping[str, str]) -> tuple[Policy, ...]:
    """Apply the fields of an ACL 1.0 account, with lists joined by commas. Raises `ValueError`.

    As in RocketMQ, a given list or default replaces the old one, and a field that is left out changes nothing.
    """
    policies = tuple(old)
    listed: dict[str, str] = {}
    for kind in (GROUP, TOPIC):
        if (entries := fields.get(f"{kind.lower()}Perms")) is not None:
            policies = tuple(each for each in policies if each.fallback or not each.resource.startswith(f"{kind}:"))
            listed.update(_entry(kind, each) for each in entries.split(",") if each.strip())
        default = fields.get(f"default{kind}Perm", "").strip()
        has_default = any(each.fallback and each.resource == f"{kind}:*" for each in policies)
        if default or (not has_default and (entries is not None or not old)):
            policies = merged(policies, _policies(f"{kind}:*", default or "DENY", fallback=True))
    return merged(policies, [each for resource, word in listed.items() for each in _policies(resource, word)])


def _entry(kind: str, text: str) -> tuple[str, str]:
    """The resource and the permission of `name=WORD`."""
    name, equals, word = (part.strip() for part in text.partition("="))
    if not equals:
        raise ValueError(f"{text!r} is no name=PUB|SUB")
    if "*" in name:
        raise ValueError(f"{text!r}: names are exact in ACL 1.0; for a prefix use `trimq account grant`")
    group = group_of_retry(name) if kind == TOPIC else None
    return f"{GROUP}:{group}" if group else f"{kind}:{name}", word


def _policies(resource: str, word: str, *, fallback: bool = False) -> list[Policy]:
    """Allow what the word names and deny the rest, so that no default or wider rule adds to it."""
    if word == "DENY":
        return [Policy(resource, (ALL,), allow=False, fallback=fallback).check()]
    if word not in _WORDS:
        raise ValueError(f"{word!r} for {resource}: PUB, SUB, PUB|SUB or DENY is needed")
    policies = [Policy(resource, _WORDS[word], fallback=fallback).check()]
    if denied := tuple(action for action in (PUB, SUB) if action not in _WORDS[word]):
        policies.append(Policy(resource, denied, allow=False, fallback=fallback))
    return policies


@dataclass
class Imported:
    """What files say in our terms."""

    accounts: list[Account] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    """What is left out, and why."""


def plain_files(path: Path) -> list[Path]:
    """The file; of a folder, those that RocketMQ reads in its `conf`: plain_acl.yml and all below acl."""
    if not path.is_dir():
        return [path]
    below = sorted(each for each in (path / "acl").rglob("*") if each.suffix in (".yml", ".yaml"))
    return [each for each in (path / "plain_acl.yml", *below) if each.is_file()]


def read_plain_files(path: Path, now_ms: int = 0) -> Imported:
    """The accounts of all these files; one that stands in several counts where it is read first.

    Raises `OSError`, and `ValueError` with the file and line that are wrong.
    """
    found = Imported()
    for file in plain_files(path):
        try:
            each = read_plain_acl(file.read_bytes(), now_ms)
        except ValueError as problem:
            raise ValueError(f"{file}: {problem}") from None
        known = {account.name for account in found.accounts}
        found.accounts += [account for account in each.accounts if account.name not in known]
        found.notices += [f"{file}: {notice}" for notice in each.notices]
    return found


_KEYS: Final = {
    *("accessKey", "secretKey", "admin", "whiteRemoteAddress"),
    *("defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms"),
}


def read_plain_acl(text: str | bytes, now_ms: int = 0) -> Imported:
    """The accounts of a plain_acl.yml. Raises `ValueError` with the line that is wrong."""
    found = Imported()
    content = read_yaml(text)
    if content.get("globalWhiteRemoteAddresses"):
        found.notices.append("globalWhiteRemoteAddresses is left out: nobody is let in without a secret here")
    for entry in _list(content, "accounts"):
        if not isinstance(entry, YamlMapping):
            raise ValueError(f"line {content.line}: an entry of accounts has no accessKey")
        try:
            found.accounts.append(_account(entry, now_ms))
        except ValueError as problem:
            raise ValueError(f"line {entry.line}: {problem}") from None
        name = found.accounts[-1].name
        if entry.get("whiteRemoteAddress"):
            found.notices.append(f"whiteRemoteAddress of {name} is left out: it has to sign from there, too")
        found.notices += [f"line {entry.line}: {key} of {name} means nothing" for key in entry if key not in _KEYS]
    return found


def _account(entry: YamlMapping, now_ms: int) -> Account:
    name = check_name(_word(entry, "accessKey"))
    try:
        defaults = {key: _word(entry, key) for key in ("defaultTopicPerm", "defaultGroupPerm")}
        lists = {key: ",".join(map(str, _list(entry, key))) for key in ("topicPerms", "groupPerms")}
        policies = updated_policies((), defaults | lists)
        secret = Secret(check_secret(_word(entry, "secretKey")), now_ms)
    except ValueError as problem:
        raise ValueError(f"account {name}: {problem}") from None
    return Account(name, (secret,), admin=_word(entry, "admin").lower() == "true", policies=policies)


def _list(mapping: YamlMapping, key: str) -> list[YamlValue]:
    value = mapping.get(key) or []
    if not isinstance(value, list):
        raise ValueError(f"{key} is no list: each of its lines begins with a dash")
    return value


def _word(entry: YamlMapping, key: str) -> str:
    value = entry.get(key, "")
    if not isinstance(value, str):
        raise ValueError(f"{key} is a list: one value is needed")
    return value

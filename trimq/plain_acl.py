"""Parsing and validation of RocketMQ's `plain_acl.yml`, for a broker's first start and `trimq account import`.

An account is returned as the fields of request 50 (UPDATE_AND_CREATE_ACL_CONFIG). Every field is present, because the
request keeps the old value of any field that it omits.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from trimq.plain_yaml import YamlMapping, YamlValue, read_yaml
from trimq.typed_values import boolean, nearest
from trimq.wire.signature import check_name, check_secret

__all__ = ["parse_list", "parse_permission", "read_accounts"]

_FILE_KEYS: Final = ("accounts", "globalWhiteRemoteAddresses", "dataVersion")
_ACCOUNT_KEYS: Final = (
    *("accessKey", "secretKey", "admin", "whiteRemoteAddress"),
    *("defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms"),
)


def parse_permission(word: str, resource: str) -> frozenset[str]:
    """Return the subset of PUB and SUB that a permission string allows. Raises `ValueError`."""
    parts = frozenset(part.strip() for part in word.split("|"))
    if parts != {"DENY"} and not parts <= {"PUB", "SUB"}:
        raise ValueError(f"invalid permission {word!r} for {resource}: expected PUB, SUB, PUB|SUB or DENY")
    return parts - {"DENY"}


def parse_list(text: str, kind: str) -> dict[str, frozenset[str]]:
    """Parse `name=WORD,name=WORD` into permissions by name. The last entry for a name wins. Raises `ValueError`."""
    found = {}
    for entry in filter(str.strip, text.split(",")):
        name, equals, word = (part.strip() for part in entry.partition("="))
        if "*" in name:
            raise ValueError(f"{entry!r}: ACL 1.0 does not support wildcards; for a prefix use `trimq account grant`")
        if not equals or not re.fullmatch(r"[%|\w.-]+", name, re.ASCII):
            raise ValueError(f"invalid entry {entry!r}: expected name=PUB|SUB")
        found[name] = parse_permission(word, f"{kind}:{name}")
    return found


def read_accounts(text: str | bytes) -> tuple[list[dict[str, str]], list[str]]:
    """Return a file's accounts, and notices about ignored settings. Raises `ValueError` with the line number."""
    content = read_yaml(text)
    _check_keys(content, _FILE_KEYS)
    accounts: dict[str, dict[str, str]] = {}
    notices = []
    if content.get("globalWhiteRemoteAddresses"):
        notices.append("globalWhiteRemoteAddresses is ignored: trimq admits no client without a secret")
    for entry in _list(content, "accounts"):
        if not isinstance(entry, YamlMapping):
            raise ValueError(f"line {content.line}: an entry of accounts has no accessKey")
        try:
            fields = _account(entry)
        except ValueError as problem:
            raise ValueError(f"line {entry.line}: {problem}") from None
        name = fields["accessKey"]
        if accounts.setdefault(name, fields) is not fields:
            raise ValueError(f"line {entry.line}: account {name} is defined twice")
        if entry.get("whiteRemoteAddress"):
            notices.append(f"whiteRemoteAddress of {name} is ignored: requests from that address must be signed too")
        if fields["admin"] == "true" and (fields["topicPerms"] or fields["groupPerms"]):
            notices.append(f"{name} is an admin, so its topic and group permissions do not restrict it")
    return list(accounts.values()), notices


def _account(entry: YamlMapping) -> dict[str, str]:
    _check_keys(entry, _ACCOUNT_KEYS)
    name = check_name(_word(entry, "accessKey"))
    fields = {"accessKey": name}
    try:
        for kind in ("Topic", "Group"):
            default, listed = f"default{kind}Perm", f"{kind.lower()}Perms"
            fields[default] = _word(entry, default) or "DENY"
            fields[listed] = ",".join(map(str, _list(entry, listed)))
            parse_permission(fields[default], f"{kind}:*")
            parse_list(fields[listed], kind)
        fields["secretKey"] = check_secret(_word(entry, "secretKey"))
        try:
            fields["admin"] = str(boolean().read(_word(entry, "admin") or "false")).lower()
        except KeyError:
            raise ValueError("admin must be true or false") from None
    except ValueError as problem:
        raise ValueError(f"account {name}: {problem}") from None
    return fields


def _check_keys(mapping: YamlMapping, known: Collection[str]) -> None:
    """Reject unknown keys, because a misspelled or misplaced one would lose accounts or denials."""
    for key in mapping:
        if key not in known:
            shown = key.partition(":")[0][:40]  # without a space after the colon, the value is part of the key
            raise ValueError(f"{shown} is not a valid key here{nearest(key, known)}")


def _list(mapping: YamlMapping, key: str) -> list[YamlValue]:
    value = mapping.get(key) or []
    if not isinstance(value, list):
        raise ValueError(f"{key} must be a list: start each of its lines with a dash")
    return value


def _word(entry: YamlMapping, key: str) -> str:
    value = entry.get(key, "")
    if not isinstance(value, str):
        raise ValueError(f"{key} must be a single value, not a list")
    return value

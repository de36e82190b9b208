"""Responses as flat tables of fields, without the values that must differ: ids, times, positions and addresses."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

Transcript = dict[str, dict[str, str]]
"""Request name → field → value."""

ABSENT = "none"
_VARYING = re.compile(
    r"(msgId|transactionId|recallHandle|popTime|__FIRST_FAILURE_MS|storedAt|POP_CK|1ST_POP_TIME|consumeTps|clientAddr|brokerAddrs\.0"
    r"|[tT]imestamp|TimeStamp|Phyoffset|stateVersion|counter|ORIGIN_MESSAGE_ID|TIMER_\w+_MS|__transactionId__"
    r"|transaction_id|re(call|ceipt)_handle|_host|port)$"
)


class Difference(NamedTuple):
    request: str
    field: str
    apache: str
    trimq: str


def flatten(value: object, path: str = "") -> Iterator[tuple[str, str]]:
    """The leaves of nested dictionaries and lists, by their paths. Null and empty values count as absent."""
    if isinstance(value, Mapping | list):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from flatten(each, f"{path}.{key}" if path else str(key))
    elif value is not None and value != "":
        text = str(value).lower() if isinstance(value, bool) else str(value)
        varies = path == "reviveQid" or (_VARYING.search(path) and text not in ("0", "-1"))
        yield path, "varies" if varies and text != "999" else text  # 999 is the revive queue of ordered pops


def differences(apache: Transcript, trimq: Transcript) -> list[Difference]:
    """Compare two transcripts. If the response codes differ, the other fields are not compared."""
    assert list(apache) == list(trimq)
    found = []
    for request, theirs in apache.items():
        ours = trimq[request]
        fields = ["code"] if theirs["code"] != ours["code"] else sorted(theirs.keys() | ours.keys())
        pairs = (Difference(request, field, theirs.get(field, ABSENT), ours.get(field, ABSENT)) for field in fields)
        found += [each for each in pairs if each.apache != each.trimq]
    return found

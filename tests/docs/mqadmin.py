"""`docs/reference/mqadmin.md`, from the results that the interop test asserts: run `python -m tests.docs.mqadmin`."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from pathlib import Path

from tests.interop.java_home import VERSIONS
from tests.interop.mqadmin import COMMANDS, WORKS, Command

__all__ = ["DOCUMENT", "document"]

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/reference/mqadmin.md"

HEAD = """\
# mqadmin

<!-- written by `python -m tests.docs.mqadmin` -->

RocketMQ's admin tool works with a trimq cluster: `mqadmin COMMAND -n NAMESRV`. Every command of versions 4.9.8, 5.3.3
and 5.5.0 is tested against three nodes, with a leader killed halfway through.

Without accounts, brokers [restrict](security.md#administration-without-accounts) the account commands, `deleteTopic`,
`deleteSubGroup`, `updateBrokerConfig`, `cleanExpiredCQ`, `cleanUnusedTopic`, `deleteExpiredCommitLog`, and
`updateTopic` or `updateTopicList` with attributes that let messages be deleted, such as retention limits. Name servers
always restrict `updateKvConfig`, `deleteKvConfig`, `wipeWritePerm`, `addWritePerm`, `updateOrderConf` (except
`-m get`), `updateTopic -o true` and `deleteTopic`.

`updateTopic -t TBW102`, which RocketMQ refuses by default, sets the permission and the largest queue count of the
topics that sends create from then on. To turn off their creation, use `autoCreateTopicEnable`.
"""

MODULES = ("client4", "client5", "client55")


def _versions(name: str) -> str:
    """The versions of mqadmin that have this command."""
    prefixes = tuple(each.only for each in COMMANDS if each.name == name)
    return ", ".join(VERSIONS[module] for module in MODULES if module.startswith(prefixes))


def _names(commands: Iterable[Command]) -> str:
    return ", ".join(dict.fromkeys(f"`{each.name}`" for each in commands))


def document() -> str:
    """The whole page: the commands that work, then one row for each reason why others do not."""
    others = [each for each in COMMANDS if each.result != WORKS]
    listed = {each.name for each in others}
    working: dict[str, list[Command]] = {}
    for each in COMMANDS:
        if each.name not in listed:
            working.setdefault(_versions(each.name), []).append(each)
    lines = [HEAD, "## Supported commands", ""]
    for versions, commands in working.items():
        lines += [textwrap.fill(f"**In {versions}:** {_names(commands)}.", 120), ""]
    lines += ["## Commands that differ or are refused", ""]
    lines += ["A refused command fails with an error that gives the reason. An offline one contacts no server.", ""]
    lines += ["| command | result | reason |", "|---|---|---|"]
    for result, why in dict.fromkeys((each.result, each.why) for each in others):
        names = _names(each for each in others if (each.result, each.why) == (result, why))
        lines.append(f"| {names} | {result} | {why} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(document(), encoding="utf-8")

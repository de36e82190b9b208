"""Which addresses a client is told: a broker registers one, and clients of some networks reach it by another.

`addressesByNetwork` lists these. Answers that name brokers are rewritten for the client that asks, and say what was
replaced (`advertised`), since brokers name their leader by the registered address.

Where all brokers are on the name server's host, answers also say by which address it was reached (`reachedAt`). A
client that dialled another one has come through a port mapping, and may find the brokers the same way.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple

from trimq.remoting.listening import host_of
from trimq.typed_values import Parser, Unclear, parts
from trimq.wire.command import decode, encode

__all__ = ["RULES", "Rule", "for_client"]

_ADDRESS: Final = r"(?:[\w.-]+|\[[\w:.%]+\]):\d{1,5}"
_RULE: Final = re.compile(rf"({_ADDRESS})=({_ADDRESS})@(.+)", re.ASCII)
_IN_JSON: Final = re.compile(rf'(?<=:"){_ADDRESS}(?=")', re.ASCII)


class Rule(NamedTuple):
    registered: str
    told: str
    clients: IPv4Network | IPv6Network

    def __str__(self) -> str:
        return f"{self.registered}={self.told}@{self.clients}"


def _read(text: str) -> Rule:
    found = _RULE.fullmatch(text)
    if found is None or not all(0 < int(each.rpartition(":")[2]) < 65536 for each in found.group(1, 2)):
        raise Unclear(f"{text!r} is no rule")
    try:
        return Rule(found[1], found[2], ip_network(found[3]))
    except ValueError as error:
        raise Unclear(str(error)) from None


RULES: Final = Parser(
    lambda text: tuple(map(_read, parts(text))), "rules such as 10.0.0.5:10911=mq.example:20911@192.168.0.0/16;..."
)


def for_client(answer: bytes, rules: Sequence[Rule], peer: str, local: str, brokers: Iterable[str]) -> bytes:
    """The answer for the client at `peer`, which reached us at `local`. `brokers`: all registered addresses."""
    told = _replaced(rules, peer) if rules else {}
    here = host_of(local)
    if told:
        command = decode(answer[4:])
        command.body = _IN_JSON.sub(lambda each: told.get(each[0], each[0]), bytes(command.body).decode()).encode()
        command.ext["advertised"] = ";".join(map("=".join, told.items()))
    elif here != host_of(peer) and all(host_of(each) == here for each in brokers):
        command = decode(answer[4:])
        command.ext["reachedAt"] = local
    else:
        return answer
    return encode(command)


def _replaced(rules: Sequence[Rule], peer: str) -> dict[str, str]:
    """Of several rules for one broker, that of the smallest network counts."""
    try:
        client = ip_address(host_of(peer))
    except ValueError:
        return {}
    fitting = sorted((each for each in rules if client in each.clients), key=lambda each: each.clients.prefixlen)
    return {each.registered: each.told for each in fitting}

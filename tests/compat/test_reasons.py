"""A refusal has a reason for today's clients, and the fragment of text that clients of release 0.3 match."""

import ast
import re
from pathlib import Path

import pytest
from trio.testing import MockClock

from tests.broker.support import open_local, open_user
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import FRAGMENTS, Reason, reason_of

ROOT = Path(__file__).resolve().parents[2]
MATCHED_BY_OLD_CLIENTS = {
    "no_such_queue": "is out of range: topic",
    "topic_is_logical": "has logical queues, which this producer does not know",
    "awaiting_accounts": "no accounts yet",
    "host_not_allowed": "adminAllowFrom",
    "not_readable": "is not readable (perm",
    "write_only": "is write-only",
    "no_consumer_online": "No Any Consumer online",
    "not_found": "not exist",
}


def test_every_refusal_with_a_reason_has_the_fragment_and_the_reverse() -> None:
    code_of = {reason: f"ResponseCode.{code.name}" for reason, code, _ in FRAGMENTS}
    used = set()
    for path in (ROOT / "broker").rglob("*.py"):
        text = path.read_text()
        for call in ast.walk(ast.parse(text)) if "Refused(" in text else ():
            if isinstance(call, ast.Call) and getattr(call.func, "id", "") == "Refused":
                source = ast.unparse(call)
                for reason, fragment in MATCHED_BY_OLD_CLIENTS.items():
                    stated = f"Reason.{reason.upper()}.ext" in source
                    assert stated == (fragment in source and code_of[reason] in source), f"{path}:{call.lineno}"
                    if stated:
                        used.add(reason)
    assert used == set(MATCHED_BY_OLD_CLIENTS)


def test_only_one_module_looks_into_remarks() -> None:
    matching = re.compile(r" in (\w+\.remark\b(?!\.split)|error\.message\b)")
    found = [path.name for path in (ROOT / "trimq").rglob("*.py") if matching.search(path.read_text())]
    assert found == ["reasons.py"]


@pytest.mark.parametrize(("reason", "code", "fragment"), FRAGMENTS)
def test_a_server_without_reasons_is_understood(reason: Reason, code: int, fragment: str) -> None:
    assert fragment == MATCHED_BY_OLD_CLIENTS.get(reason, fragment)
    assert reason_of(Command(code=code, remark=f"... {fragment} ...")) == reason
    assert reason_of(Command(code=code, remark="reworded", ext=reason.ext)) == reason
    assert reason_of(Command(code=ResponseCode.SYSTEM_BUSY, remark=fragment)) == ""


@pytest.mark.trio
async def test_the_reason_reaches_the_client(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world), open_user(world, replica.address, host="10.9.9.9") as remote:
        await user.send("T", b"x")
        responses = [
            await user.send("T", b"x", queue=99),
            await user.request(RequestCode.GET_PRODUCER_CONNECTION_LIST, {"producerGroup": "nobody"}),
            await remote.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}),
        ]
        assert [response.ext["reason"] for response in responses] == ["no_such_queue", "not_found", "host_not_allowed"]


@pytest.mark.trio
async def test_sends_commits_and_pops_give_one_reason_for_a_missing_queue(autojump_clock: MockClock) -> None:
    where = {"consumerGroup": "g", "topic": "T", "queueId": "99"}
    pop = {"maxMsgNums": "1", "invisibleTime": "30000", "pollTime": "0", "bornTime": "0", "initMode": "0"}
    async with open_local() as (_, user, _):
        await user.send("T", b"x")
        responses = [
            await user.send("created-by-this-send", b"x", queue=99),
            await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, where | {"commitOffset": "0"}),
            await user.request(RequestCode.POP_MESSAGE, where | pop),
        ]
        assert [response.ext.get("reason") for response in responses] == ["no_such_queue"] * 3

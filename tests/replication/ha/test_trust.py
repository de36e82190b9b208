"""Trust in a log across restarts: only a leader's commit clears a doubt."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import pytest

from broker.replication.master_slave.rules import GroupRules
from broker.replication.master_slave.suspect_log import Trust
from broker.store.commit_log import CommitLog, LogCondition
from broker.store.fs_memory import MemoryFileSystem
from broker.store.identity import LogTrust
from tests.replication.small import memory_fs

pytestmark = pytest.mark.trio


@dataclass
class Log:
    result: LogCondition


async def started(fs: MemoryFileSystem, boot: str, result: LogCondition) -> tuple[Trust, GroupRules]:
    """Start a replica with this boot id, and with its log recovered in this condition."""
    rules = GroupRules()
    trust = Trust(fs, boot, rules)
    await trust.validate(cast("CommitLog", Log(result)))
    return trust, rules


async def test_the_log_stays_trusted_after_a_process_crash_but_not_a_machine_crash() -> None:
    fs = memory_fs("trust")
    assert (await started(fs, "1", LogCondition.UNFORMED))[0].whole
    assert (await started(fs, "1", LogCondition.CRASH))[0].whole
    assert (await started(fs, "2", LogCondition.NORMAL))[0].whole, "a clean stop has synced everything"
    assert (await started(fs, "3", LogCondition.CRASH))[1].belief is LogTrust.DOUBTED
    assert (await started(fs, "", LogCondition.CRASH))[1].belief is LogTrust.DOUBTED, "nobody knows"


async def test_a_log_stays_doubted_until_a_leader_verifies_it() -> None:
    fs = memory_fs("trust")
    await started(fs, "1", LogCondition.UNFORMED)
    await started(fs, "2", LogCondition.CRASH)
    assert (await started(fs, "2", LogCondition.CRASH))[1].belief is LogTrust.DOUBTED, "a restart brings nothing back"
    trust, rules = await started(fs, "2", LogCondition.NORMAL)
    assert rules.belief is LogTrust.DOUBTED, "nor does a clean stop"
    await trust.prove()()
    assert trust.whole
    assert (await started(fs, "2", LogCondition.CRASH))[0].whole


async def test_an_operators_trust_override_is_persisted() -> None:
    fs = memory_fs("trust")
    trust, rules = await started(fs, "1", LogCondition.UNFORMED)
    await trust.accept()
    assert rules.belief is LogTrust.ACCEPTED
    assert (await started(fs, "1", LogCondition.CRASH))[1].belief is LogTrust.ACCEPTED
    assert (await started(fs, "2", LogCondition.CRASH))[1].belief is LogTrust.DOUBTED, "it did not know of this stop"

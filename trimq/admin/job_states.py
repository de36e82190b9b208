"""Asks the replica groups about single jobs, and merges their answers. A redrive can move a job to another."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from trimq.admin.session import Session, in_parallel
from trimq.client.connection import Instance
from trimq.client.job_status import JobStatus, as_message_key
from trimq.errors import BadRequest, Denied, NoRoute, TrimqError, group_is_down
from trimq.message.names import check_group, check_topic
from trimq.wire.body.jobs import (
    CANCELLED,
    REDRIVEN,
    UNFINISHED,
    JobRow,
    JobRows,
    JobState,
    precedence,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.base import Header
from trimq.wire.headers.jobs import ChangeJobHeader, JobHeader
from trimq.wire.reasons import Reason

__all__ = ["JobQuery", "unsupported"]

BODY_MAX: Final = 8 << 20
KEY_MAX: Final = 1_024


def unsupported(broker: str) -> BadRequest:
    advice = "upgrade it to trimq 0.5"
    return BadRequest(f"{broker} cannot tell the states of jobs", advice=advice, reason=Reason.LEVEL_TOO_LOW)


class _Answer(NamedTuple):
    """What one replica group knows about a job."""

    group: str
    row: JobRow
    header: JobHeader
    """The request that finds it there."""


@dataclass(frozen=True, slots=True)
class JobQuery:
    """The jobs of one consumer group in one topic."""

    instance: Instance
    session: Session
    topic: str
    group: str

    def __post_init__(self) -> None:
        check_topic(self.topic)
        check_group(self.group)

    async def status(self, id: str, *, body_max: int = BODY_MAX) -> JobStatus:
        return self._status(id, await self._of_job(id, body_max))

    async def find(self, key: str) -> Sequence[JobStatus]:
        header = JobHeader(consumer_group=self.group, topic=self.topic, key=_checked(as_message_key(key)))
        answers, outage = await self._ask_all(header)
        if outage is not None:
            raise outage
        newest_first = sorted(answers, key=lambda each: -each.row.sentMs)
        return [await self.status(id) for id in dict.fromkeys(each.row.id for each in newest_first)]

    async def cancel(self, id: str) -> bool:
        answers = await self._of_job(id, 0, needs_all=True)
        if all(each.row.state is not JobState.RUNNING for each in answers):
            pending = [each for each in answers if each.row.state in UNFINISHED]
            for each in pending or [each for each in answers[:1] if each.row.state is JobState.DEAD]:
                await self._change(each, ChangeJobHeader(**asdict(each.header), action="cancel"))
        return (await self.status(id, body_max=0)).reason == CANCELLED

    async def hasten(self, id: str) -> JobStatus:
        """End the delay of a job if it is retrying. Return the status that it had."""
        answers = await self._of_job(id, 0)
        if answers and answers[0].row.state is JobState.RETRYING:
            await self._change(answers[0], ChangeJobHeader(**asdict(answers[0].header), action="retry"))
        return self._status(id, answers)

    async def request(self, replica_group: str, code: int, header: Header) -> JobRows:
        ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        response = await self.session.request(replica_group, code, header.to_ext(), ok=ok)
        if response.code != ResponseCode.SUCCESS:
            raise unsupported(replica_group)
        return JobRows.from_json(response.body)

    async def _change(self, answer: _Answer, header: ChangeJobHeader) -> None:
        await self.request(answer.group, RequestCode.CHANGE_JOB, header)

    def _status(self, id: str, answers: Sequence[_Answer]) -> JobStatus:
        if not answers:
            return JobStatus(id=id, topic=self.topic, group=self.group, state=JobState.UNKNOWN)
        rows = [each.row for each in answers]
        failures = sorted({failure for row in rows for failure in row.failures}, key=lambda each: each.atMs)
        row = replace(rows[0], failures=tuple(failures), sentMs=min(row.sentMs for row in rows))
        return JobStatus.of(row, self.topic, self.group, answers[0].group)

    async def _of_job(self, id: str, body_max: int, *, needs_all: bool = False, waits: bool = True) -> list[_Answer]:
        """Return the answers, first the one that decides. That a job has ended takes all replica groups."""
        header = JobHeader(consumer_group=self.group, topic=self.topic, id=_checked(id), body_max=body_max)
        answers, outage = await self._ranked(header)
        if answers and answers[0].row.reason == REDRIVEN:  # its copy was stored before the mark, so now it is seen
            answers, outage = await self._ranked(header)
        is_pending = bool(answers) and answers[0].row.state in UNFINISHED
        if outage is None or (is_pending and not needs_all):
            return answers
        if not (waits and isinstance(outage, NoRoute)):
            raise outage
        await self.session.require_all(topic=self.topic)  # a client's session waits for a restart
        return await self._of_job(id, body_max, needs_all=needs_all, waits=False)

    async def _ranked(self, header: JobHeader) -> tuple[list[_Answer], TrimqError | None]:
        answers, outage = await self._ask_all(header)
        for moved in [each.row for each in answers if each.row.hasMoved]:
            at_owner, failure = await self._ask_all(replace(header, queue_id=moved.queueId, offset=moved.offset))
            answers, outage = [*at_owner, *answers], outage or failure
        answers.sort(key=lambda each: (precedence(each.row), each.row.state is not JobState.UNKNOWN), reverse=True)
        return answers, outage

    async def _ask_all(self, header: JobHeader) -> tuple[list[_Answer], TrimqError | None]:
        """Return the answers, and the error of any replica group that is down."""
        cluster = await self.session.cluster(topic=self.topic)
        outages: list[TrimqError] = [group_is_down(*cluster.missing)] if cluster.missing else []
        if not cluster.brokerAddrTable:
            outages.append(
                NoRoute("no broker is registered", advice="start a broker, or check the name server address")
            )
        hosts: list[str] = []
        with suppress(NoRoute):
            hosts = [group.name for group in (await self.instance.routes.whole(self.topic)).groups]

        cursors: dict[str, str] = {}

        async def ask(name: str) -> list[_Answer]:
            asked = replace(header, cursor=cursors.pop(name, ""))
            try:
                response = await self.request(name, RequestCode.GET_JOBS, asked)
            except (BadRequest, Denied):
                raise
            except TrimqError as error:
                outages.append(error)
                return []
            cursors.update({name: response.cursor} if response.cursor else {})
            return [_Answer(name, row, asked) for row in response.rows]

        async def ask_each(names: Sequence[str]) -> list[_Answer]:
            return [answer for of_group in await in_parallel(names, ask) for answer in of_group]

        # The others may have had the topic before its deletion, which its dead letters outlive.
        answers = await ask_each(hosts) or await ask_each(sorted(cluster.brokerAddrTable.keys() - hosts))
        while cursors and all(each.row.state is JobState.UNKNOWN for each in answers):
            answers += await ask_each(sorted(cursors))
        return answers, next(iter(outages), None)


def _checked(text: object) -> str:
    if not isinstance(text, str) or not 0 < len(text) <= KEY_MAX or not text.isprintable():
        raise BadRequest(f"a job's id or key must be 1 to {KEY_MAX} printable characters, got {text!r:.60}")
    return text

"""The results of jobs: messages in an ordinary topic, with the job's id as their key."""

from __future__ import annotations

import hashlib
from typing import Final

import anyio
import msgspec

from trimq.client.client import Client
from trimq.client.job_status import JobState
from trimq.client.model import Message, Received
from trimq.client.timing import Backoff
from trimq.errors import BadRequest, Denied, TrimqError
from trimq.logs import library_log
from trimq.message.retry import Failure
from trimq.tasks.topics import DeclaredTopic
from trimq.wire.reasons import Reason

__all__ = ["Failed", "JobFailed", "Outcome", "ResultWriter", "digest_of", "is_final", "read_outcome", "result_message"]

log = library_log(__name__)

BRIEF_S: Final = 0.5
ATTEMPT_S: Final = 10.0
"""How long one attempt to store a result may take. A shutdown waits for it."""


class JobFailed(TrimqError):
    """Raised for the result of a job that has none: it is dead or gone, or has run without storing a valid one.

    For example:

        job = await bill.send(43, Decimal(0))
        try:
            await job.result()
        except JobFailed as error:
            print(error.state, error.error_type, error)
    """

    def __init__(
        self,
        message: str = "",
        *,
        id: str = "",
        error_type: str = "",
        state: JobState = JobState.DEAD,
        advice: str | None = None,
    ) -> None:
        super().__init__(message, advice=advice)
        self.id = id
        self.error_type = error_type
        """The class of the task's last exception, or "" if its worker died."""
        self.state = state
        """Dead, gone, done if it has run, or unknown if the brokers have forgotten it during the wait."""


class Failed(msgspec.Struct, frozen=True):
    reason: str
    type: str = ""
    has_run: bool = False
    """Whether the job is done, and only its result is at fault."""

    @classmethod
    def of_result(cls, problem: str) -> Failed:
        return cls(Failure(f"the job has run, but its result {problem}").reason, has_run=True)


class Outcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a result."""

    value: msgspec.Raw = msgspec.Raw()
    error: Failed | None = None
    same_as: str = ""
    """For a job that was not stored because it repeats an idempotency key, the id of the first."""
    digest: str = ""
    """That of the job's arguments. Workers of 0.4 leave it out."""
    details: str = ""
    """What the JSON of the value leaves out (`trimq.tasks.details`)."""

    def may_follow(self, first: Outcome) -> bool:
        """Return whether this is a result of the same job. Any sender can give its own job another's id."""
        return not (self.digest and first.digest) or self.digest == first.digest


_decode: Final = msgspec.json.Decoder(Outcome).decode


def digest_of(job: Received) -> str:
    return hashlib.blake2s(job.body, digest_size=8).hexdigest()


def read_outcome(result: Received) -> Outcome | None:
    """Return None for another program's message."""
    try:
        return _decode(result.body)
    except RecursionError:
        return Outcome(error=Failed.of_result("is nested too deeply for this process"))
    except (msgspec.DecodeError, UnicodeError):
        return None


def result_message(topic: str, job: str, outcome: Outcome) -> Message:
    return Message.of(topic, msgspec.json.encode(outcome), keys=[job], content_type="application/json")


def is_final(error: TrimqError) -> bool:
    """Return whether it is no use to send a result again. A read-only topic and an exceeded quota are temporary."""
    return isinstance(error, BadRequest | Denied) and error.reason not in (Reason.READ_ONLY, Reason.OVER_QUOTA)


class ResultWriter:
    """Stores the results of one task, in one worker."""

    def __init__(self, client: Client, topic: DeclaredTopic) -> None:
        self._client = client
        self._declared = topic
        self._topic = topic.name
        self._is_full = False

    async def store(self, job: str, outcome: Outcome) -> None:
        """Store the outcome of a job that has run, also through an outage. It never fails, or the job would run again.

        A full disk costs the result, because only finished jobs may free it.
        """
        backoff = Backoff(self._client.instance.rng)
        while True:
            # A repeated message would wait for the replica group that may have it. A second result does no harm.
            message = result_message(self._topic, job, outcome)
            try:
                with anyio.move_on_after(BRIEF_S if self._is_full else ATTEMPT_S, shield=True):
                    await self._declared.send(message)
                    self._is_full = False
                    return
            except TrimqError as error:
                self._is_full = error.reason == Reason.DISK_FULL
                facts = {"topic": self._topic, "id": job, "error": error}
                if isinstance(error, BadRequest) and is_final(error) and outcome.error is None:
                    outcome = Outcome(
                        error=Failed.of_result(f"cannot be stored: {error.message}"), digest=outcome.digest
                    )
                elif self._is_full or is_final(error):
                    log.error("cannot store the result of a job", extra=facts)
                    return
                else:
                    log.warning("cannot store the result of a job, will retry", extra=facts)
            await anyio.sleep(backoff.next_s())

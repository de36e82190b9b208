"""What a worker tells its supervisor. It keeps rewriting one file, whose age therefore shows a blocked event loop."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, cycle
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

import anyio
import msgspec

from trimq.cli.workers.readiness import PROBE_S, problem_of
from trimq.client.options import DEFAULT_PROCESS_S, PushOptions
from trimq.client.pop_consumer import PopConsumer
from trimq.client.refusals import Denials
from trimq.client.timing import map_concurrently
from trimq.errors import Denied, TrimqError
from trimq.logs import library_log
from trimq.platform import resident_bytes
from trimq.tasks.rights import require_right_to_send

if TYPE_CHECKING:
    from trimq.app import CallNext
    from trimq.client.client import Client
    from trimq.client.model import Received
    from trimq.client.push_consumer import PushConsumer

__all__ = ["Jobs", "Report", "Reporter", "crowded_flag", "read_report"]

log = library_log(__name__)

REPORT_S: Final = 0.25
PROBE_EVERY_S: Final = 1.0


class Jobs(msgspec.Struct):
    """The attempts of one consumer group's handlers, and a histogram of their durations."""

    bounds: ClassVar[tuple[float, ...]] = (0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0, 300.0, 1800.0)
    counts: list[int] = msgspec.field(default_factory=lambda: [0] * (len(Jobs.bounds) + 1))
    sum: float = 0.0
    running: int = 0
    outcomes: dict[str, int] = msgspec.field(default_factory=lambda: {"succeeded": 0, "failed": 0, "cancelled": 0})

    def add(self, other: Jobs) -> None:
        self.counts = [own + more for own, more in zip(self.counts, other.counts, strict=True)]
        self.sum += other.sum
        self.running += other.running
        self.outcomes = {name: count + other.outcomes[name] for name, count in self.outcomes.items()}


class Report(msgspec.Struct):
    groups: dict[str, Jobs] = {}
    problems: dict[str, str] = {}
    """The topics that could not be read when they were last tried, with the errors."""
    denial: str = ""
    """Why a broker currently refuses to deliver to one of its consumers."""
    denied_outputs: dict[str, str] = {}
    """The topics for its handlers' return values to which it may not send, with the errors."""
    resident: int = 0
    limit: str = ""
    """The limit that the worker has reached. It takes no more jobs, and exits when the running ones have ended."""
    is_settling: bool = False
    """Whether a broker has yet to confirm the outcome of a popped message."""
    is_stopping: bool = False
    """Whether it takes no more jobs for any reason, such as a signal."""
    longest_timeout_s: float = 0.0
    """How long one of its handlers may take. That long it may also block the event loop."""
    is_overdue: bool = False
    """Whether a handler has called `sys.exit`, and the shutdown timeout has passed."""
    stuck: int = 0
    """The running jobs that have timed out and may never end, so that nothing waits for them."""

    @property
    def leaves_for(self) -> str:
        """Why it is about to end: its limit, "exit", or ""."""
        return self.limit or ("exit" if self.is_stopping else "")

    @property
    def is_busy(self) -> bool:
        return self.is_settling or sum(jobs.running for jobs in self.groups.values()) > self.stuck

    @property
    def is_done(self) -> bool:
        """Whether it has to go, may not exit by itself, and its jobs have ended or have had their time."""
        return bool(self.limit or (self.is_stopping and self.stuck)) and (self.is_overdue or not self.is_busy)


def crowded_flag(folder: Path) -> Path:
    """Return the file that exists while so many workers are finishing their jobs that the others must stay."""
    return folder / "crowded"


def read_report(path: Path) -> Report | None:
    """Return a worker's last report, or None if it has not started to consume."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Report)
    except (OSError, msgspec.DecodeError):  # it is empty if the disk is full
        return None


def _timeout_s(consumer: PopConsumer | PushConsumer) -> float:
    """Return the time limit of a consumer's handlers. Without one, they may take as long as a lease lasts."""
    options = consumer._options
    limit_s = options.handler_timeout_s if isinstance(options, PushOptions) else options.process_s
    lease_s = 0 if isinstance(options, PushOptions) else options.invisible
    return float(max(DEFAULT_PROCESS_S, lease_s) if limit_s is None or limit_s == math.inf else limit_s)


class Reporter:
    """The `Monitor` of a supervised worker's application. Its `run` returns when the worker should be replaced."""

    def __init__(self, path: Path, *, max_jobs: int | None, max_bytes: int | None) -> None:
        self.report = Report()
        self._path = path
        self._jobs_left = max_jobs or math.inf
        self._max_bytes = max_bytes or math.inf
        self._has_worked = self._has_lost_thread = False
        self._exit_at = math.inf
        self._consumers: Sequence[PopConsumer | PushConsumer] = ()

    def watch(self, consumers: Sequence[PopConsumer | PushConsumer]) -> None:
        self._consumers = consumers
        self.report.longest_timeout_s = max(map(_timeout_s, consumers), default=0)

    def counting(self, group: str, handler: CallNext) -> CallNext:
        jobs = self.report.groups[group] = Jobs()

        async def counted(message: Received) -> None:
            self._jobs_left -= 1
            if self._jobs_left <= 0:
                self._reach("jobs")
            started, outcome = anyio.current_time(), "cancelled"
            jobs.running += 1
            try:
                await handler(message)
                outcome = "succeeded"
            except Exception:
                outcome = "failed"
                raise
            finally:
                self._has_worked, seconds = True, anyio.current_time() - started
                jobs.running -= 1
                jobs.outcomes[outcome] += 1
                jobs.counts[bisect_left(jobs.bounds, seconds)] += 1
                jobs.sum += seconds
                if self.report.is_stopping:  # what blocks the event loop after the last job is no stalled handler
                    self.write()

        return counted

    def exiting(self, shutdown_s: float) -> None:
        self._exit_at = min(self._exit_at, anyio.current_time() + shutdown_s)
        self.report.limit = self.report.limit or "exit"
        self.write()

    def stopping(self) -> None:
        self.report.is_stopping = True
        self.write()

    @contextmanager
    def while_stuck(self) -> Iterator[None]:
        self.thread_is_lost()
        self.report.stuck += 1
        try:
            yield
        finally:
            self.report.stuck -= 1

    def thread_is_lost(self) -> None:
        self._has_lost_thread = True

    def _reach(self, limit: str) -> None:
        if not self.report.leaves_for and not crowded_flag(self._path.parent).exists():
            self.report.limit = limit
            for consumer in self._consumers:
                consumer.stop()

    async def run(self) -> None:
        self.write()
        while not self.report.is_done:
            if self._has_lost_thread:
                self._reach("timeout")
            if self._has_worked and self.report.resident > self._max_bytes:  # so that every worker makes progress
                self._reach("memory")
            await anyio.sleep(REPORT_S)
            self.report.is_overdue = anyio.current_time() >= self._exit_at
            self.write()

    def write(self) -> None:
        popping = [each for each in self._consumers if isinstance(each, PopConsumer)]
        self.report.is_settling = any(each._engine.is_busy for each in popping)
        self.report.resident = resident_bytes() or 0
        try:
            if not self._path.parent.exists():  # temporary files have been cleaned up
                self._path.parent.mkdir(mode=0o700, parents=True)
            (new := self._path.with_suffix(".new")).write_bytes(msgspec.json.encode(self.report))
            new.replace(self._path)
        except OSError:  # on a full disk, or on Windows while it is being read
            with suppress(OSError):
                self._path.touch()  # the event loop is not blocked

    async def check_outputs(self, client: Client, topics: Sequence[str]) -> None:
        """A check that fails for another reason keeps the last result. `probe` reports outages."""
        denied = self.report.denied_outputs

        async def check(topic: str) -> None:
            with suppress(TrimqError):
                try:
                    if await require_right_to_send(client, topic):
                        denied.pop(topic, None)
                except Denied as error:
                    if topic not in denied:
                        log.warning("handlers will fail after they have run", extra={"error": error})
                    denied[topic] = error.message

        with anyio.move_on_after(PROBE_S):
            await map_concurrently(check, topics, most=8)

    async def probe_outputs(self, client: Client, topics: Sequence[str]) -> None:
        for topic in cycle(topics):
            await anyio.sleep(PROBE_EVERY_S)
            await self.check_outputs(client, [topic])

    async def probe(self, client: Client, topics: Sequence[str]) -> None:
        """Check one topic per second in turn, or the same one again while it cannot be read."""
        for topic in self._in_turn(topics):
            while topic in topics or topic in self._matched_topics():
                problem = await problem_of(client, topic)
                self.report.problems = {topic: problem} if problem else {}
                self.report.denial = client.instance.feature(Denials).current
                await anyio.sleep(PROBE_EVERY_S)
                if not problem:
                    break

    def _in_turn(self, topics: Sequence[str]) -> Iterator[str]:
        """Repeat the handlers' topics, each time followed by one of those that their patterns match."""
        for turn in count() if topics else ():
            yield from topics
            if matched := sorted(self._matched_topics()):
                yield matched[turn % len(matched)]

    def _matched_topics(self) -> set[str]:
        return {topic for consumer in self._consumers for topic in consumer._matched}

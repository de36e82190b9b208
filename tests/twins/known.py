"""The differences that a redesign will remove. Each redesign empties its part of this list.

An entry accepts no more than its fault causes. It has an example in `test_known.py`, which fails once that is fixed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

from broker.consuming.recovered_ends import RETURN_S
from tests.twins import actions, events
from tests.twins.case import FAILURES, KEYS, KEYS_MOVE_AFTER_S, ROUTES_SETTLE_S, WORK, Case
from tests.twins.excuses import PUSH_COMMIT_S, moves_of_the_key, waited_too_long_s
from tests.twins.trouble import CALM_WAIT_MAX_S

LONG_POLL_S = 15.0


@dataclass(frozen=True)
class Known:
    redesign: str
    name: str
    fields: tuple[str, ...]
    applies: Callable[[Case], object]

    def __str__(self) -> str:
        return f"[{self.redesign}] {self.name}"


KNOWN: list[Known] = []


def known(redesign: str, fields: tuple[str, ...]) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: KNOWN.append(Known(redesign, applies.__name__.replace("_", " "), fields, applies))


def known_as(case: Case) -> str | None:
    return next((str(each) for each in KNOWN if case.field in each.fields and each.applies(case)), None)


# One directory


@known("directory", ("topic",))
def new_topic_misses_a_replica_group(case: Case) -> bool:
    if not (case.difference.calm and case.difference.disturbed):
        return False
    calm, disturbed = case.values()
    are_alike = all(group in calm and share.attributes == calm[group].attributes for group, share in disturbed.items())
    creation = case.journal.creations.get(case.subject)
    obstacles = case.happened(events.BrokerEvent, events.RestartNameServers)
    was_hindered = creation and any(each.overlaps(creation.start - 1, creation.end) for each in obstacles)
    return are_alike and len(disturbed) < len(calm) and bool(was_hindered or case.happened(events.DeleteTopic))


@known("directory", ("failed send", "topic", *KEYS))
def senders_create_a_deleted_topic_piecemeal(case: Case) -> object:
    if case.field == "topic":  # so that new queues reach only a part of it
        shares = case.difference.disturbed.value.values() if case.difference.disturbed else ()
        is_uneven = len({share.write_queues for share in shares}) > 1
        return is_uneven and case.happened(events.DeleteTopic) and case.happened(events.AddQueues)
    if case.field == "failed send":
        return "cannot be created here automatically" in case.detail and case.preceded_by(events.DeleteTopic)
    return case.has_changed_queue and any(
        each.start < case.next_job.stored for each in case.happened(events.DeleteTopic)
    )


@known("directory", KEYS)
def producer_keeps_the_queues_that_it_has_guessed(case: Case) -> bool:
    """Its first send met a new topic, while a replica group was away."""
    jobs = sorted(case.journal.jobs_of(case.job.topic), key=lambda job: job.called)
    firsts = [next(job for job in jobs if job.sender == each.sender) for each in (case.job, case.next_job)]
    obstacles = case.happened(events.BrokerEvent, events.RestartNameServers)
    was_hindered = any(each.overlaps(first.created, first.stored) for each in obstacles for first in firsts)
    return case.has_changed_queue and case.job.topic in case.journal.creations and was_hindered


@known("directory", ("failed start", "failed send", "stalled", "topic"))
def send_creates_a_tasks_deleted_topic_as_a_plain_one(case: Case) -> object:
    if case.field == "topic":
        shares = case.difference.disturbed.value.values() if case.difference.disturbed else ()
        is_a_tasks = any(job.service.is_task for job in case.journal.jobs_of(case.subject))
        return is_a_tasks and any(not share.attributes for share in shares) and case.happened(events.DeleteTopic)
    entries = case.journal.entries.values() if case.field == "stalled" else [case.difference.entry]
    return any("exists with no priorities" in each.detail for each in entries) and case.happened(events.DeleteTopic)


@known("directory", ("failed send",))
def first_send_of_a_task_needs_every_replica_group(case: Case) -> object:
    is_not_from_a_send = case.difference.entry.value in ("Disconnected", "ConnectFailed")
    return case.job.service.is_task and is_not_from_a_send and case.outages()


@known("directory", ("failed call",))
def command_fails_in_a_short_outage(case: Case) -> object:
    return case.difference.entry.value in ("NoRoute", "ChangeFailed", "Disconnected") and case.outages()


@known("directory", ("failed call", "failed start"))
def change_that_loses_its_leader_is_not_repeated(case: Case) -> object:
    return "the outcome is unknown: try again" in case.detail and case.met(events.BrokerEvent)


@known("directory", ("schedule",))
def worker_that_starts_in_an_outage_changes_no_schedule(case: Case) -> bool:
    deployed = max(each.end for each in case.journal.actions if isinstance(each.step, actions.Deploy))
    return bool(case.difference.disturbed) and any(each.overlaps(deployed - 1, deployed) for each in case.outages())


@known("directory", FAILURES)
def restarted_name_server_is_believed(case: Case) -> object:
    """It knows of no replica group until that registers, and a producer keeps such an answer for a while."""
    if "since the name server started" in case.detail:
        leaderless = case.outages(within_s=30) or case.met(events.AddReplicaGroup)
        return leaderless and case.preceded_by(events.RestartNameServers)
    return case.difference.entry.value == "NoRoute" and case.met(events.RestartNameServers, within_s=1)


@known("directory", ("topic",))
def send_creates_a_second_copy_after_a_name_servers_restart(case: Case) -> bool:
    """The name server has forgotten the replica group that has the topic, and is down."""
    if not (case.difference.calm and case.difference.disturbed):
        return False
    calm, disturbed = case.values()
    restarts = case.happened(events.RestartNameServers)
    outages = [each for each in case.happened(events.Outage) if calm.keys() <= set(each.groups)]
    was_forgotten = any(each.overlaps(restart.start, restart.end) for each in outages for restart in restarts)
    return was_forgotten and calm.keys() < disturbed.keys() and all(disturbed[name] == calm[name] for name in calm)


@known("directory", KEYS)
def restarted_name_server_moves_the_keys_of_other_groups(case: Case) -> object:
    """It does not know the queues of the replica group that is down, so they leave the key map after a minute."""
    restarts = case.happened(events.RestartNameServers)
    outages = case.long_outages(KEYS_MOVE_AFTER_S, within_s=ROUTES_SETTLE_S)
    was_forgotten = any(each.overlaps(restart.start, restart.end) for each in outages for restart in restarts)
    return case.has_changed_queue and not case.job.service.is_task and was_forgotten


@known("directory", ("overtaken",))
def new_queues_reorder_an_ordered_task(case: Case) -> object:
    """A running sender keeps the old queues until its next route."""
    return case.has_changed_queue and case.job.service.is_task and case.met(events.AddQueues, within_s=ROUTES_SETTLE_S)


@known("directory", KEYS)
def key_goes_back_and_forth_after_new_queues(case: Case) -> object:
    changes = case.met(events.AddQueues, within_s=ROUTES_SETTLE_S)
    return case.has_changed_queue and any(moves_of_the_key(case, each) > 1 for each in changes)


# One position


@known("position", ("waited", "late"))
def slow_handler_stops_its_queue_at_a_rebalance(case: Case) -> bool:
    entry = case.difference.entry
    pushed = [run for run in case.journal.runs if run.job.topic == case.job.topic and not run.is_popped]
    rebalances = [stop.start for _, stop in case.journal.stops] + case.journal.starts
    rebalances += [each.end for each in case.happened(events.StallWorker, events.Outage, events.AddQueues)]
    slow = [
        run
        for run in pushed
        if run.overlaps(entry.start, entry.end) and any(run.overlaps(at - 20, at) for at in rebalances)
    ]
    excess_s = entry.value - CALM_WAIT_MAX_S if case.field == "late" else waited_too_long_s(case)
    return any(run.end - run.start >= excess_s for run in slow)


@known("position", ("late",))
def push_retry_waits_for_the_last_push_member(case: Case) -> bool:
    """Its retry queue is assigned to a pop member, and no pop reads it while a push member exists."""
    return any(
        stop.overlaps(popped.start - LONG_POLL_S, popped.start)
        for pushed, popped in pairwise(case.job.runs)
        if popped.is_popped and not pushed.is_popped
        for _, stop in case.journal.stops
    )


@known("position", ("untrue",))
def new_group_gets_more_than_its_lag(case: Case) -> bool:
    entry = case.difference.entry
    steps = [each.step for each in case.journal.actions if each.start == entry.start]
    is_by_pattern = any(isinstance(step, actions.AddGroup) and step.first_by_pattern for step in steps)
    return case.subject.startswith("the lag of a new group") and entry.value.startswith("0,") and is_by_pattern


@known("position", ("untrue",))
def lag_omits_a_topic_that_was_deleted(case: Case) -> object:
    return (
        case.subject.startswith("the lag")
        and case.difference.entry.value.startswith("0,")
        and case.preceded_by(events.DeleteTopic)
    )


@known("position", ("stalled",))
def lag_counts_the_redriven_letters_of_a_deleted_topic(case: Case) -> bool:
    redrives = [each for each in case.journal.actions if isinstance(each.step, actions.Redrive)]
    deletions = case.happened(events.DeleteTopic)
    return "the lag {" in case.difference.entry.value and any(
        a.overlaps(b.start, b.end) for a in redrives for b in deletions
    )


@known("position", WORK)
def restore_loses_attempts_and_repeats_finished_jobs(case: Case) -> bool:
    restores = [each for each in case.happened(events.BackUpAndRestore) if case.job.created < each.end]
    calm, disturbed = case.values()
    if case.field == "dead letters":
        calm, disturbed = ([letter[1:] for letter in letters] for letters in (calm, disturbed))
    if restores and calm == disturbed:
        return True
    jobs = case.journal.jobs_of(case.job.topic)
    if not any(job.created < each.end <= job.settled + 1 for each in restores for job in jobs if job.runs):
        return False  # nothing was unfinished at the backup
    if case.field == "finished":
        return disturbed > calm > 0
    return set(calm) == set(disturbed) and not Counter(calm) - Counter(disturbed)


def _is_first_of_its_queue_after(case: Case, time: float) -> bool:
    job = case.job
    neighbours = [other for other in case.journal.jobs_of(job.topic) if other.queue == job.queue]
    return time < job.stored < time + RETURN_S and not any(time < other.stored < job.stored for other in neighbours)


@known("position", WORK)
def new_master_sends_back_a_consumer_that_has_lost_nothing(case: Case) -> bool:
    changes = case.happened(events.Promote, events.TransferLeader) if case.program.layout.replication == "sync" else []
    pushed = [run for run in case.job.runs if not run.is_popped]
    was_running = any(run.overlaps(each.start - PUSH_COMMIT_S, each.end) for run in pushed for each in changes)
    if not (was_running or (pushed and any(_is_first_of_its_queue_after(case, each.end) for each in changes))):
        return False
    calm, disturbed = case.values()
    if case.field == "finished":
        return disturbed == calm + 1
    return set(calm) == set(disturbed) and len(calm) < len(disturbed) <= 2 * len(calm)

"""Consumer offset commits: one test for each acceptance rule, and the timing of responses."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from broker.log.leader_term import AdmissionConfig
from broker.log.metadata_ops import CreationRules
from broker.log.offset_commits import ROWS_MAX
from broker.log.requests import Refused
from broker.metadata.ops import GroupDel, OffsetsPut, Reset, TopicDel, decode_payload, key_of
from broker.replication.base import NotLeading, OutcomeUnknown
from broker.store.entry import EntryKind
from tests.support.admission_bench import HOST, LOST, OK, UNKNOWN, Client, Replica
from trimq.wire.codes import ResponseCode


@pytest.fixture
def replica() -> Replica:
    """A leader with topic "orders" (tid 1, ten messages in queue 0) and consumer group "billing" (gid 1)."""
    leader = Replica()
    leader.lead()
    for number in range(10):
        leader.put(uniq=b"%d" % number)
    leader.admission.ensure_group("billing")
    leader.flush()
    return leader


def commit(
    replica: Replica, offset: int, client: Client | None = None, *, newest: bool = False, forced: bool = False
) -> None:
    replica.admission.commit_offset(
        "billing",
        "orders",
        0,
        offset,
        newest_puller=newest,
        forced=forced,
        response=client.respond() if client is not None else None,
    )


def stored(replica: Replica) -> int | None:
    return replica.state.offsets.get(1, key_of(1, 0))


def test_the_response_is_sent_only_after_the_offset_is_applied(replica: Replica) -> None:
    client = Client()
    commit(replica, 5, client)
    assert replica.admission.leader_term.in_flight.has_work()
    replica.take()
    replica.settle()
    assert client.got == []
    replica.apply()
    assert [response.code for response in client.take()] == [0]
    assert stored(replica) == 5


def test_a_oneway_update_waits_for_an_entry_that_forms_anyway(replica: Replica) -> None:
    commit(replica, 5)
    assert not replica.admission.leader_term.in_flight.has_work()
    replica.put()
    (entry,) = replica.flush()
    assert decode_payload(entry.control)[1] == [OffsetsPut([(1, 1, 0, 5)])]
    assert stored(replica) == 5


@pytest.mark.trio
async def test_with_no_entry_forming_one_is_formed_after_200_ms(
    replica: Replica, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(replica.admission.run)
        commit(replica, 5)
        await trio.sleep(0.19)
        assert not replica.admission.leader_term.in_flight.has_work()
        await trio.sleep(0.02)
        (entry,) = replica.flush()
        assert entry.kind == EntryKind.METADATA
        commit(replica, 6)
        await trio.sleep(0.21)
        replica.flush()
        assert stored(replica) == 6
        nursery.cancel_scope.cancel()


def test_updates_of_one_queue_coalesce_and_all_waiters_get_a_response(replica: Replica) -> None:
    client = Client()
    for offset in (3, 4, 5):
        commit(replica, offset, client)
    (entry,) = replica.flush()
    assert decode_payload(entry.control)[1] == [OffsetsPut([(1, 1, 0, 5)])]
    assert [response.code for response in client.take()] == [0, 0, 0]


def test_negative_is_ignored(replica: Replica) -> None:
    client = Client()
    commit(replica, -1, client)
    assert [response.code for response in client.take()] == [0]
    assert not replica.admission.leader_term.in_flight.has_work()
    assert replica.admission.leader_term.statistics.offsets.ignored_negative == 1


def test_beyond_the_end_in_the_leader_view_is_refused(replica: Replica) -> None:
    with pytest.raises(Refused) as refused:
        commit(replica, 11)
    assert refused.value.code == ResponseCode.SYSTEM_ERROR
    replica.put()  # still in the open batch, but its offset is assigned
    commit(replica, 11)
    replica.flush()
    assert stored(replica) == 11


def test_a_lower_offset_is_accepted_only_from_the_newest_puller_or_when_forced(replica: Replica) -> None:
    client = Client()
    commit(replica, 8)
    commit(replica, 5, client)  # lower than pending
    replica.admission.leader_term.flush_offsets()
    replica.flush()
    commit(replica, 5, client)  # lower than applied
    assert [response.code for response in client.take()] == [0, 0]
    assert not replica.admission.leader_term.in_flight.has_work()
    assert replica.admission.leader_term.statistics.offsets.ignored_lower == 2
    commit(replica, 5, newest=True)
    assert replica.admission.view.offset(1, key_of(1, 0)) == 8
    replica.admission.leader_term.flush_offsets()
    replica.take()
    assert replica.admission.view.offset(1, key_of(1, 0)) == 5
    commit(replica, 2, forced=True)
    replica.admission.leader_term.flush_offsets()
    replica.flush()
    assert stored(replica) == 2


def test_an_unchanged_offset_is_acknowledged_once_it_is_applied(replica: Replica) -> None:
    client = Client()
    commit(replica, 5)
    replica.admission.leader_term.flush_offsets()
    replica.take()
    commit(replica, 5, client)
    assert client.got == []
    replica.flush()
    assert len(client.take()) == 1
    commit(replica, 5, client)
    assert len(client.take()) == 1
    assert not replica.admission.leader_term.in_flight.has_work()


def test_a_reset_sets_any_value_and_fences_until_a_pull_at_or_below_it(replica: Replica) -> None:
    commit(replica, 8)
    replica.admission.put_ops([Reset(1, [(1, 0, 3)], "operator")])
    commit(replica, 9)
    assert replica.admission.fenced
    replica.admission.note_pull("billing", "orders", 0, 9)
    commit(replica, 9, newest=True)
    replica.flush()
    commit(replica, 9, forced=True)
    assert stored(replica) == 3
    assert replica.admission.leader_term.statistics.offsets.ignored_fenced == 3
    replica.admission.note_pull("billing", "orders", 0, 3)
    commit(replica, 4)
    replica.put()
    replica.flush()
    assert stored(replica) == 4


def test_a_fence_ends_after_a_minute_also_under_a_new_leader(replica: Replica) -> None:
    replica.admission.put_ops([Reset(1, [(1, 0, 3)])])
    replica.flush()
    replica.admission.leader_term.end_term()
    replica.lead()
    commit(replica, 9)
    assert replica.admission.leader_term.statistics.offsets.ignored_fenced == 1
    replica.clock.now_ms += 60_000
    commit(replica, 9)
    replica.put()
    replica.flush()
    assert stored(replica) == 9


def test_a_second_reset_fences_again(replica: Replica) -> None:
    replica.admission.put_ops([Reset(1, [(1, 0, 3)])])
    replica.admission.note_pull("billing", "orders", 0, 0)
    replica.clock.now_ms += 1
    replica.admission.put_ops([Reset(1, [(1, 0, 5)])])
    commit(replica, 9)
    assert replica.admission.leader_term.statistics.offsets.ignored_fenced == 1


def test_a_reset_supersedes_pending_commits_and_their_waiters_get_a_response(replica: Replica) -> None:
    client = Client()
    commit(replica, 8, client)
    replica.admission.put_ops([Reset(1, [(1, 0, 3)])])
    assert [response.code for response in client.take()] == [0]
    replica.flush()
    assert stored(replica) == 3


def test_an_entry_takes_at_most_4096_offsets(replica: Replica) -> None:
    replica.admission.put_ops([replica.admission.topic_op("wide", read_queues=5000, write_queues=5000)])
    replica.flush()
    for queue in range(5000):
        replica.admission.commit_offset("billing", "wide", queue, 0)
    replica.admission.leader_term.flush_offsets()
    entries = replica.flush()
    assert [len(decode_payload(entry.control)[1][0].offsets) for entry in entries] == [ROWS_MAX, 5000 - ROWS_MAX]  # type: ignore[union-attr]
    assert len(replica.state.offsets.of_group(1)) == 5000


@pytest.mark.parametrize(
    ("group", "topic", "queue", "code"),
    [
        ("billing", "unknown", 0, ResponseCode.TOPIC_NOT_EXIST),
        ("billing", "orders", 99, ResponseCode.INVALID_PARAMETER),
        ("billing", "orders", -1, ResponseCode.INVALID_PARAMETER),
        ("nobody", "orders", 0, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST),
    ],
)
def test_unknown_names_are_refused(group: str, topic: str, queue: int, code: ResponseCode) -> None:
    replica = Replica(config=AdmissionConfig(store_host=HOST, creation=CreationRules(auto_create_group=False)))
    replica.lead()
    replica.put()
    replica.admission.put_ops(replica.admission.group_ops("billing"))
    with pytest.raises(Refused) as refused:
        replica.admission.commit_offset(group, topic, queue, 0)
    assert refused.value.code == code


def test_an_unknown_consumer_group_is_created_with_its_retry_topic(replica: Replica) -> None:
    replica.admission.commit_offset("new", "orders", 0, 1)
    replica.flush()
    replica.admission.leader_term.flush_offsets()
    replica.flush()
    group = replica.state.groups.get("new")
    assert group is not None
    assert replica.state.offsets.get(group.gid, key_of(1, 0)) == 1
    retry = replica.state.topics.get(b"%RETRY%new")
    assert retry is not None
    assert (retry.write_queues, retry.perm) == (1, 6)


def test_offsets_of_a_lost_entry_are_reported_as_not_stored(replica: Replica) -> None:
    for outcome, code in ((LOST, ResponseCode.SERVICE_NOT_AVAILABLE), (UNKNOWN, ResponseCode.SYSTEM_ERROR)):
        client = Client()
        commit(replica, 5, client)
        replica.take()
        replica.settle(outcome)
        assert [response.code for response in client.take()] == [code]


def test_pending_offsets_survive_the_end_of_a_term_as_provisional(replica: Replica) -> None:
    client = Client()
    commit(replica, 7, client)
    replica.admission.leader_term.end_term()
    assert [response.code for response in client.take()] == [ResponseCode.SERVICE_NOT_AVAILABLE]
    provisional = replica.admission.leader_term.provisional
    assert provisional.get("billing", "orders", 0, applied=3) == 7
    assert provisional.get("billing", "orders", 0, applied=9) == 9
    assert provisional.get("billing", "orders", 1, applied=None) is None
    provisional.put("billing", "orders", 0, 5)
    assert provisional.take() == [("billing", "orders", 0, 7)]
    assert len(provisional) == 0
    with pytest.raises(NotLeading):
        commit(replica, 8)


def test_deleting_a_topic_takes_its_offsets_and_its_pending_ones(replica: Replica) -> None:
    commit(replica, 5)
    replica.admission.leader_term.flush_offsets()
    replica.flush()
    client = Client()
    commit(replica, 6, client)
    replica.put()  # a record of the old topic must be in an entry before the deletion
    replica.admission.put_ops([TopicDel(1)])
    replica.put()  # and this one belongs to a new topic of the same name
    entries = replica.flush()
    assert len(client.take()) == 1
    assert [entry.record_count for entry in entries] == [1, 1]
    assert stored(replica) is None
    info = replica.state.topics.get(b"orders")
    assert info is not None
    assert info.tid == 3
    assert replica.records()[-1].queue_offset == 0


def test_deleting_a_consumer_group_may_keep_its_offsets(replica: Replica) -> None:
    commit(replica, 5)
    replica.admission.leader_term.flush_offsets()
    replica.flush()
    replica.admission.put_ops([GroupDel(1, drop_offsets=False)])
    replica.flush()
    assert replica.state.groups.get("billing") is None
    assert replica.admission.ensure_group("billing").gid == 1
    replica.flush()
    assert stored(replica) == 5
    replica.admission.put_ops([GroupDel(1, drop_offsets=True)])
    replica.flush()
    assert replica.admission.ensure_group("billing").gid == 2
    assert stored(replica) is None


# --- ops in general


@pytest.mark.trio
async def test_apply_returns_when_the_ops_are_applied(replica: Replica) -> None:
    done = False

    async def create() -> None:
        nonlocal done
        await replica.admission.apply([replica.admission.topic_op("made", read_queues=1, write_queues=1)])
        assert replica.state.topics.get(b"made") is not None
        done = True

    async with trio.open_nursery() as nursery:
        nursery.start_soon(create)
        await trio.testing.wait_all_tasks_blocked()
        replica.take()
        replica.settle()
        await trio.testing.wait_all_tasks_blocked()
        assert not done
        replica.apply()
    assert done


@pytest.mark.trio
@pytest.mark.parametrize(("outcome", "error"), [(LOST, NotLeading), (UNKNOWN, OutcomeUnknown)])
async def test_apply_returns_the_outcome_of_the_ops(replica: Replica, outcome: object, error: type[Exception]) -> None:
    async with trio.open_nursery() as nursery:

        async def create() -> None:
            with pytest.raises(error):
                await replica.admission.apply([replica.admission.topic_op("made", read_queues=1, write_queues=1)])

        nursery.start_soon(create)
        await trio.testing.wait_all_tasks_blocked()
        replica.take()
        replica.settle(outcome)  # type: ignore[arg-type]  # a parameter


def test_ops_report_their_outcome_when_settled(replica: Replica) -> None:
    outcomes: list[object] = []
    replica.admission.put_ops([replica.admission.topic_op("made", read_queues=1, write_queues=1)], outcomes.append)
    replica.take()
    assert outcomes == []
    replica.settle()
    assert outcomes == [OK]

"""Distinguishing a third-party client's retry from a deliberate resend of the same message."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from broker.log.resends import LOSS_MS, RETRY_AFTER_MIN_MS
from broker.replication.base import NO_LEADER, Overloaded
from tests.support.admission_bench import OK, UNKNOWN, Client, Replica, apply_entry
from trimq.message.batch import BatchElement
from trimq.message.ids import host_bytes


@pytest.fixture
def replica() -> Replica:
    leader = Replica()
    leader.lead()
    return leader


def stored(replica: Replica) -> list[int]:
    """Return the queue of every message in the log."""
    return [record.queue_id for record in replica.records()]


def wait(replica: Replica, seconds: float) -> None:
    replica.clock.now_ms += round(seconds * 1000)


def test_an_object_resent_after_its_response_is_a_new_message(replica: Replica) -> None:
    client = Client()
    for _ in range(5):  # a tick
        replica.put(client, uniq=b"TICK")
        replica.flush()
        wait(replica, 1)
    for queue_id in range(4):  # one marker to each queue
        replica.put(client, uniq=b"MARK", queue_id=queue_id)
        replica.flush()
    assert [response.ext.get("dup") for response in client.take()] == [None] * 9
    assert stored(replica) == [0, 0, 0, 0, 0, 0, 1, 2, 3]
    assert replica.admission.leader_term.statistics.same_ids == 7


def test_an_object_that_is_sent_several_times_at_once_is_as_many_messages(replica: Replica) -> None:
    client = Client()
    for number in range(8):
        replica.put(client, uniq=b"ID", queue_id=number % 4)
    replica.flush()
    assert len(client.take()) == len(stored(replica)) == 8


def test_a_retry_after_a_timeout_on_an_open_connection_is_stored_once(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    replica.take()
    wait(replica, RETRY_AFTER_MIN_MS / 1000)
    replica.put(client, uniq=b"ID", queue_id=1)
    replica.flush()
    assert [response.ext.get("dup") for response in client.take()] == [None, "1"]
    assert stored(replica) == [0]


def test_a_retry_queued_with_its_original_is_recognised_by_the_clients_clock(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID", born_ms=1_000)
    replica.put(client, uniq=b"ID", born_ms=4_000)
    replica.flush()
    assert stored(replica) == [0]


def test_only_the_first_retry_after_a_lost_connection_is_deduplicated(replica: Replica) -> None:
    first, again = Client(), Client()
    replica.put(first, uniq=b"ID")
    replica.flush()
    first.close()
    for _ in range(3):
        replica.put(again, uniq=b"ID")
        replica.flush()
    assert [response.ext.get("dup") for response in again.take()] == ["1", None, None]
    assert len(stored(replica)) == 3


def test_an_older_send_does_not_take_the_place_of_a_lost_sends_retry(replica: Replica) -> None:
    lost, older, retry = Client(), Client(), Client()
    replica.put(lost, uniq=b"ID", born_ms=1_010, born_host=host_bytes("10.9.9.9:2"))
    lost.close()
    replica.put(older, uniq=b"ID", born_ms=1_000, born_host=host_bytes("10.9.9.9:1"))
    replica.put(retry, uniq=b"ID", born_ms=1_020, born_host=host_bytes("10.9.9.9:3"))
    replica.flush()
    assert [response.ext.get("dup") for response in older.take() + retry.take()] == [None, "1"]


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_retries_that_keep_their_born_times_find_their_copies_in_any_order(replica: Replica, order) -> None:
    lost, again = Client(), Client()
    for number in range(3):
        replica.put(lost, uniq=b"ID", born_ms=1_000 + number, born_host=host_bytes("10.9.9.9:1"))
    lost.close()
    for number in order:
        replica.put(again, uniq=b"ID", born_ms=1_000 + number, born_host=host_bytes("10.9.9.9:2"))
    replica.flush()
    assert tuple(int(response.ext["queueOffset"]) for response in again.take()) == order


def test_a_lost_retry_may_be_retried_again(replica: Replica) -> None:
    for _ in range(4):
        client = Client()
        replica.put(client, uniq=b"ID")
        replica.flush()
        client.close()
    assert len(stored(replica)) == 1


def test_a_client_that_unregisters_has_read_its_responses(replica: Replica) -> None:
    for _ in range(2):
        client = Client()
        replica.put(client, uniq=b"ID")
        replica.flush()
        client.close(lost=False)
    assert len(stored(replica)) == 2


def test_a_client_that_disconnects_before_the_response_has_not_read_it(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    client.close(lost=False)
    replica.flush()
    replica.put(Client(), uniq=b"ID")
    replica.flush()
    assert len(stored(replica)) == 1


def test_a_disconnect_long_after_the_response_deduplicates_nothing(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    replica.flush()
    client.close()
    wait(replica, LOSS_MS / 1000 + 1)
    replica.put(Client(), uniq=b"ID")
    replica.flush()
    assert len(stored(replica)) == 2


def test_a_send_with_an_unknown_outcome_may_be_retried_at_once(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    replica.take()
    replica.settle(UNKNOWN)
    replica.put(client, uniq=b"ID")
    replica.apply()
    assert len(stored(replica)) == 1
    assert client.take()[-1].ext["dup"] == "1"


def test_a_retry_is_refused_as_busy_until_a_first_copy_that_timed_out_is_written(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    replica.take()
    unwritten = replica.log.entries.pop()
    replica.settle(UNKNOWN)
    with pytest.raises(Overloaded):
        replica.put(client, uniq=b"ID")
    replica.log.entries.append(unwritten)
    replica.put(client, uniq=b"ID")
    replica.flush()
    assert len(stored(replica)) == 1
    assert client.take()[-1].ext["dup"] == "1"


def test_a_oneway_send_is_never_deduplicated(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID")
    client.close()
    for _ in range(2):
        replica.put(None, uniq=b"ID")
    replica.flush()
    replica.put(Client(), uniq=b"ID", queue_id=1)
    replica.flush()
    assert stored(replica) == [0, 0, 0]  # the retry matches the first one


def test_each_lost_send_deduplicates_one_retry_in_its_own_queue(replica: Replica) -> None:
    client, again = Client(), Client()
    for queue_id in range(3):
        replica.put(client, uniq=b"ID", queue_id=queue_id)
    client.close()
    for queue_id in (2, 0, 1, 1):
        replica.put(again, uniq=b"ID", queue_id=queue_id)
    replica.flush()
    assert stored(replica) == [0, 1, 2, 1]
    assert [response.ext["queueId"] for response in again.take()] == ["2", "0", "1", "1"]


def test_a_batch_that_is_lost_is_stored_once_and_sent_twice_it_is_stored_twice(replica: Replica) -> None:
    elements = [BatchElement(b"%d" % n, b"UNIQ_KEY\x01E%d\x02" % n) for n in range(3)]
    client, again = Client(), Client()
    replica.put_elements(elements, client)
    replica.flush()
    client.close()
    for _ in range(2):
        replica.put_elements(elements, again)
        replica.flush()
    assert len(stored(replica)) == 6


# --- another leader


def test_a_new_leader_deduplicates_one_retry_of_each_possibly_lost_response(replica: Replica) -> None:
    replica.put(Client(), uniq=b"ANSWERED")
    replica.flush()
    replica.put(Client(), uniq=b"CAUGHT")
    replica.take()
    replica.admission.leader_term.end_term()
    replica.elect()
    for _ in range(2):
        for uniq in (b"ANSWERED", b"CAUGHT"):
            replica.put(Client(), uniq=uniq)
    replica.flush()
    assert len(stored(replica)) == 1 + 2 + 1 + 1


def restarted(replica: Replica, snapshot: bytes | None = None) -> Replica:
    """Return a replica with the same log, after a 62 s outage of the whole group."""
    after = Replica()
    if snapshot is not None:
        after.state.restore(snapshot)
        after.queues.__dict__ = replica.queues.__dict__
    after.owner.leader = NO_LEADER
    after.clock.now_ms = replica.clock.now_ms + 62_000
    after.log.entries = list(replica.log.entries)
    after.apply()
    after.term = replica.term
    after.lead()
    return after


def test_after_an_outage_the_first_retry_is_deduplicated_despite_a_message_in_between(replica: Replica) -> None:
    replica.put(Client(), uniq=b"X")
    replica.take()
    after = restarted(replica)
    after.put(Client(), uniq=b"Y")
    after.flush()
    client = Client()
    for _ in range(2):
        after.put(client, uniq=b"X")
        after.flush()
    assert [response.ext.get("dup") for response in client.take()] == ["1", None]
    assert len(stored(after)) == 3


def test_after_an_outage_the_log_shows_which_sends_were_acknowledged(replica: Replica) -> None:
    for uniq in (b"X", b"Y", b"Z"):
        replica.put(Client(), uniq=uniq)
        replica.take()
        replica.settle(OK)
        replica.apply()  # the next entry marks this one as committed
    after = restarted(replica)
    for uniq in (b"X", b"Y", b"Z"):
        after.put(Client(), uniq=uniq)
    after.flush()
    assert len(stored(after)) == 3 + 2


def test_after_a_restart_from_a_snapshot_only_the_later_responses_are_in_doubt(replica: Replica) -> None:
    replica.put(Client(), uniq=b"X")
    replica.flush()
    snapshot = replica.state.snapshot()()
    replica.put(Client(), uniq=b"Y")
    replica.take()
    after = restarted(replica, snapshot)
    for uniq in (b"X", b"Y"):
        after.put(Client(), uniq=uniq)
    after.flush()
    assert [record.properties for record in after.records()] == [
        b"UNIQ_KEY\x01%b\x02" % it for it in (b"X", b"Y", b"X")
    ]


def test_a_possibly_lost_response_is_remembered_across_several_leader_changes(replica: Replica) -> None:
    replica.put(Client(), uniq=b"X")
    replica.take()
    for _ in range(3):
        replica.admission.leader_term.end_term()
        replica.elect()
        replica.put(Client(), uniq=b"other")
        replica.flush()
    replica.put(Client(), uniq=b"X")
    replica.flush()
    assert sum(record.properties == b"UNIQ_KEY\x01X\x02" for record in replica.records()) == 1


def test_the_loss_window_starts_at_the_response_however_long_the_group_was_idle(replica: Replica) -> None:
    wait(replica, 3_600)
    for queue_id in range(2):
        client = Client()
        replica.put(client, uniq=b"ID%d" % queue_id, queue_id=queue_id)
        replica.flush()
        client.close()
    for queue_id in range(2):
        replica.put(Client(), uniq=b"ID%d" % queue_id, queue_id=queue_id)
    replica.flush()
    assert stored(replica) == [0, 1]


def test_a_retry_sent_before_the_late_response_is_stored_once(replica: Replica) -> None:
    client, start = Client(), 5_000
    replica.put(client, uniq=b"ID", born_ms=start)
    replica.take()
    wait(replica, 3.2)
    replica.settle()
    replica.apply()
    replica.put(client, uniq=b"ID", born_ms=start + 3_000)  # sent before the response arrived
    replica.put(client, uniq=b"ID", born_ms=start + 3_000)  # the application's next send
    replica.flush()
    assert [response.ext.get("dup") for response in client.take()] == [None, "1", None]
    replica.put(client, uniq=b"ID", born_ms=start + 3_300)
    replica.flush()
    assert len(stored(replica)) == 3


def test_the_newest_responses_of_a_partitioned_leader_may_be_lost(replica: Replica) -> None:
    replica.put(Client(), uniq=b"OLD")
    replica.flush()
    wait(replica, 10)
    replica.put(Client(), uniq=b"NEW")
    replica.flush()
    wait(replica, 1)
    replica.admission.leader_term.end_term()
    replica.owner.silence_ms = 950
    replica.elect()
    client = Client()
    for uniq in (b"OLD", b"NEW", b"NEW"):
        replica.put(client, uniq=uniq)
        replica.flush()
    assert [response.ext.get("dup") for response in client.take()] == [None, "1", None]


def test_a_response_long_before_the_leader_failed_is_not_considered_lost(replica: Replica) -> None:
    replica.put(Client(), uniq=b"ID")
    replica.flush()
    wait(replica, 3)
    replica.admission.leader_term.end_term()
    replica.owner.silence_ms = 1_000
    replica.elect()
    replica.put(Client(), uniq=b"ID")
    replica.flush()
    assert len(stored(replica)) == 2


def test_a_resend_right_after_a_late_response_is_a_new_message_however_the_clocks_round(replica: Replica) -> None:
    client = Client()
    replica.put(client, uniq=b"ID", born_ms=5_000)
    replica.take()
    wait(replica, 0.7)
    replica.settle()
    replica.apply()
    replica.clock.now_ms += 1
    replica.put(client, uniq=b"ID", born_ms=5_700)
    replica.flush()
    assert len(stored(replica)) == 2


def test_a_successor_that_caught_up_late_does_not_doubt_old_responses(replica: Replica) -> None:
    for uniq in (b"OLD", b"BETWEEN", b"NEW"):
        replica.put(Client(), uniq=uniq)
        replica.flush()
        wait(replica, 2)
    successor = Replica()
    successor.clock.now_ms = replica.clock.now_ms
    successor.owner.leader = replace(successor.owner.leader, term=replica.term)
    successor.log.entries = list(replica.log.entries)
    for entry in successor.log.entries:
        apply_entry(successor.state, successor.queues, entry)
    successor.term, successor.owner.silence_ms = replica.term, 0
    successor.lead()
    client = Client()
    for uniq in (b"OLD", b"NEW"):
        successor.put(client, uniq=uniq)
        successor.flush()
    assert [response.ext.get("dup") for response in client.take()] == [None, "1"]

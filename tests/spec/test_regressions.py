"""Regression tests: shrunk programs that exposed a difference from the model."""

import pytest

from tests.spec.deployment import Setup
from tests.spec.group_steps import Pause, SetRetryDelays
from tests.spec.handler_steps import SendHanging
from tests.spec.job_steps import (
    AddWorker,
    Deploy,
    Outage,
    ReplicaGroupDown,
    SendMany,
    SendSlow,
    StartWorker,
    TransferLeader,
)
from tests.spec.program import Program, check, replay
from tests.spec.steps import (
    AddQueues,
    AddReplicaGroup,
    CheckLag,
    Crash,
    CreateParent,
    CreateTopic,
    DeleteGroup,
    DeleteTopic,
    Drain,
    Failover,
    Join,
    JoinLite,
    Leave,
    MoveQueue,
    Purge,
    RecreateTopic,
    Redrive,
    RemoveQueue,
    Reset,
    Restart,
    SeekLiteTopic,
    Send,
    SendAtomic,
    SendBatch,
    SendByGrpc,
    SendByOutbox,
    SendDelayed,
    SendInTransaction,
    SendScheduled,
    SendTombstone,
    ToggleLiteTopic,
    ToggleRight,
    Visit,
    Wait,
)


def test_a_running_producer_follows_a_topic_that_shrinks() -> None:
    check(CreateTopic(queues=2), SendBatch(), RemoveQueue(), Send())


def test_a_running_producer_follows_a_topic_to_another_replica_group() -> None:
    check(CreateTopic(kind="logical"), MoveQueue(), SendDelayed(), RecreateTopic(only_on="broker-a"), SendBatch())


def test_a_lite_seek_reaches_a_replica_group_that_was_just_added() -> None:
    check(
        CreateParent(only_on="broker-a"),
        JoinLite(),
        ToggleLiteTopic(name="k2"),
        AddQueues(),
        Send(key="k2"),
        SeekLiteTopic(name="k2", to="last"),
        Wait(seconds=35),
    )


def test_a_reset_that_a_pop_has_followed_does_not_rewind_a_later_pull() -> None:
    check(CreateTopic(), Send(), Join(mode="pop"), Leave(), Reset(), Visit(keep_mode=True), Join())


def test_a_forwarded_pop_that_is_dropped_uses_no_attempt() -> None:
    check(
        CreateTopic(kind="logical"),
        ToggleRight(),
        Join(mode="grpc"),
        ToggleRight(),
        Send(),
        accounts=True,
    )


def test_a_running_producer_follows_a_topic_that_is_recreated_outside_its_replica_group() -> None:
    check(CreateTopic(only_on="broker-b"), SendDelayed(), RecreateTopic(only_on="broker-a"), Send())


def test_a_push_consumer_gets_each_message_once_when_its_topic_is_recreated_with_logical_queues() -> None:
    check(
        CreateTopic(topic="eu_refunds"),
        Join(group="screens", source="eu_*"),
        SendInTransaction(topic="eu_refunds", key="k2", ending="commit by check"),
        RecreateTopic(topic="eu_refunds", kind="logical", only_on="broker-b"),
        SendBatch(topic="eu_refunds"),
        seed=115,
    )


def test_a_new_leader_does_not_repeat_a_reset_that_the_group_has_followed() -> None:
    check(CreateTopic(), Send(), Join(), Leave(), Reset(), Join(), Leave(), Restart())


def test_a_disconnected_producer_follows_a_logical_topic_that_is_recreated_as_a_plain_one() -> None:
    check(CreateTopic(kind="logical"), Send(), Restart(), SendDelayed(key="k1"), RecreateTopic(), Send())


def test_a_message_group_follows_a_topic_that_is_recreated_in_fewer_replica_groups() -> None:
    keys = SendByGrpc(key="k1", entry=1), SendByGrpc(key="k2", entry=1)
    check(CreateTopic(), *keys, SendDelayed(), RecreateTopic(only_on="broker-b"), *keys)


def test_a_push_consumer_outlives_the_only_replica_group_that_it_knew() -> None:
    check(
        CreateTopic(only_on="broker-b"),
        Join(),
        DeleteTopic(),
        Drain(remove=True),
        CreateTopic(only_on="broker-a"),
        Send(),
    )


def test_a_drain_moves_no_key_of_a_compacted_topic() -> None:
    keys = "k1", "k2"
    values, tombstones = [Send(key=key) for key in keys], [SendTombstone(key=key) for key in keys]
    check(CreateTopic(kind="compacted", queues=2), *values, Drain(), *tombstones)


def test_a_message_group_follows_a_topic_that_shrinks() -> None:
    keys = [SendByGrpc(key=key, entry=entry) for key in ("k1", "k2") for entry in (1, 3)]
    check(CreateTopic(queues=2), *keys, RemoveQueue(), *keys)


def test_a_message_group_follows_an_extension_that_ends_with_the_same_local_queues() -> None:
    begun = CreateTopic(only_on="broker-a"), Join(mode="pop-key"), SendByGrpc(key="k1")
    check(*begun, AddQueues(), RemoveQueue(), SendByGrpc(key="k2", handling="fail once"), Send(key="k2"))


def test_the_lag_omits_what_a_former_owner_has_purged() -> None:
    sent = CreateTopic(kind="logical"), Join(), Leave(), SendBatch()
    check(*sent, Purge(), MoveQueue(), CheckLag())
    check(*sent, MoveQueue(), Purge(), CheckLag())


def test_a_purge_deletes_the_messages_that_follow_a_move() -> None:
    check(
        CreateTopic(kind="logical"), Send(), MoveQueue(), Join(mode="pop"), Leave(), Send(), Purge(), Join(mode="pop")
    )


def test_a_push_member_gets_the_pop_retries_that_a_logical_queue_has_left_behind() -> None:
    check(
        CreateTopic(kind="logical"),
        Send(handling="fail once"),
        Join(mode="pop"),
        Leave(),
        Wait(seconds=1.5),
        MoveQueue(),
        Join(),
    )


def test_a_push_member_gets_a_queue_only_after_its_previous_owner() -> None:
    check(CreateTopic(), StartWorker(mode="push"), SendSlow(), SendSlow(), AddWorker())


def test_an_ordered_push_member_passes_its_attempts_on() -> None:
    check(CreateTopic(only_on="broker-a"), Join(mode="ordered"), Send(handling="fail once"), Leave())


def test_a_push_members_commit_does_not_wait_for_a_replica_group_that_was_removed() -> None:
    check(CreateTopic(), Join(), Drain(remove=True), Wait(seconds=45), CheckLag())


def test_a_forwarded_pop_ends_with_its_member() -> None:
    steps = (CreateTopic(only_on="broker-a"), Join(mode="pop"), TransferLeader(), Leave(), Send(), Wait())
    assert replay(Program(steps, Setup(nodes=3))).violation is None


def test_a_message_on_its_way_to_a_member_that_leaves_uses_no_attempt() -> None:
    check(CreateTopic(), SendDelayed(), Join(mode="pop"), Wait(seconds=1.7), Leave())


def test_a_push_member_that_leaves_repeats_nothing_behind_a_released_message() -> None:
    check(CreateTopic(only_on="broker-a"), Join(), SendBatch(handling="release once"), Leave())


def test_a_pop_retry_outlasts_its_topics_limit() -> None:
    check(CreateTopic(kind="limited"), StartWorker(), SendSlow(handling="fail once", takes=12), Wait(seconds=15))


def test_a_new_leader_accepts_a_repeated_outcome() -> None:
    steps = (CreateTopic(only_on="broker-a"), SendMany(count=400), Join(mode="pop"), Failover())
    assert replay(Program(steps, Setup(nodes=3))).violation is None


def test_an_ordered_pop_worker_drops_its_batch_at_a_reset() -> None:
    slow = [SendSlow(key="k1", takes=2)] * 3
    check(CreateTopic(only_on="broker-a"), *slow, StartWorker(mode="pop-ordered"), Reset())


def test_a_broadcast_member_keeps_its_place_in_a_replica_group_that_was_down() -> None:
    sends = [SendBatch(handling="fail always")] * 2
    check(CreateTopic(), Join(group="screens"), *sends, ReplicaGroupDown())


def test_an_ordered_pop_worker_reports_its_outcome_after_an_outage_that_outlasts_the_lease():
    check(CreateTopic(only_on="broker-a"), StartWorker(mode="pop-ordered"), SendSlow(takes=0.3), Outage(seconds=30))


def test_a_push_worker_stores_its_dead_letter_after_an_outage_without_running_the_handler_again():
    rejected = SendSlow(takes=0.3, handling="reject")
    check(CreateTopic(only_on="broker-a"), StartWorker(mode="push"), rejected, Outage(seconds=30))


def test_a_held_pull_gets_no_message_after_its_group_is_paused():
    check(CreateTopic(only_on="broker-a"), Join(), Pause())


def test_a_pop_member_that_is_cancelled_while_it_reports_a_start_uses_no_attempt():
    check(CreateTopic(only_on="broker-a"), *[SendBatch()] * 12, Join(mode="pop"), Leave())


@pytest.mark.parametrize(("before", "after"), [("ordered", "pop"), ("pop-ordered", "push"), ("ordered", "grpc-fifo")])
def test_a_group_that_changes_its_mode_keeps_the_attempts_that_failed_in_place(before, after):
    failing = Send(handling="fail always")
    check(CreateTopic(only_on="broker-a"), Join(mode=before), failing, Leave(), Join(mode=after, keep_mode=False))


def test_a_group_that_changes_to_pop_repeats_nothing_behind_a_released_message():
    sends = Send(handling="release once", key="k1"), Send(key="k1")
    check(CreateTopic(only_on="broker-a"), Join(), *sends, Leave(), Join(mode="pop", keep_mode=False), CheckLag())


@pytest.mark.parametrize("mode", ["push", "pop", "grpc"])
def test_a_redrive_after_the_deletion_of_the_topic_leaves_no_lag(mode):
    check(CreateTopic(), Join(mode=mode), Send(handling="reject"), Wait(), DeleteTopic(), Redrive(), CheckLag())


def test_a_dead_letter_is_redriven_to_a_replica_group_in_which_its_group_pops():
    rejected = [Send(handling="reject", key=key) for key in ("k1", "k2")]
    again = DeleteTopic(), CreateTopic(only_on="broker-a")
    check(CreateTopic(), Join(mode="pop"), *rejected, Wait(), *again, Redrive(), CheckLag())


def test_an_ordered_worker_stores_its_dead_letter_after_an_outage_that_outlasts_its_lock():
    check(
        CreateTopic(only_on="broker-a"), StartWorker(mode="ordered"), Send(handling="fail always"), Outage(seconds=60)
    )


def test_a_queue_waits_for_its_dead_letter_for_longer_than_for_a_handler():
    worker = StartWorker(mode="ordered", time_limit=True)
    check(CreateTopic(only_on="broker-a"), worker, Send(handling="fail always"), Outage(seconds=60))


def test_a_broadcast_worker_stores_its_dead_letter_in_a_replica_group_that_had_left_the_route():
    rejected = [SendSlow(takes=0.3, handling="reject", key=key) for key in ("k1", "k2")]
    check(CreateTopic(), StartWorker(group="screens"), *rejected, ReplicaGroupDown())


def test_a_failure_that_cannot_be_reported_to_one_replica_group_does_not_hold_up_another():
    failing = [SendSlow(takes=0.3, handling="fail once", key=key) for key in ("k2", "k1")]
    check(CreateTopic(), StartWorker(concurrency=1), *failing, ReplicaGroupDown())


def test_a_redriven_lite_message_leaves_the_lag_with_its_topic():
    redriven = Send(key="k1", handling="reject"), Wait(), ToggleLiteTopic(), Redrive(), Wait(), Leave()
    check(CreateParent(), JoinLite(), *redriven, DeleteTopic(), CreateTopic(), CheckLag())


def test_a_removed_replica_group_keeps_no_keys_in_a_route_from_before_its_drain():
    sends = SendByGrpc(key="k1"), SendByGrpc(key="k2")
    check(CreateTopic(), Join(mode="pop"), *sends, Wait(), Drain(remove=True), *sends)


def test_a_paused_group_stores_the_dead_letter_of_a_message_from_before_a_move():
    stored = CreateTopic(kind="logical"), StartWorker(), MoveQueue(), Crash(), SendSlow(handling="reject", takes=0.3)
    check(*stored, Drain(), StartWorker(), Pause())


def test_a_retry_and_its_original_both_exceed_the_time_limit_after_a_reset():
    hanging = StartWorker(), Deploy(time_limit=True), SendHanging(), SetRetryDelays(delays=(2, 4))
    check(CreateTopic(), *hanging, Pause(restart=True), Reset())


def test_a_queue_moves_to_a_replica_group_that_is_balancing_its_leader():
    check(
        CreateParent(queues=2),
        JoinLite(mode="grpc-lite"),
        Send(key="k1"),
        CreateParent(topic="eu_refunds"),
        Send(key="k2"),
        SendBatch(topic="eu_refunds", key="k2"),
        JoinLite(group="billing_orders", mode="grpc-lite"),
        Send(topic="eu_refunds"),
        SendByOutbox(key="k1"),
        Wait(),
        Send(key="k2"),
        SendBatch(topic="eu_refunds"),
        Send(),
        CreateTopic(topic="eu_orders", kind="logical", queues=2),
        nodes=3,
        seed=911063,
    )


def test_a_push_consumer_does_not_run_a_message_whose_last_attempt_crashed_under_pop():
    check(
        CreateTopic(topic="eu_refunds", only_on="broker-b"),
        Join(group="billing_orders", mode="pop-ordered", source="eu_*"),
        SendByGrpc(topic="eu_refunds", handling="fail always"),
        AddReplicaGroup(),
        Leave(group="billing_orders"),
        Visit(group="billing_orders", keep_mode=True),
        Crash(group="billing_orders"),
        Visit(group="billing_orders"),
    )


def test_removing_a_replica_group_repeats_no_message_that_it_has_relayed():
    check(
        AddReplicaGroup(),
        CreateTopic(kind="logical"),
        Send(),
        Send(handling="fail once"),
        Join(mode="grpc-fifo"),
        Drain(remove=True),
        nodes=3,
        seed=7770393,
    )


def test_deleting_a_group_gives_its_retries_to_no_other():
    check(
        CreateTopic(topic="eu_refunds"),
        Join(group="billing_orders", source="eu_*"),
        SendScheduled(topic="eu_refunds", handling="reject"),
        CreateTopic(),
        Leave(group="billing_orders"),
        DeleteGroup(group="billing_orders"),
        Join(group="screens"),
        Join(),
        Join(group="billing_orders", mode="grpc", source="eu_refunds"),
        Redrive(group="billing_orders"),
        Wait(),
        Wait(),
        Leave(group="billing_orders"),
        DeleteGroup(group="billing_orders"),
    )


def test_setting_a_retention_limit_outlasts_a_transfer_of_leadership():
    check(
        Join(source="eu_*"),
        CreateTopic(topic="eu_refunds", kind="limited", queues=2),
        Send(topic="eu_refunds", key="k2"),
        SendBatch(topic="eu_refunds", key="k1"),
        Send(topic="eu_refunds", key="k2"),
        Send(topic="eu_refunds"),
        SendDelayed(topic="eu_refunds"),
        Send(topic="eu_refunds"),
        SendInTransaction(topic="eu_refunds"),
        CreateTopic(topic="eu_orders", kind="compacted", queues=2),
        Send(topic="eu_orders", key="k1"),
        CreateTopic(kind="limited"),
        nodes=3,
        seed=7810872,
    )


def test_the_forwarded_poll_of_a_crashed_consumer_leases_nothing():
    check(
        CreateTopic(),
        CreateTopic(topic="eu_orders", kind="logical", only_on="broker-b"),
        Join(mode="grpc", source="eu_orders"),
        Crash(),
        Join(mode="ordered"),
        Leave(),
        SendBatch(topic="eu_orders", key="k1"),
        seed=7970457,
    )


@pytest.mark.parametrize("remove", [False, True])
def test_a_drain_lets_a_running_broadcast_consumer_find_a_new_logical_topic(remove) -> None:
    check(
        Join(group="screens", source="eu_*"),
        CreateTopic(topic="eu_orders", kind="logical", only_on="broker-b"),
        Send(topic="eu_orders"),
        Join(mode="pop", source="eu_orders"),
        Drain(remove=remove),
        accounts=True,
    )


@pytest.mark.parametrize("mode", ["grpc", "grpc-fifo"])
@pytest.mark.parametrize("kind", ["priority", "logical"])
@pytest.mark.parametrize("only_on", [None, "broker-a"])
def test_a_running_consumer_skips_nothing_in_a_topic_that_is_recreated_and_purged(mode, kind, only_on):
    check(
        CreateTopic(only_on=only_on),
        Join(mode=mode),
        SendDelayed(),
        RecreateTopic(kind=kind),
        *[Send()] * 4,
        Purge(),
        *[SendAtomic()] * 4,
    )


@pytest.mark.parametrize("kind", ["plain", "logical"])
def test_a_message_without_a_key_avoids_the_removed_group_of_a_formerly_compacted_topic(kind):
    check(
        CreateTopic(topic="eu_orders", kind="compacted"),
        SendInTransaction(topic="eu_orders"),
        DeleteTopic(topic="eu_orders"),
        Drain(remove=True),
        CreateTopic(topic="eu_orders", kind=kind),
        SendInTransaction(topic="eu_orders"),
        seed=8097194,
    )


def test_an_ordered_pop_worker_runs_a_message_that_expires_in_its_batch():
    backlog = SendSlow(), Send(ttl=1)
    worker = StartWorker(mode="pop-ordered")
    check(CreateTopic(only_on="broker-a"), worker, Leave(), *backlog, worker, Wait(seconds=8))


@pytest.mark.parametrize(("group", "source"), [("billing", "eu_orders"), ("screens", "eu_orders"), ("screens", "eu_*")])
def test_an_ordered_or_broadcast_worker_gives_up_the_backlog_of_a_deleted_topic(group, source):
    worker = StartWorker(group=group, mode="ordered", source=source, concurrency=1)
    backlog = [SendSlow(topic="eu_orders", takes=0.3)] * 20
    deletion = DeleteTopic(topic="eu_orders")
    check(CreateTopic(topic="eu_orders"), worker, Wait(seconds=2.2), *backlog, deletion, Wait(seconds=8))


def test_a_release_just_after_a_groups_first_pop_keeps_the_order():
    check(
        Join(group="billing_orders", mode="pop", source="eu_*", start="last"),
        CreateTopic(topic="eu_refunds", queues=2),
        SendAtomic(topic="eu_refunds", other="eu_refunds"),
        CreateTopic(topic="eu_orders", kind="logical"),
        RemoveQueue(topic="eu_refunds"),
        SendBatch(topic="eu_orders", key="k1"),
        SendInTransaction(topic="eu_refunds", key="k1"),
        Leave(group="billing_orders"),
        MoveQueue(topic="eu_orders"),
        Visit(group="billing_orders", keep_mode=True, count=2),
        Visit(group="billing_orders", keep_mode=True),
        Visit(group="billing_orders", mode="ordered"),
    )


@pytest.mark.parametrize("seed", range(2))
def test_a_pop_by_pattern_in_one_replica_group_does_not_move_its_start_in_another(seed):
    check(
        CreateTopic(topic="eu_refunds", kind="logical", queues=2, only_on="broker-a"),
        Send(topic="eu_refunds"),
        Join(mode="pop-key", source="eu_*", start="last"),
        seed=seed,
    )

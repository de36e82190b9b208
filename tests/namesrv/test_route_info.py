"""The route table: registration, which replica gets broker id 0, and expiry."""

from __future__ import annotations

from dataclasses import replace

import pytest

from namesrv import route_info
from namesrv.route_info import BrokerRegistration, DataVersion, RouteTable, TableFull, TopicQueues

QUEUES = TopicQueues(4, 4, 6)
TWO = {"T": QUEUES, "U": TopicQueues(8, 8, 6)}


def reg(
    addr: str = "h1:1",
    broker_id: int = 0,
    *,
    name: str = "broker-a",
    term: int = 0,
    counter: int = 1,
    topics: dict[str, TopicQueues] | None = None,
    full: bool = True,
    cluster: str = "C",
    heartbeat_s: float = 120,
) -> BrokerRegistration:
    return BrokerRegistration(
        cluster=cluster,
        broker_name=name,
        addr=addr,
        broker_id=broker_id,
        ha_addr=f"{addr}9",
        version=DataVersion(stateVersion=term, timestamp=1000, counter=counter),
        topics=TWO if topics is None else topics,
        full=full,
        heartbeat_s=heartbeat_s,
    )


def reported(table: RouteTable, *regs: BrokerRegistration) -> RouteTable:
    """Register each through a connection of its own (numbers 1, 2, ...), all at time 0."""
    for conn_id, registration in enumerate(regs, 1):
        assert table.register(registration, conn_id=conn_id, now=0).accepted
    return table


def addrs(table: RouteTable, name: str = "broker-a") -> dict[int, str]:
    group = table.group(name)
    return group.addrs() if group else {}


def test_a_registered_leader_and_its_replicas_are_in_the_route() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=1), reg("h2:1", 2, term=1), reg("h3:1", 3, term=1))
    route = table.route("T")
    assert route is not None
    assert route.queues == (("broker-a", QUEUES),)
    assert route.groups[0].addrs() == {0: "h1:1", 2: "h2:1", 3: "h3:1"}
    assert table.route("nobody has it") is None


def test_registration_returns_the_leader_to_a_replica() -> None:
    table = reported(RouteTable(), reg("h1:1", 0))
    response = table.register(reg("h2:1", 1), conn_id=2, now=0)
    assert (response.master_addr, response.ha_addr) == ("h1:1", "h1:19")


def test_a_leader_change_is_visible_at_once_and_the_old_leader_leaves_id_0() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=1), reg("h2:1", 2, term=1))
    before = table.generation
    assert table.register(reg("h2:1", 0, term=2), conn_id=2, now=1).accepted
    assert addrs(table) == {0: "h2:1"}
    assert table.generation > before
    assert table.register(reg("h1:1", 1, term=2), conn_id=1, now=1).accepted
    assert addrs(table) == {0: "h2:1", 1: "h1:1"}


def test_a_leader_that_stepped_down_leaves_id_0_before_anyone_else_takes_it() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=1))
    table.register(reg("h1:1", 1, term=1), conn_id=1, now=1)
    assert addrs(table) == {1: "h1:1"}
    assert table.route("T") is not None


def test_a_revived_old_leader_cannot_take_the_route_back() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=5), reg("h2:1", 0, term=6))
    refused = table.register(reg("h1:1", 0, term=5, counter=9, topics={"Old": QUEUES, "T": QUEUES}), conn_id=1, now=1)
    assert not refused.accepted
    assert "term 5 is older than 6, held by h2:1" in refused.reason
    assert addrs(table) == {0: "h2:1"}
    assert table.route("Old") is None


def test_an_old_leader_is_refused_though_the_new_one_has_just_gone() -> None:
    table = reported(RouteTable(), reg("h3:1", 3, term=6), reg("h2:1", 0, term=6))
    table.connection_closed(2, now=0)
    assert not table.register(reg("h1:1", 0, term=5), conn_id=3, now=1).accepted
    assert table.register(reg("h1:1", 0, term=7), conn_id=3, now=1).accepted


def test_a_group_that_was_wiped_and_formed_again_starts_over() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=9), reg("h2:1", 2, term=9))
    table.connection_closed(1, now=0)
    table.connection_closed(2, now=0)
    assert table.register(reg("h2:1", 0, term=1), conn_id=3, now=1).accepted


def test_a_new_process_at_the_leaders_own_address_may_come_with_a_lower_term() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, term=9))
    assert table.register(reg("h1:1", 0, term=1), conn_id=2, now=1).accepted


def test_without_terms_the_last_master_wins_as_in_rocketmq() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 0))
    assert addrs(table) == {0: "h2:1"}


def test_a_closed_connection_takes_only_what_was_registered_through_it() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1), reg("h9:1", 0, name="broker-b"))
    assert [replica.addr for replica in table.connection_closed(1, now=0)] == ["h1:1"]
    assert addrs(table) == {1: "h2:1"}
    assert addrs(table, "broker-b") == {0: "h9:1"}


def test_a_broker_that_has_already_come_back_stays_when_its_old_connection_ends() -> None:
    table = reported(RouteTable(), reg("h1:1", 0))
    table.register(reg("h1:1", 0), conn_id=7, now=1)
    assert table.connection_closed(1, now=0) == []
    assert addrs(table) == {0: "h1:1"}


def test_the_last_replica_takes_its_topics_with_it() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h9:1", 0, name="broker-b", topics={"T": QUEUES, "V": QUEUES}))
    table.connection_closed(1, now=0)
    assert list(table.topics()) == ["T", "V"]
    route = table.route("T")
    assert route is not None
    assert [name for name, _ in route.queues] == ["broker-b"]
    assert table.group("broker-a") is None


def test_a_silent_broker_expires_after_its_own_heartbeat_time() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1, heartbeat_s=5))
    assert table.expire(4.9) == []
    assert [replica.addr for replica in table.expire(5)] == ["h2:1"]
    assert table.refresh("broker-a", "h1:1", conn_id=1, now=100) == DataVersion(
        stateVersion=0, timestamp=1000, counter=1
    )
    assert table.expire(200) == []
    assert [replica.addr for replica in table.expire(220)] == ["h1:1"]
    assert table.refresh("broker-a", "h1:1", conn_id=1, now=230) is None


def test_unregister_needs_the_right_address() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1))
    assert not table.unregister("broker-a", "h3:1", now=0)
    assert not table.unregister("broker-x", "h1:1", now=0)
    assert table.unregister("broker-a", "h1:1", now=0)
    assert addrs(table) == {1: "h2:1"}


def test_topics_come_from_id_0_only() -> None:
    table = reported(RouteTable(), reg("h2:1", 1, topics={"T": QUEUES, "Slave": QUEUES}))
    assert list(table.topics()) == []
    table.register(reg("h1:1", 0), conn_id=2, now=0)
    assert list(table.topics()) == ["T", "U"]


def test_topics_are_taken_again_only_with_a_new_version() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, counter=1))
    table.register(reg("h1:1", 0, counter=1, topics={"T": QUEUES, "New": QUEUES}), conn_id=1, now=1)
    assert list(table.topics()) == ["T", "U"]
    table.register(reg("h1:1", 0, counter=2, topics={"T": QUEUES, "New": QUEUES}), conn_id=1, now=1)
    assert list(table.topics()) == ["New", "T"]


def test_only_a_whole_table_removes_topics() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, counter=1))
    table.register(reg("h1:1", 0, counter=2, topics={"New": QUEUES}, full=False), conn_id=1, now=1)
    assert list(table.topics()) == ["New", "T", "U"]


def test_a_single_topic_of_an_unknown_broker_is_refused_so_that_it_sends_all() -> None:
    response = RouteTable().register(reg("h1:1", 0, topics={"New": QUEUES}, full=False), conn_id=1, now=0)
    assert not response.accepted
    assert "register broker failed" in response.reason


def test_an_unchanged_registration_changes_no_response() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1))
    before = table.generation
    table.register(reg("h1:1", 0), conn_id=1, now=5)
    table.register(reg("h2:1", 1), conn_id=2, now=5)
    table.refresh("broker-a", "h1:1", conn_id=1, now=6)
    table.expire(50)
    assert table.generation == before


def test_write_permission_is_wiped_and_given_back_for_one_broker() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h9:1", 0, name="broker-b", topics={"T": QUEUES, "V": QUEUES}))
    assert table.wipe_write_permission("broker-a") == 2
    route = table.route("T")
    assert route is not None
    assert [(name, queues.perm) for name, queues in route.queues] == [("broker-a", 4), ("broker-b", 6)]
    assert table.add_write_permission("broker-a") == 2
    assert table.wipe_write_permission("nobody") == 0


def test_giving_the_write_permission_back_opens_no_read_only_topic() -> None:
    table = reported(RouteTable(), reg("h1:1", 0, topics={"T": TopicQueues(1, 1, 4, 0)}))
    table.wipe_write_permission("broker-a")
    table.add_write_permission("broker-a")
    assert table.route("T").queues[0][1].perm == 4


def test_deleting_a_topic_in_one_cluster_leaves_the_others() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h9:1", 0, name="broker-b", cluster="D"))
    assert table.delete_topic("T", "D")
    assert list(table.topics(cluster="D")) == ["U"]
    assert list(table.topics(cluster="C")) == ["T", "U"]
    assert table.delete_topic("T")
    assert table.route("T") is None
    assert not table.delete_topic("T")


def test_one_topic_comes_and_goes_without_the_others() -> None:
    table = reported(RouteTable(), reg("h1:1", 0))
    table.put_topic("New", [("broker-a", QUEUES)])
    assert list(table.topics()) == ["New", "T", "U"]
    route = table.route("New")
    assert route is not None
    assert [name for name, _ in route.queues] == ["broker-a"]
    for _ in range(2):
        table.put_topic("New", [("broker-a", TopicQueues(0, 0, 0))])
        assert list(table.topics()) == ["T", "U"]


def test_a_wiped_write_permission_stays_away_until_it_is_given_back() -> None:
    def permission(topic: str) -> int:
        route = table.route(topic)
        assert route is not None
        return route.queues[0][1].perm

    table = reported(RouteTable(), reg("h1:1", 0))
    assert table.wipe_write_permission("broker-a") == 2
    table.put_topic("New", [("broker-a", QUEUES)])
    assert permission("New") == 4
    reported(table, reg("h2:1", 0, term=2, counter=2))
    assert permission("T") == 4, "the next leader's table changes nothing"
    assert table.add_write_permission("broker-a") == 2
    assert permission("T") == 6


def test_unit_topics_are_found_by_their_flags() -> None:
    topics = {"unit": TopicQueues(1, 1, 6, 1), "sub": TopicQueues(1, 1, 6, 2), "both": TopicQueues(1, 1, 6, 3)}
    table = reported(RouteTable(), reg("h1:1", 0, topics=topics))
    assert table.topics_with_flag(1) == ["both", "unit"]
    assert table.topics_with_flag(2) == ["both", "sub"]
    assert table.topics_with_flag(2, forbidden=1) == ["sub"]


def test_limits_are_errors_and_leave_the_table_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(route_info, "GROUPS_MAX", 1)
    monkeypatch.setattr(route_info, "REPLICAS_MAX", 2)
    monkeypatch.setattr(route_info, "TOPICS_MAX", 2)
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1))
    for bad in (reg("h9:1", 0, name="broker-b"), reg("h3:1", 2), reg("h1:1", 0, counter=2, topics={"V": QUEUES})):
        with pytest.raises(TableFull, match="more than"):
            table.register(bad, conn_id=3, now=0)
    with pytest.raises(TableFull, match="more than"):
        table.put_topic("V", [("broker-a", QUEUES)])
    assert addrs(table) == {0: "h1:1", 1: "h2:1"}
    assert list(table.topics()) == ["T", "U"]


def missing(table: RouteTable, topic: str = "") -> list[str]:
    return [group.name for group in table.missing(topic)]


def test_a_group_is_missing_from_its_last_replica_leaving_until_it_returns() -> None:
    table = reported(RouteTable(), reg("h1:1", 0), reg("h2:1", 1))
    table.connection_closed(1, now=0)
    assert missing(table) == []
    table.unregister("broker-a", "h2:1", now=0)
    assert (missing(table), missing(table, "T"), missing(table, "other")) == (["broker-a"], ["broker-a"], [])
    assert table.route("T") is None
    reported(table, reg("h2:1", 1))
    assert (missing(table), missing(table, "T")) == ([], ["broker-a"]), "only a leader restores the routes"
    reported(table, reg("h1:1", 0))
    assert missing(table, "T") == []


def test_a_drained_group_is_missing_only_if_it_crashed() -> None:
    drained = reg(topics={"broker-a": TopicQueues(1, 1, 4)})
    table = reported(RouteTable(), drained)
    table.unregister("broker-a", "h1:1", now=0)
    assert missing(table) == []
    reported(table, drained).connection_closed(1, now=0)
    assert missing(table) == ["broker-a"]
    assert table.forget("broker-a")
    assert missing(table) == []


@pytest.mark.parametrize("leader", ["crashes", "has work", "is empty"])
def test_only_its_last_leader_knows_that_a_group_is_empty(leader) -> None:
    table = reported(RouteTable(), reg(topics={"broker-a": TopicQueues(1, 1, 4)}))
    table.register(reg("h2:1", 1), conn_id=2, now=0)
    if leader == "crashes":
        table.connection_closed(1, now=0)
    else:
        table.unregister("broker-a", "h1:1", now=0, has_work=leader == "has work")
    table.unregister("broker-a", "h2:1", now=0, has_work=leader == "is empty")
    assert missing(table) == ([] if leader == "is empty" else ["broker-a"])


def test_only_the_newest_missing_groups_are_kept() -> None:
    table = RouteTable()
    names = [f"g{number:04}" for number in range(route_info.MISSING_MAX + 3)]
    for name in names:
        reported(table, reg(name=name)).connection_closed(1, now=0)
    assert missing(table) == names[3:]


def test_a_first_table_appears_with_its_last_page_and_a_new_leader_with_its_first() -> None:
    table = RouteTable()

    def page(term: int, after: str, through: str, names: str) -> bool:
        whole = reg(f"h{term}:1", term=term, topics=dict.fromkeys(names, QUEUES))
        return table.register(replace(whole, paged=True, after=after, through=through), conn_id=term, now=0).accepted

    assert not page(1, "B", "", "CD")
    assert page(1, "", "B", "AB")
    assert (addrs(table), table.route("A")) == ({}, None)
    assert page(1, "B", "", "CD")
    assert "".join(table.topics()) == "ABCD"
    assert page(2, "", "B", "B")
    assert (addrs(table), "".join(table.topics())) == ({0: "h2:1"}, "BCD")
    assert not page(1, "B", "", "CD")
    assert page(2, "B", "", "CE")
    assert "".join(table.topics()) == "BCE"


def test_an_unrelated_log_gets_the_routes_only_after_the_replicas_of_the_present_one_have_gone() -> None:
    real, follower = replace(reg(term=2), lineage=1), replace(reg("h2:1", 1, term=2), lineage=1)
    stray = replace(reg("other:1", term=8, topics={}), lineage=2)
    table = reported(RouteTable(), real, follower)
    for conn_id in 1, 2:
        assert "unrelated" in table.register(stray, conn_id=3, now=0).reason
        assert list(table.group("broker-a").rivals) == ["other:1"]
        if conn_id == 2:
            assert table.register(reg("empty:1", 2), conn_id=4, now=0).accepted  # keeps the name registered
        table.connection_closed(conn_id, now=0)
    assert "is down" in table.register(stray, conn_id=3, now=0).reason
    table.forget("broker-a")
    assert table.register(stray, conn_id=3, now=0).accepted
    assert table.route("T") is None
    table.connection_closed(3, now=0)
    assert table.register(real, conn_id=5, now=0).accepted, "although its term is lower"
    assert table.route("T") is not None


def test_a_single_broker_takes_its_name_back_after_an_outage() -> None:
    real, stray = replace(reg(term=2), lineage=1), replace(reg("other:1", term=8, topics={}), lineage=2)
    table = reported(RouteTable(), real)
    table.connection_closed(1, now=0)
    assert table.register(stray, conn_id=2, now=0).accepted, "it may be the same broker after a wipe"
    assert table.register(real, conn_id=3, now=0).accepted
    assert not table.register(stray, conn_id=2, now=0).accepted
    assert table.route("T") is not None


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_new_log_is_reported_even_after_a_read_only_one(is_forgotten: bool) -> None:
    own = {"broker-a": replace(QUEUES, perm=4)}
    table = reported(RouteTable(), first := replace(reg(topics=own), lineage=1))
    table.unregister("broker-a", first.addr, now=0)
    if is_forgotten:
        table.forget("broker-a")
    assert table.register(replace(reg(), lineage=2), conn_id=2, now=0).accepted
    assert table.has_lost_log("broker-a") is not is_forgotten


def test_a_refused_log_does_not_get_the_name_during_an_outage() -> None:
    table, stray = reported(RouteTable(), replace(reg(term=2), lineage=1)), replace(reg("other:1"), lineage=2)
    assert not table.register(stray, conn_id=2, now=0).accepted
    table.connection_closed(1, now=0)
    assert "is down" in table.register(stray, conn_id=2, now=0).reason
    assert table.forget("broker-a")
    assert table.register(stray, conn_id=2, now=0).accepted


@pytest.mark.parametrize("came_before", [False, True])
def test_an_empty_broker_elsewhere_does_not_hide_an_outage(came_before: bool) -> None:
    table = reported(RouteTable(), replace(reg(term=2), lineage=1), *[reg("other:1", 1)] * came_before)
    table.connection_closed(1, now=0)
    assert table.register(reg("other:1", 1), conn_id=2, now=0).accepted
    assert [group.name for group in table.missing()] == ["broker-a"]
    assert table.register(replace(reg("h2:1", 2), lineage=1), conn_id=3, now=0).accepted
    assert table.missing() == []


def test_a_larger_replica_group_does_not_take_the_name() -> None:
    table = reported(RouteTable(), replace(reg(term=2), lineage=1))
    for broker_id in 2, 1, 0:
        stray = replace(reg(f"other{broker_id}:1", broker_id, term=8, topics={}), lineage=2)
        assert not table.register(stray, conn_id=2 + broker_id, now=0).accepted
    assert table.route("T") is not None


@pytest.mark.parametrize("was_wiped", [False, True])
def test_a_follower_is_enough_to_come_first_also_after_a_wipe(was_wiped: bool) -> None:
    table = reported(RouteTable(), *[replace(reg(), lineage=9)] * was_wiped)
    table.connection_closed(1, now=0)
    assert table.register(replace(reg("h2:1", 1), lineage=1), conn_id=2, now=0).accepted
    table.connection_closed(2, now=0)
    stray = replace(reg("other:1", term=8, topics={}), lineage=2)
    assert table.register(stray, conn_id=3, now=0).accepted
    assert table.register(replace(reg(term=2), lineage=1), conn_id=4, now=0).accepted
    assert not table.register(stray, conn_id=3, now=0).accepted


def test_a_deleted_topic_returns_with_its_brokers_table_after_another_has_changed() -> None:
    table, later = reported(RouteTable(), reg()), reg(counter=2)
    assert table.delete_topic("T")
    table.moved_on("broker-a", later.version)
    assert table.refresh("broker-a", "h1:1", conn_id=1, now=0) != later.version
    reported(table, replace(later, topics={"U": QUEUES}, full=False, paged=True))
    assert table.refresh("broker-a", "h1:1", conn_id=1, now=0) != later.version
    assert reported(table, later).route("T") is not None

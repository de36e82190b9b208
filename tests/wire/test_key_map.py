"""A topic's key map, while replica groups leave its route and return. `tests/directory` has the senders' side."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from trimq.message.keys import KEYED_S, pick_by_key, place_key
from trimq.wire.body.route import MissingQueues, QueueData, TopicRouteData
from trimq.wire.key_map import KeyMap

KEYS = [f"k{number}" for number in range(40)]
READ, READ_WRITE = 4, 6


def route(down=None, **running):
    """Each running group has a number of queues, or (queues, permission). `down` has (queues, seconds to wait)."""
    shares = {name: each if isinstance(each, tuple) else (each, READ_WRITE) for name, each in running.items()}
    listed = [
        MissingQueues(brokerName=name, writeQueueNums=count, waitMs=wait_s * 1000)
        for name, (count, wait_s) in (down or {}).items()
    ]
    return TopicRouteData(
        queueDatas=[
            QueueData(brokerName=name, perm=perm, readQueueNums=count, writeQueueNums=count)
            for name, (count, perm) in shares.items()
        ],
        missingQueues=[each for each in listed if each.waitMs],
        vacatedQueues=[each for each in listed if not each.waitMs],
    )


def seen(*routes):
    """Return the map after these pairs of a time and a route."""
    keys = KeyMap()
    for now, each in routes:
        keys = KeyMap.of(each, now).after(keys, now)
    return keys


def places(keys):
    return [place_key(keys.queues(), keys.substitutes(), key) for key in KEYS]


WHOLE = (0, route(a=4, b=4, c=4))
AS_EVER = places(seen(WHOLE))


@given(st.dictionaries(st.sampled_from("abcde"), st.tuples(st.integers(1, 5), st.booleans()), min_size=1), st.text())
def test_only_the_keys_of_a_vacated_group_move(groups, key):
    up = {name: count for name, (count, is_up) in groups.items() if is_up} | {"z": 1}
    down = {name: (count, 0) for name, (count, is_up) in groups.items() if not is_up}
    keys = seen((0, route(down, **up)))
    own = pick_by_key(seen((0, route(**up, **{name: count for name, (count, _) in down.items()}))).queues(), key)
    place = place_key(keys.queues(), keys.substitutes(), key)
    assert place[0] in up
    assert place == own or own[0] in down


def test_keys_wait_for_as_long_as_the_name_server_says():
    down = route({"c": (4, 5)}, a=4, b=4)
    assert places(seen((0, down))) == places(seen(WHOLE, (1, down), (1000, down))) == AS_EVER


def test_a_group_that_the_name_server_omits_stays_for_a_minute():
    short = route(a=4, b=4)
    assert places(seen(WHOLE, (10, short), (9 + KEYED_S, short))) == AS_EVER
    assert seen(WHOLE, (10, short), (10 + KEYED_S, short)) == seen((0, short))
    assert seen(WHOLE, (10, short)).without("c") == seen((0, short))


def test_a_group_is_forgotten_at_once_if_the_name_server_would_have_listed_it():
    short = route(a=4, b=4)
    assert seen(WHOLE, (10, structs.replace(short, listsDown=True))) == seen((0, short))


def test_the_return_of_one_group_does_not_shorten_the_wait_for_another():
    routes = (1, route(a=4, c=4)), (KEYED_S - 5, route(a=4)), (KEYED_S - 4, route(a=4, b=4))
    assert places(seen(WHOLE, *routes, (KEYED_S + 6, route(a=4, b=4)))) == AS_EVER


def test_a_group_that_takes_no_writes_loses_its_keys_at_once():
    closed = (2, route(a=4, b=4, c=(4, READ)))
    assert places(seen(WHOLE, closed)) == places(seen(WHOLE, (1, route(a=4, b=4)), closed))
    assert places(seen(WHOLE, closed)) == places(seen((0, route(a=4, b=4))))


def test_other_queues_end_the_wait_for_an_omitted_group():
    assert seen(WHOLE, (1, route(a=2, b=2))) == seen((0, route(a=2, b=2)))


def test_a_restarted_name_server_neither_moves_keys_nor_recalls_them():
    restarted = (2, route({"c": (0, 60)}, a=4, b=4))
    vacated = (1, route({"c": (4, 0)}, a=4, b=4))
    assert seen(restarted).unknown == ("c",)
    assert places(seen(WHOLE, restarted)) == AS_EVER
    assert seen(WHOLE, vacated, restarted) == seen(vacated)
    assert seen((0, route(a=4, b=4)), restarted) == seen((0, route(a=4, b=4)))

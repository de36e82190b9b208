"""The mapping of names and routing keys, without a broker."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimq.celery.names import Names, decode, encode
from trimq.celery.routing import topic_pattern
from trimq.errors import BadName
from trimq.message.names import check_group, check_topic, is_derived, is_system_topic

AWKWARD = st.sampled_from(["TBW102", "rmq_sys_x", "%RETRY%a", "%DLQ%a", "a|b", "%%", "%2E", "订单" * 10])


@given(st.text(min_size=1, max_size=20) | AWKWARD)
def test_a_queue_name_can_be_decoded_from_its_topic(name: str) -> None:
    topic = check_topic(Names().queue(name))
    assert decode(topic) == name
    assert "|" not in topic
    assert not is_system_topic(topic)
    assert not is_derived(topic)


def test_plain_names_stay_and_virtual_hosts_are_prefixes() -> None:
    assert [Names.of(each).queue("mail-high") for each in (None, "/", "shop")] == [*["mail-high"] * 2, "shop|mail-high"]
    assert Names.of("a/b").queue("mail.high") == "a%2Fb|mail%2Ehigh"
    assert (Names().group, check_group(Names.of("shop").group)) == ("celery", "shop|celery")


def test_a_name_that_does_not_fit_is_refused() -> None:
    assert encode("a" * 127) == "a" * 127
    with pytest.raises(BadName, match="exceeds 127 characters"):
        encode("a" * 128)


@pytest.mark.parametrize(
    ("binding", "matching"),
    [("#", "a a.b a.b.c b"), ("a.#", "a a.b a.b.c"), ("a.*", "a.b"), ("*", "a b"), ("#.c", "a.b.c"), ("a.#.b", "a.b")],
)
def test_topic_patterns_match_as_in_amqp(binding: str, matching: str) -> None:
    keys = ["a", "a.b", "a.b.c", "b"]
    assert [key for key in keys if re.match(topic_pattern(binding), f".{key}")] == matching.split()

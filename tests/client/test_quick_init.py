"""Objects built by the fast constructor otherwise behave as frozen dataclasses."""

from __future__ import annotations

import copy
import pickle
from dataclasses import FrozenInstanceError, asdict, dataclass, replace

import pytest

from trimq import Message, Queue

SENT = Message(topic="t", body=b"x", keys=("a", "b"), properties={"colour": "red"})


def test_it_is_frozen() -> None:
    assert type(SENT) is Message
    with pytest.raises(FrozenInstanceError):
        SENT.topic = "u"  # type: ignore[misc]
    with pytest.raises(FrozenInstanceError):
        del SENT.topic


def test_it_can_be_copied_pickled_and_replaced() -> None:
    assert copy.deepcopy(SENT) == SENT
    assert pickle.loads(pickle.dumps(SENT)) == SENT
    other = replace(SENT, topic="u")
    assert (other.topic, other.id, other.properties) == ("u", SENT.id, SENT.properties)
    assert asdict(SENT)["body"] == b"x"


def test_wrong_arguments_are_named() -> None:
    with pytest.raises(TypeError, match=r"Message.__init__.* 'body'"):
        Message(topic="t")  # type: ignore[call-arg]


def test_an_application_may_derive_from_it() -> None:
    class Order(Message):
        """A subclass with a `__dict__`."""

    @dataclass(frozen=True, slots=True, kw_only=True)
    class Placed(Message):
        queue: Queue

    order = Order(topic="orders", body=b"1")
    assert (type(order), order.topic, order.tag) == (Order, "orders", None)
    placed = Placed(topic="orders", body=b"1", queue=Queue("orders", "g", 0))
    assert (type(placed), placed.topic, placed.queue.id) == (Placed, "orders", 0)

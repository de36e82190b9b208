"""Objects as bodies, and the typed options of the calls that take them."""

from __future__ import annotations

import inspect
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Generic, TypeVar

import msgspec
import pydantic
import pytest

import trimq
from trimq import Message, blocking
from trimq.app import HandlerOptions
from trimq.client.bodies import check_decodable, decoder, encode
from trimq.client.model import MessageFields
from trimq.client.options import ConnectOptions, PopOptions, ProducerOptions, PushOptions, SendingOptions
from trimq.errors import BadRequest
from trimq.tasks.arguments import Codec


@dataclass
class Plain:
    item: str
    at: datetime


class Struct(msgspec.Struct):
    item: str


class Model(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId", gt=0)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ({"item": "茶"}, dict),
        (Plain("lamp", datetime(2030, 1, 1, tzinfo=UTC)), Plain),
        (Struct("lamp"), Struct),
        (Model(orderId=1), Model),
        ({"all": [Model(orderId=1)]}, dict[str, list[Model]]),
        ({"a": [1, None]}, dict[str, object]),
        (0, int),
    ],
)
def test_an_object_comes_back_equal(value: object, kind: type) -> None:
    message = Message.of("t", value, properties={"a": "b"})
    assert (message.json(kind), message.content_type, message.properties["a"]) == (value, "application/json", "b")


@pytest.mark.parametrize("body", [b"\xc3\xa9", "é", bytearray(b"\xc3\xa9"), memoryview(b"\xc3\xa9")])
def test_bytes_and_text_are_sent_as_they_are(body: object) -> None:
    message = Message.of("t", body)
    assert (message.body, message.text, message.properties) == (b"\xc3\xa9", "é", {})


@pytest.mark.parametrize("body", [None, object(), {"f": print}, "\ud800", trimq.Tag("paid")], ids=type)
def test_an_unsupported_body_is_refused(body: object) -> None:
    with pytest.raises(BadRequest, match="the body"):
        Message.of("t", body)


@pytest.mark.parametrize("kind", [Struct, Model, list[Model]])
@pytest.mark.parametrize("body", [b"", b"\xff", b'{"orderId": 0}', b'[{"orderId": 0}]', b"[" * 100_000], ids=len)
def test_a_body_that_does_not_fit_is_invalid(body: bytes, kind: type) -> None:
    with pytest.raises(trimq.InvalidBody):
        Message.of("t", body).json(kind)


def test_a_byte_order_mark_is_skipped() -> None:
    assert Message.of("t", '\ufeff{"item": "lamp"}').json(Struct) == Struct("lamp")


def test_through_a_broker(mq) -> None:
    def answer(request: blocking.Received) -> None:
        request.reply([request.json(Struct), request.content_type])
        requests.stop()

    with blocking.connect(mq.namesrv) as client, client.subscribe("orders", group="billing") as requests:
        client.send("orders", b"<a/>", content_type="text/xml")
        with requests.get(timeout=60) as message:
            assert message.content_type == "text/xml"
            message.json()
        with client.admin.dead_letters("billing") as letters:
            assert [letter.error_type for letter in letters.read()] == ["InvalidBody"]
        with ThreadPoolExecutor() as threads:
            threads.submit(requests.run, answer, timeout=60)
            reply = client.request("orders", Struct("lamp"), timeout=60)
    assert reply.json() == [{"item": "lamp"}, "application/json"]
    assert reply.content_type == "application/json"


@pytest.mark.parametrize(
    ("typed", "sources", "others"),
    [
        (MessageFields, [Message], {"topic", "body", "content_type"}),
        (ConnectOptions, [trimq.connect], {"namesrv"}),
        (SendingOptions, [ProducerOptions], {"group", "check"}),
        (HandlerOptions, [PushOptions, PopOptions], {"topic", "group"}),
    ],
)
def test_typed_options_are_those_of_the_calls_they_go_to(typed: type, sources: list, others: set[str]) -> None:
    accepted = {name for source in sources for name in inspect.signature(source).parameters}
    assert accepted ^ typed.__annotations__.keys() == others


def test_a_model_can_be_part_of_a_union():
    class Line(pydantic.BaseModel):
        count: int

    kind = int | Line | list[Line]
    check_decodable(kind)
    for decode in decoder(kind), Codec(kind).decode:
        assert [*map(decode, (b"1", b'{"count": 2}', b'[{"count": 3}]'))] == [1, Line(count=2), [Line(count=3)]]
        with pytest.raises(ValueError, match="count"):
            decode(b"{}")


def test_a_union_with_a_model_changes_no_value():
    class Line(pydantic.BaseModel):
        count: int = pydantic.Field(0, serialization_alias="n")

    for make in decoder, lambda kind: Codec(kind).decode:
        assert make(Line | int)(b'{"n": 5}') == Line(count=5)
        for other in bytes, list[bytes], Plain, Struct:
            with pytest.raises(BadRequest, match="beside pydantic's types"):
                make(Line | other)


T = TypeVar("T")


@pydantic.dataclasses.dataclass
class Aliased:
    order_id: int = pydantic.Field(default=0, alias="orderId")


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class Strict:
    line_id: int = pydantic.Field(default=0, alias="lineId")


class Renamed(pydantic.BaseModel):
    order_id: int = pydantic.Field(default=0, serialization_alias="orderId")


class Outer(pydantic.BaseModel):
    inner: Aliased


@pydantic.dataclasses.dataclass
class Nested:
    all_lines: list[Strict] = pydantic.Field(alias="allLines")
    outer: Outer | None = None


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Page(Generic[T]):
    items: list[T] | None
    first: Box[T]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Aliased(orderId=7), Aliased),
        (Strict(lineId=7), Strict),
        (Nested(allLines=[Strict(lineId=7)], outer=Outer(inner=Aliased(orderId=8))), Nested),
        (Strict(lineId=7), Renamed | Strict),
        ([Aliased(orderId=7)], list[Aliased] | Renamed),
        ([Strict(lineId=7)], list[Strict]),
        (Box(Strict(lineId=7)), Box[Strict]),
        (Box(Renamed(order_id=7)), Box[Renamed]),
        (Page([Renamed(order_id=7)], Box(Renamed(order_id=8))), Page[Renamed]),
    ],
)
def test_a_field_with_an_alias_keeps_its_value(value: object, kind: type) -> None:
    assert Message.of("t", value).json(kind) == value


def test_a_pydantic_dataclass_is_written_by_name_and_also_read_by_alias() -> None:
    assert Message.of("t", Aliased(orderId=7)).body == b'{"order_id":7}'
    assert Message.of("t", {"orderId": 7, "order_id": 8}).json(Aliased).order_id == 7
    assert Codec(list[Aliased]).decode(b'[{"order_id":7}]') == [Aliased(orderId=7)]


@pytest.mark.parametrize(("body", "kind"), [({"orderId": "x"}, Renamed), ({"order_id": "x"}, Aliased)])
def test_an_invalid_value_under_another_key_does_not_become_the_default(body: object, kind: type) -> None:
    with pytest.raises(trimq.InvalidBody):
        Message.of("t", body).json(kind)


@pytest.mark.parametrize(
    ("field", "config", "is_lost"),
    [
        ({"default": 0, "validation_alias": "cents"}, {}, True),
        ({"default": 0, "validation_alias": pydantic.AliasPath("money", "cents")}, {}, True),
        ({"default": 0, "validation_alias": "cents"}, {"populate_by_name": True}, False),
        ({"default": 0, "validation_alias": "cents", "serialization_alias": "amount"}, {}, False),
        ({"default": 0, "alias": "cents"}, {}, False),
    ],
)
def test_the_sender_warns_once_of_a_field_that_would_arrive_with_its_default(field, config, is_lost, caplog):
    line = pydantic.create_model("Line", __config__=config, price=(int, pydantic.Field(**field)))
    kind = pydantic.create_model("Bill", lines=(list[line], ...))
    sent = kind(lines=[line().model_copy(update={"price": 7})])
    for _ in range(2):
        assert decoder(kind)(encode(sent)[0]).lines[0].price == (0 if is_lost else 7)
    assert [record.fields for record in caplog.records] == ["Line.price"] * is_lost

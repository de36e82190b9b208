"""Arguments and results mean the same when they arrive, and their JSON stays readable without the details."""

import random
import sys
from collections import deque
from dataclasses import dataclass, make_dataclass, replace
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv6Network
from itertools import count
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import anyio
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trimq import InvalidBody, Message
from trimq.app import App
from trimq.client.bodies import encode_value
from trimq.errors import BadRequest
from trimq.tasks.arguments import DETAILS, Arguments, Codec
from trimq.tasks.details import pack
from trimq.tasks.resources import Resources

BERLIN, TOKYO = ZoneInfo("Europe/Berlin"), ZoneInfo("Asia/Tokyo")
MORNING = datetime(2027, 3, 27, 9, tzinfo=BERLIN)
SKIPPED = datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)
REPEATED = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN)


class Safe(str):
    """Behaves as Django's `SafeString`."""

    __slots__ = ()

    def __str__(self):
        return self


class Cents(int): ...


@dataclass(frozen=True, slots=True)
class Visit:
    at: datetime
    page: Path | None = None


class Slot(msgspec.Struct, frozen=True, rename="camel"):
    opens_at: time


class Span(NamedTuple):
    days: int
    start: datetime


class Row(TypedDict):
    id: int
    at: datetime


class Change(pydantic.BaseModel, frozen=True):
    name: str | None = None
    email: str | None = pydantic.Field(None, serialization_alias="eMail")


class Move(pydantic.BaseModel):
    kind: Literal["move"] = "move"
    at: datetime | None = None


class Stop(pydantic.BaseModel):
    kind: Literal["stop"] = "stop"


class Order(pydantic.BaseModel):
    id: int = pydantic.Field(default_factory=count().__next__)
    changes: list[Change] = []
    step: Move | Stop = pydantic.Field(Stop(), discriminator="kind")
    recent: deque[datetime] = deque()
    site: pydantic.HttpUrl | None = None


URL = pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("https://example.com/a")
VALUES = [
    *((datetime, each) for each in (MORNING, SKIPPED, REPEATED, datetime(2027, 1, 1), MORNING.astimezone(UTC))),
    (time, time(9, tzinfo=BERLIN)),
    (pydantic.AwareDatetime, MORNING),
    (Annotated[datetime, pydantic.Field(gt=datetime(2000, 1, 1, tzinfo=UTC))], MORNING),
    (list[datetime | None], [MORNING, None, MORNING.astimezone(TOKYO), MORNING.astimezone(UTC)]),
    (tuple[int, datetime], (1, MORNING)),
    (frozenset[datetime], frozenset({MORNING, REPEATED, SKIPPED.replace(tzinfo=TOKYO)})),
    (dict[datetime, list[time]], {MORNING: [time(9, tzinfo=TOKYO)], REPEATED: []}),
    (list[Visit], [Visit(MORNING, Path("a/b"))] * 500),
    (Slot, Slot(time(9, tzinfo=BERLIN))),
    (Span, Span(1, MORNING)),
    (list[Row], [{"id": 1, "at": MORNING}]),
    (Change, Change(name="n")),
    (Change, Change(email=None)),
    (dict[str, Change], {"a": Change(), "b": Change(email="e")}),
    (set[Change], {Change(name=str(number)) for number in range(5)} | {Change(email="e")}),
    (Order, Order()),
    (Order, Order(changes=[Change(name="n")], step=Move(at=MORNING), recent=deque([MORNING]), site=URL)),
    (Move | Stop, Stop()),
    (pydantic.RootModel[list[Change]], pydantic.RootModel[list[Change]]([Change()])),
    (Safe, Safe("<b>")),
    (dict[Safe, Cents], {Safe("a"): Cents(5)}),
    (Path, Path("/a/b")),
    (list[PurePosixPath] | None, [PurePosixPath("a")]),
    (Change | Path, Path("a")),
    (tuple[IPv4Address, IPv6Network], (IPv4Address("192.0.2.1"), IPv6Network("2001:db8::/32"))),
    (pydantic.HttpUrl, URL),
    (list[pydantic.HttpUrl] | None, [URL]),
]


def meaning(value):
    """Return what `==` overlooks too: classes, zones and unset fields."""
    if isinstance(value, datetime | time):
        return value.isoformat(), str(value.tzinfo)
    if isinstance(value, pydantic.BaseModel):
        return type(value), sorted(value.model_fields_set), meaning(dict(value))
    if isinstance(value, dict):
        return [(meaning(key), meaning(part)) for key, part in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, map(meaning, value)))
    if isinstance(value, list | tuple | deque):
        return type(value), [*map(meaning, value)]
    return type(value), repr(value)


def arguments_of(kind):
    def take(value): ...

    take.__annotations__ = {"value": kind}
    return Arguments("take", take, Resources())


def job_of(kind, value):
    body, properties = arguments_of(kind).encode([value], {})
    return Message(topic="take", body=body, properties=properties)


def argument_in(job, kind):
    return arguments_of(kind).decode(job, str)[0][0]


@pytest.mark.parametrize(("kind", "value"), VALUES, ids=range(len(VALUES)))
def test_a_value_means_the_same_as_an_argument_and_as_a_result(kind, value):
    job, codec = job_of(kind, value), Codec(kind)
    assert meaning(argument_in(job, kind)) == meaning(value)
    assert meaning(codec.decode(*codec.encode(value))) == meaning(value)
    assert job.body == b'{"value":%b}' % encode_value(value)  # as earlier releases write and read it


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.datetimes(datetime(1975, 1, 1), datetime(2100, 1, 1), timezones=st.timezones()), max_size=5))
def test_any_zone_is_kept(times):
    assert meaning(argument_in(job_of(list[datetime], times), list[datetime])) == meaning(times)


@pytest.mark.parametrize(
    ("kind", "value", "arrived"),
    [
        (str, Safe("<b>"), "<b>"),
        (Safe, "<b>", Safe("<b>")),
        (Any, {Safe("a"): [Path("b"), URL, Cents(1)]}, {"a": ["b", str(URL), 1]}),
        (Any, MORNING, MORNING.isoformat()),
        (dict, Change(name="n"), {"name": "n", "eMail": None}),
        (Path, "a/b", Path("a/b")),
        (pydantic.HttpUrl, str(URL), URL),
        (Move, {"at": MORNING}, Move(at=MORNING)),
        (Visit, {"at": MORNING}, Visit(MORNING)),
        (list[datetime], (MORNING,), [MORNING]),
        (list[datetime], {MORNING}, [MORNING]),
        (set[datetime], [MORNING], {MORNING}),
    ],
)
def test_a_value_is_converted_to_its_annotation(kind, value, arrived):
    assert meaning(argument_in(job_of(kind, value), kind)) == meaning(arrived)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Path, 5),
        (Safe, None),
        (Cents, "5"),
        (IPv4Address, "a"),
        (pydantic.HttpUrl, "ftp://example.com"),
        (pydantic.AwareDatetime, datetime(2027, 1, 1)),
        (str, pydantic.SecretStr("s")),
        (Any, [{"a": (1, float("nan"))}]),
        (set[float | None], {float("inf")}),
        (dict, {True: 1}),
        (make_dataclass("Empty", []), {"a": 1}),
    ],
)
def test_an_invalid_value_is_refused(kind, value):
    with pytest.raises(BadRequest):
        job_of(kind, value)


def test_a_lazy_string_of_django_is_sent_as_its_text():
    functional = pytest.importorskip("django.utils.functional")
    lazy = functional.lazy(lambda: "hello", str)()
    assert (job_of(str, lazy).body, Message.of("t", lazy).body) == (b'{"value":"hello"}', b"hello")


def test_a_worker_with_another_version_of_a_type_restores_what_it_has():
    class Later(pydantic.BaseModel):
        since: datetime = MORNING.astimezone(UTC)
        at: str
        kind: str = ""

    arrived = argument_in(job_of(list[Move], [Move(at=MORNING)]), list[Later])
    assert meaning(arrived) == meaning([Later.model_construct({"at"}, at=MORNING.isoformat(), kind="move")])


def test_the_details_of_an_edited_job_are_ignored():
    edited = replace(job_of(Change, Change(name="n")), body=b'{"value":{"name":"n","email":"e"}}')
    assert meaning(argument_in(edited, Change)) == meaning(Change(name="n", email="e"))


@pytest.mark.parametrize("text", ["", "[]", '["items"]', "not base64", "AAAA", "[" * 5000])
def test_invalid_details_make_a_dead_letter(text):
    job = job_of(datetime, MORNING)
    checksum = job.properties[DETAILS].partition(" ")[0]
    with pytest.raises(InvalidBody, match=DETAILS):
        argument_in(replace(job, properties={DETAILS: f"{checksum} {text}"}), datetime)


@pytest.mark.parametrize("zone", ["Mars/Olympus", "../passwd", "Europe"])
def test_an_unknown_zone_is_logged_and_the_offset_stays(zone, caplog):
    encoded = encode_value(MORNING)
    assert Codec(datetime).decode(encoded, pack(zone, encoded)).isoformat() == MORNING.isoformat()
    assert [record.zone for record in caplog.records] == [zone]


def test_regular_details_are_short_and_too_many_irregular_ones_are_refused():
    assert len(job_of(list[datetime], [MORNING] * 30_000).properties[DETAILS]) < 500
    zones = [ZoneInfo(f"Etc/GMT{hours:+}") for hours in range(-12, 12)]
    times = [MORNING.replace(tzinfo=zone) for zone in random.Random(1).choices(zones, k=30_000)]
    with pytest.raises(BadRequest, match="split them over several jobs"):
        job_of(list[datetime], times)


def calls_in(function, *arguments):
    calls = []
    sys.setprofile(lambda _frame, event, _argument: calls.append(event == "call"))
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return sum(calls)


@pytest.mark.parametrize(
    ("kind", "item", "calls"),
    [
        (int, 1, 0),
        (dict, {"id": 1, "tags": ["a"], "note": None}, 0),
        (dict, {"id": 1, "price": Decimal(1)}, 15),
        (Visit, Visit(MORNING), 12),
        (Move, Move(), 16),
        (Change, Change(name="n"), 35),  # its alias is renamed
    ],
)
def test_an_item_costs_few_calls(kind, item, calls):
    codec = Codec(list[kind])
    codec.encode([item])
    assert calls_in(codec.encode, [item] * 1000) < 1000 * calls + 50


def test_the_size_is_checked_before_the_value():
    for send in lambda value: job_of(int, value), Codec(int).encode:
        with pytest.raises(BadRequest, match="exceeds the limit"):
            send("x" * (4 << 20))


def test_through_a_broker(mq):
    app = App(mq.namesrv)

    @app.task
    async def postpone(move: Move) -> Move:
        return Move(**move.model_dump(exclude_unset=True) | {"at": move.at + timedelta(days=1)})

    async def main():
        async with app.open():
            with anyio.fail_after(30):
                return await (await postpone.send(Move(at=MORNING))).result()

    assert meaning(anyio.run(main)) == meaning(Move(at=MORNING + timedelta(days=1)))

"""A user-typed value either parses unambiguously or gives an error that says what to write."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from trimq import typed_values as values
from trimq.typed_values import ConfigError, InvalidValue, Parser, moment

NOW = datetime(2026, 12, 18, 12, 0)
NOON = datetime(2026, 12, 17, 12, 0)


@pytest.mark.parametrize(
    ("text", "time"),
    [
        ("2026-12-17T12:00", NOON),
        ("2026-12-17 12:00:00", NOON),
        ("2026/12/17 12:00", NOON),
        ("2026.12.17 12:00", NOON),
        ("2026-12-17#12:00:00:000", NOON),  # mqadmin's format
        ("20261217120000", NOON),
        ("２０２６-12-17T12：00", NOON),
        ("2026-1-7 9:05", datetime(2026, 1, 7, 9, 5)),
        ("2026/12/17", datetime(2026, 12, 17)),
        ("20261217", datetime(2026, 12, 17)),
        ("2026-12-17T12:00Z", NOON.replace(tzinfo=UTC)),
        ("1812010112305", datetime(2027, 6, 3, 8, 8, 32, 305_000, tzinfo=UTC)),
        ("now", NOW),
        ("24h", NOON),
        ("-1d", NOON),
        ("90 min ago", NOW - timedelta(minutes=90)),
    ],
)
def test_times(text: str, time: datetime) -> None:
    assert moment(text, NOW) == time


@pytest.mark.parametrize(
    "text",
    [
        "",
        "First",
        "12/17/2026",
        "17.12.2026",
        "1766016000",
        "2026-13-01",
        "5x",
        "yesterday",
        "9999999d",
        "9999999999999d",
    ],
)
def test_an_ambiguous_time_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(InvalidValue, match=r"2031-05-01T12:00|such as 30s"):
        moment(text, NOW)


HOURS = values.integer(1, 1000, unit="hours")
SIZE = values.integer(0, 4 << 30, unit="bytes")


@pytest.mark.parametrize(
    ("parser", "text", "value"),
    [
        (HOURS, "48", 48),
        (HOURS, "48h", 48),
        (HOURS, "2 days", 48),
        (HOURS, "1.5D", 36),
        (values.integer(1, 99_999, unit="ms"), "30s", 30_000),
        (SIZE, "64MiB", 64 << 20),
        (SIZE, "64 MB", 64 << 20),
        (SIZE, "1.5g", 3 << 29),
        (SIZE, "1_024", 1024),
        (values.integer(1, 99, unit="percent"), "75 %", 75),
        (values.hours(), "16:00, 04", (4, 16)),
        (values.networks(), "10.0.0.7，10.1.0.0/16", ("10.0.0.7/32", "10.1.0.0/16")),
        (values.address_list(), "[::1]:9876 ::1:9877", ("[::1]:9876", "::1:9877")),
        (values.address_list(), '"a:1", "b:2"  # both', ("a:1", "b:2")),
        (values.text(r"\w+", "a word"), "Moe\u0308", "Moë"),
        (values.folder("x"), '"/data/no #1"  # ours', "/data/no #1"),
    ],
)
def test_values(parser: Parser, text: str, value: object) -> None:
    assert parser.parse("key", text) == value


@pytest.mark.parametrize(
    ("parser", "text", "advice"),
    [
        (HOURS, "1,024", "write the digits without separators"),
        (HOURS, "90m", "that is 1.5, which is not a whole number"),
        (HOURS, "2w", "such as 48, 48h or 2d"),
        (SIZE, "1024*1024", "with an optional unit such as KiB or MiB"),
        (values.networks(), "10.0.0.7/16", "has host bits set"),
        (values.address_list(), "localhost", "'localhost' is not host:port"),
        (values.address_list(), "a: 1", "'a:' is not host:port"),
        (values.boolean(), "", "true or false"),
    ],
)
def test_an_ambiguous_value_is_refused_with_advice(parser: Parser, text: str, advice: str) -> None:
    with pytest.raises(ConfigError) as refused:
        parser.parse("key", text)
    assert str(refused.value).startswith(f"key = {text!r}: expected ")
    assert advice in str(refused.value)

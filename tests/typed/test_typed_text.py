"""Text in the encodings and line endings that editors and shells produce decodes to the same lines."""

from __future__ import annotations

import pytest

from trimq.typed_text import LineReader, decode, lines

TEXT = "один\n\ntwo\u2028and a half\x0c\nthree"
LINES = [line.encode() for line in TEXT.split("\n")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_a_stream_is_split_into_the_same_lines(encoding: str, end: str, size: int) -> None:
    data = TEXT.replace("\n", end).encode(encoding)
    assert [line.encode() for line in lines(decode(data))] == LINES
    reader = LineReader()
    found = [line for at in range(0, len(data), size) for line in reader.feed(data[at : at + size])]
    assert found + reader.end() == LINES


def test_bytes_of_an_unknown_encoding_come_out_as_they_are() -> None:
    data = "你好\na\rb\n".encode("gbk")
    reader = LineReader()
    assert reader.feed(data) + reader.end() == ["你好".encode("gbk"), b"a\rb"]
    reader = LineReader("gbk")
    assert reader.feed(data) + reader.end() == ["你好".encode(), b"a\rb"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "gb18030"])
def test_a_byte_order_mark_is_stripped_when_the_encoding_is_named(encoding: str) -> None:
    reader = LineReader(encoding)
    assert reader.feed("\ufeffone\ntwo".encode(encoding)) + reader.end() == [b"one", b"two"]


@pytest.mark.parametrize("size", [1, 1000])
def test_lines_before_bytes_of_another_encoding_are_read(size: int) -> None:
    data = "один\nдва\n".encode() + b"\xe4\xbd\nlast\n"
    reader = LineReader("utf-8")
    found: list[bytes] = []

    def read() -> None:
        for at in range(0, len(data), size):
            found.extend(reader.feed(data[at : at + size]))
        reader.end()

    with pytest.raises(ValueError, match="it contains bytes that are not valid utf-8"):
        read()
    assert found == ["один".encode(), "два".encode()]


def test_utf_16_without_a_byte_order_mark_is_detected_by_its_zeros() -> None:
    reader = LineReader()
    assert reader.feed("one\ntwo\n".encode("utf-16-le")) + reader.end() == [b"one", b"two"]
    assert decode("a=1\n".encode("utf-16-be")) == "a=1\n"
    with pytest.raises(ValueError, match="is not a text file"):
        decode(b"ab\0\0cd")


def test_an_empty_stream_has_no_lines() -> None:
    reader = LineReader()
    assert reader.end() == []

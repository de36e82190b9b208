"""Generates nearly valid input by mutating samples, from a seed.

Generating a case must cost less than parsing it, so it uses few random draws, and each sample is split into words only
once. Most parsers reject invalid JSON or CBOR early, so whole words are replaced as well as bytes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from random import Random

__all__ = ["WORDS", "Mutation"]

WORDS = (
    *(b"", b"0", b"-1", b"1", b"255", b"65536", b"2147483648", b"-9223372036854775809", b"1" * 40, b"1e999", b"0.5"),
    *(b"null", b"true", b'""', b'"0"', b"[]", b"{}", b"[[]]", b'{"":0}', b'"\\ud800"', b"NaN", b"\xc2\xb2", b"\xff"),
    *(b"\0", b"\x01", b"\x02", b" ", b"\n", b"=", b"%", b"*", b"\\", b"\xef\xbb\xbf", b"\xe2\x80\xa8"),
    *(b"\0\0\0\0", b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff", b"\0\0\0\x04", b"\xff" * 8),
)
"""Values that often break parsers: numeric limits, values of the wrong type, and separators."""

_WORD = re.compile(rb'"[^"]*"|[\w.+-]+')
_RANDOM_MAX = 80


class Mutation:
    """An endless supply of cases for one parser."""

    def __init__(self, samples: Sequence[bytes], words: Sequence[bytes] = ()) -> None:
        self._samples = [(each, [found.span() for found in _WORD.finditer(each)]) for each in samples]
        self._words = (*words, *words, *WORDS)

    def draw(self, random: Random) -> bytes:
        """Return the next case."""
        draw = random.random
        samples, words = self._samples, self._words
        data, spans = samples[int(draw() * len(samples))]
        rng = draw()
        if rng < 0.03:
            return random.randbytes(int(draw() * _RANDOM_MAX))
        if rng < 0.05:
            return data
        if spans and rng < 0.55:
            first, end = spans[int(draw() * len(spans))]
            if rng < 0.15:
                other, spans = samples[int(draw() * len(samples))]
                at, to = spans[int(draw() * len(spans))] if spans else (0, 0)
                data = data[:first] + other[at:to] + data[end:]
            else:
                data = data[:first] + words[int(draw() * len(words))] + data[end:]
            if draw() < 0.5:
                return data
        for _ in range(1 if draw() < 0.6 else 3):
            data = _changed(data, draw, words)
        return data


def _changed(data: bytes, draw, words: Sequence[bytes]) -> bytes:
    size = len(data)
    at, how = int(draw() * size), int(draw() * 8)
    if not size:
        return words[int(draw() * len(words))]
    if how < 3:  # one byte, or one bit of it
        byte = data[at] ^ 1 << int(draw() * 8) if how else int(draw() * 256)
        return data[:at] + bytes((byte,)) + data[at + 1 :]
    if how == 3:
        return data[:at]
    if how == 4:
        word = words[int(draw() * len(words))]
        return data[:at] + word + data[at + len(word) :]
    if how == 5:
        return data[:at] + words[int(draw() * len(words))] + data[at:]
    end = at + 1 + int(draw() * 16)
    if how == 6:
        return data[:at] + data[end:]
    return data[:end] + data[at:end] * (1 + int(draw() * 4)) + data[end:]

"""Metrics in Prometheus's text format 0.0.4, for brokers and workers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from trimq.escape import escape

__all__ = ["Buckets", "Family", "gauge", "histogram", "text_lines"]

_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class Buckets(Protocol):
    """The state of a histogram. It has one count more than bounds, for the values above them all."""

    @property
    def bounds(self) -> Sequence[float]: ...
    @property
    def counts(self) -> Sequence[int]: ...
    @property
    def sum(self) -> float: ...


class Family(NamedTuple):
    """A metric family: all series with one name."""

    name: str
    kind: str
    """gauge, counter or histogram."""
    help: str
    samples: Sequence[tuple[Mapping[str, str], float]]
    """(labels, value) pairs, without the common labels. `_PART` distinguishes the series of a histogram."""


def gauge(name: str, help: str, value: float) -> Family:
    """Return a gauge with a single value."""
    return Family(name, "gauge", help, [({}, value)])


_PART: Final = "\0"
"""A pseudo-label that holds the suffix which a histogram's series adds to the name."""


def histogram(name: str, help: str, found: Buckets | Iterable[tuple[Mapping[str, str], Buckets]]) -> Family:
    """Return a family of one histogram, or of several with their labels."""
    samples: list[tuple[Mapping[str, str], float]] = []
    for labels, each in found if isinstance(found, Iterable) else [({}, found)]:
        total = 0
        for bound, count in zip((*map(str, each.bounds), "+Inf"), each.counts, strict=True):
            total += count
            samples.append(({**labels, _PART: "_bucket", "le": bound}, total))
        samples += ({**labels, _PART: "_sum"}, each.sum), ({**labels, _PART: "_count"}, total)
    return Family(name, "histogram", help, samples)


def text_lines(labels: Mapping[str, str], families: Iterable[Family]) -> Iterator[str]:
    """Yield the lines of the metrics page. `labels` are added to every series."""
    common = _text(labels)
    for family in families:
        yield f"# HELP {family.name} {family.help}\n# TYPE {family.name} {family.kind}\n"
        for own, value in family.samples:
            both = ",".join(filter(None, (common, _text(own))))
            yield f"{family.name}{own.get(_PART, '')}{{{both}}} {_number(value)}\n"


def _text(labels: Mapping[str, str]) -> str:
    return ",".join(f'{name}="{_label(value)}"' for name, value in sorted(labels.items()) if name != _PART)


def _label(value: str) -> str:
    """Escape a value for the text format, which itself has no escapes for most control characters."""
    return (value if value.isprintable() else "\n".join(map(escape, value.split("\n")))).translate(_ESCAPES)


def _number(value: float) -> str:
    return str(int(value)) if isinstance(value, int) or value.is_integer() else repr(value)

"""A mirror's state file: how far each queue has been copied, and what the destination has been given."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from pathlib import Path

import msgspec

from trimq.admin.consumers import Settings
from trimq.errors import BadInput
from trimq.platform import open_private, sync_file
from trimq.wire.body.topic_config import TopicConfig

__all__ = ["MirroredQueue", "Tracks", "load_tracks", "write_tracks"]


class MirroredQueue(msgspec.Struct, kw_only=True):
    """The copy progress of one queue, and the mapping of its offsets to the destination."""

    source: int
    """The next offset to copy."""
    target: int
    """The destination offset after the last copy."""
    runs: list[tuple[int, int]] = []
    """A (source offset, destination offset) pair for each point at which the difference between the two changed."""
    foreign: int | None = None
    """The first destination offset that another producer wrote."""
    uid: int = 0
    """The source queue's identity, which changes when its topic is recreated, or 0 if the broker reports none."""
    target_uid: int = 0
    """The same for the destination queue."""
    last: tuple[int, str] | None = None
    """The source offset and unique id of the last message copied, used when there is no `uid`."""
    failed: bool = False
    """True if the latest batch failed, so that some of its messages may have arrived without an earlier one."""

    def note(self, copied: Sequence[tuple[int, int]], following: int) -> None:
        """Record the (source, destination) offsets of copied messages. `following` is the next offset to copy."""
        for source, target in copied:
            if target > self.target and self.foreign is None:
                self.foreign = self.target
            if not self.runs or target - source != self.runs[-1][1] - self.runs[-1][0]:
                self.runs.append((source, target))
            self.target = target + 1
        self.source = following

    def place(self, offset: int) -> int:
        """Translate a consumer's source offset to a destination offset at which it misses no message."""
        if offset >= self.source or not self.runs:
            found = self.target
        else:
            at = max(0, bisect_right(self.runs, offset, key=lambda run: run[0]) - 1)
            source, target = self.runs[at]
            end = self.runs[at + 1][1] if at + 1 < len(self.runs) else self.target
            found = min(target + max(0, offset - source), end)
        return found if self.foreign is None else min(found, self.foreign)


class Tracks(msgspec.Struct, kw_only=True):
    """The contents of the state file."""

    queues: dict[str, MirroredQueue] = {}
    moved: set[str] = set()
    """Consumer groups that have had members at the destination. Their settings are no longer copied."""
    expired: int = 0
    committed: dict[str, dict[str, int]] = {}
    """Consumer group → destination queue → the last offset that the mirror committed."""
    settings: dict[str, dict[str, Settings]] = {}
    """Source broker → consumer group → its settings there when they were last copied."""
    topics: dict[str, dict[str, TopicConfig]] = {}
    """Destination broker → topic → the original's settings when they were last copied."""
    released: set[tuple[str, str]] = set()
    """The (destination broker, topic) pairs that a run has finished. Applications may be using them."""
    schedules: set[tuple[str, str]] = set()
    """The (topic, name) of each schedule that the destination was given, and may have deleted since."""
    savepoints: set[tuple[str, int, tuple[str, ...]]] = set()
    """The same for savepoints: the name, the token, and the topics that were selected."""
    accounts: dict[str, set[str]] = {}
    """Destination broker → the accounts that it has had, and may have deleted since."""

    def forget(self, queue: str, broker: str, topic: str) -> None:
        """Start again with a source queue, whose copy is in this destination broker and topic."""
        del self.queues[queue]
        self.topics.get(broker, {}).pop(topic, None)
        self.released.discard((broker, topic))
        self.schedules = {each for each in self.schedules if each[0] != topic}


def load_tracks(path: Path) -> Tracks:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Tracks)
    except FileNotFoundError:
        return Tracks()
    except msgspec.DecodeError as error:
        raise BadInput(f"cannot read {path}: {error}", advice="use another file to start over") from None


def write_tracks(path: Path, encoded: bytes) -> None:
    new = path.with_name(f"{path.name}.new")
    with open(new, "wb", opener=open_private) as file:
        file.write(encoded)
        file.flush()
        sync_file(file.fileno())
    new.replace(path)

"""Type stubs for the compiled send path (`fast_path.pyx`)."""

from collections.abc import Callable, Sequence
from typing import final

from broker.log.requests import PutMessage

@final
class SendRun:
    """The plain sends at the start of a list of frames."""

    def __new__(cls, frames: Sequence[bytes], first: int, most: int, body_max: int, stamp: bytes = ...) -> SendRun: ...
    @property
    def topics(self) -> list[bytes]: ...
    @property
    def count(self) -> int: ...
    @property
    def numbered(self) -> bool: ...
    @property
    def serialize(self) -> int: ...
    @property
    def special(self) -> bool: ...
    def specials(self) -> list[tuple[bytes, int, bytes, int, int]]: ...
    def divert(self, messages: list[PutMessage], fields: list[bytes]) -> None: ...
    def end_at_queues(self, write_queues: list[int]) -> None: ...
    def keys(self, fallback_key: Callable[[bytes, bytes, int], int]) -> list[int | None]: ...
    def sequences(self) -> list[tuple[int, int, int, int]]: ...
    def without_id(self, first: int, end: int) -> int: ...
    def bytes_wanted(self, number: int, beside: int) -> int: ...
    def fitting(self, first: int, cost: int, limit: int, records: int, beside: int, run_bytes: int) -> int: ...
    def pack(
        self,
        first: int,
        end: int,
        tids: list[int],
        multi_tags: list[bool],
        ids: list[str],
        born_hosts: list[bytes],
        position: int,
        ends: dict[int, int],
        next_offset: Callable[[int], int],
        store_ms: int,
        store_host: bytes,
    ) -> tuple[list[bytes], list[tuple[int, int, int]]]: ...
    def responses(
        self,
        first: int,
        end: int,
        before_id: bytes,
        before_queue: bytes,
        before_offset: bytes,
        before_opaque: bytes,
        after: bytes,
    ) -> tuple[bytes, list[int]]: ...
    def by_topic(self, end: int) -> list[tuple[bytes, int, int]]: ...

@final
class RecordBatch:
    """The elements of a batch's body. Empty unless all of them are plain."""

    def __new__(cls, raw: bytes, numbered: bool, stamp: bytes = ...) -> RecordBatch: ...
    def __len__(self) -> int: ...
    @property
    def raw(self) -> bytes: ...
    @property
    def without_id(self) -> int: ...
    @property
    def text_bytes(self) -> int: ...
    def keys(
        self, topic: bytes, reconsume_times: int, fallback_key: Callable[[bytes, bytes, int], int]
    ) -> list[int | None]: ...
    def records(
        self,
        ids: list[str],
        topic: bytes,
        queue_id: int,
        queue_offset: int,
        position: int,
        sys_flag: int,
        born_ms: int,
        born_host: bytes,
        store_ms: int,
        store_host: bytes,
        reconsume_times: int,
    ) -> tuple[list[bytes], list[int]]: ...

"""The send queue of one stream, which is drained in large chunks.

Both client and server use it. Frames accumulate while a `send_all` is in flight, and are then sent together. Under
load, one system call carries many responses, and on an idle connection nothing is delayed. The chunk size is limited,
so that a slow reader still makes the progress that timeouts check for, and joining never copies more than one chunk.
"""

from __future__ import annotations

from collections import deque

__all__ = ["CHUNK_BYTES", "Outbox"]

CHUNK_BYTES = 256 * 1024
"""Small frames are joined up to this size. A frame larger than four chunks is sent in slices."""

SLICE_BYTES = 4 * CHUNK_BYTES


class Outbox:
    """A FIFO of frames; `size` counts the bytes that are queued and not yet taken."""

    __slots__ = ("_parts", "size")

    def __init__(self) -> None:
        self._parts: deque[bytes] = deque()
        self.size = 0

    def __bool__(self) -> bool:
        return bool(self._parts)

    def put(self, frame: bytes) -> None:
        self._parts.append(frame)
        self.size += len(frame)

    def take(self) -> bytes:
        """Remove and return the next chunk to send. The outbox must not be empty."""
        parts = self._parts
        if self.size <= SLICE_BYTES:
            chunk = parts[0] if len(parts) == 1 else b"".join(parts)
            parts.clear()
        elif len(parts[0]) > SLICE_BYTES:
            chunk = parts[0][:SLICE_BYTES]
            parts[0] = parts[0][SLICE_BYTES:]
        else:
            chosen = [parts.popleft()]
            size = len(chosen[0])
            while size + len(parts[0]) <= CHUNK_BYTES:
                size += len(parts[0])
                chosen.append(parts.popleft())
            chunk = b"".join(chosen)
        self.size -= len(chunk)
        return chunk

    def put_back(self, rest: bytes) -> None:
        """Put the unsent remainder of the last chunk back at the front."""
        self._parts.appendleft(rest)
        self.size += len(rest)

    def clear(self) -> int:
        """Discard all frames and return their total size."""
        size, self.size = self.size, 0
        self._parts.clear()
        return size

"""The frame decoder, which splits a byte stream into remoting frames.

A frame is a 4-byte length prefix, which excludes itself, followed by that many bytes: a second word (serialize type in
the high byte, header length in the low three), the header and the body. The decoder reads only the length prefix and
buffers at most one partial frame. It rejects an oversized length before it buffers any of that frame, so a client that
sends `GET / HTTP/1.1` is detected from its first four bytes.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from trimq.errors import FrameTooLarge, ProtocolError

try:
    from trimq.message._fast import split_frames
except ImportError:  # installed without a compiler
    _split = None
else:
    _split = split_frames

__all__ = ["MAX_FRAME_BYTES", "FrameDecoder"]

MAX_FRAME_BYTES: Final = 16 * 1024 * 1024
"""The largest frame, including its length prefix. This is the default limit of Java peers."""

_WORD: Final = Struct(">I")
_MIN_LENGTH: Final = 4
"""A frame holds at least its second word."""


class FrameDecoder:
    """Buffers received bytes and returns complete frames, without their length prefix.

    After an error, the frame boundaries are lost and the connection must be closed.
    """

    __slots__ = ("_buffer", "_max_length", "_skipping", "_wanted")

    def __init__(self, max_bytes: int = MAX_FRAME_BYTES) -> None:
        self._max_length = max_bytes - 4
        self._buffer = bytearray()
        self._wanted = 0
        """The buffer size at which parsing can continue."""
        self._skipping = 0
        """The remaining bytes of a skipped frame."""

    @property
    def pending_bytes(self) -> int:
        """The number of buffered bytes of the partial frame."""
        return len(self._buffer)

    @property
    def pending_length(self) -> int:
        """The length of the partial frame, excluding its length prefix, or 0 if it is not yet known."""
        return self._wanted - 4 if self._buffer else 0

    def pending_start(self, size: int) -> bytes:
        """Return the first `size` bytes of the partial frame, or fewer, without its length prefix."""
        return bytes(self._buffer[4 : 4 + size])

    def skip(self) -> None:
        """Discard the partial frame, and the rest of it as it arrives. Its length must be known."""
        self._skipping = self._wanted - len(self._buffer)
        self._buffer.clear()

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes and return the frames that they complete, in order.

        Raises `FrameTooLarge` for a length over the limit, and `ProtocolError` for one below 4. Frames that the same
        call completed before the invalid one are discarded, along with the connection.
        """
        if self._skipping:
            skipped = min(self._skipping, len(data))
            self._skipping -= skipped
            data = data[skipped:]
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self._wanted:
                return []
            data = bytes(buffer)
            buffer.clear()
        total = len(data)
        unpack = _WORD.unpack_from
        max_length = self._max_length
        frames, at = ([], 0) if _split is None else _split(bytes(data), _MIN_LENGTH, max_length)
        while total - at >= 4:
            length: int = unpack(data, at)[0]
            if not _MIN_LENGTH <= length <= max_length:
                raise self._bad(length, data[at:])
            end = at + 4 + length
            if end > total:
                self._wanted = 4 + length
                break
            frames.append(data[at + 4 : end])
            at = end
        else:
            self._wanted = 4
        if at < total:
            buffer += data[at:] if at else data
        return frames

    def _bad(self, length: int, begun: bytes) -> ProtocolError:
        if length < _MIN_LENGTH:
            return ProtocolError(f"frame length {length} is below {_MIN_LENGTH}")
        return FrameTooLarge(
            f"frame length {length} is over the limit of {self._max_length} bytes (first bytes {begun[:8].hex(' ')})",
            advice="check that this is a remoting client, and that messages are at most 4 MiB",
            begun=begun[4:],
        )

"""RocketMQ's remoting protocol for the thin client. trimq and Apache's brokers receive the same bytes.

Sends are SEND_MESSAGE_V2 with a JSON header, as Java clients write them, and so are batches and pulls in their own
codes. `Sends` has no unique ids, because the thin clients of the other brokers send none either.
"""

from __future__ import annotations

import json
import random
import socket
from struct import Struct

from bench.peers.base import QUEUES
from bench.thin import Refused
from trimq.message.batch import BatchElement, encode_batch
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.signature import Credentials

__all__ = ["Pulls", "Sends", "SendsWithIds"]

_FIRST = 1_000_000_000
"""The first opaque. All have ten digits, so the header has a fixed size and a request is built with one join."""
_WORD = Struct(">I")
_WORDS = Struct(">II")
_CODE = b'{"code":'
_OK = b'{"code":0,'
_IDLE = tuple(b'{"code":%d,' % code for code in (ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY))
_TAIL = b',"serializeTypeCurrentRPC":"JSON","version":453}'


class _Frames:
    """Splits the received bytes into frames."""

    def __init__(self) -> None:
        self._rest = b""

    def hello(self, link: socket.socket) -> None:
        """Do nothing: the protocol has no handshake."""

    def split(self, data: bytes) -> list[tuple[bytes, int, int]]:
        """Return (buffer, begin, end) for each complete frame, excluding its length prefix."""
        buffer = self._rest + data if self._rest else data
        at, size = 0, len(buffer)
        found = []
        while size - at >= 4:
            end = at + 4 + _WORD.unpack_from(buffer, at)[0]
            if end > size:
                break
            found.append((buffer, at + 4, end))
            at = end
        self._rest = buffer[at:]
        return found


class Sends(_Frames):
    """Sends of one body size to one queue."""

    def __init__(self, topic: str, body_bytes: int, *, batch: int = 1, account: Credentials | None = None) -> None:
        super().__init__()
        self._batch = batch
        self._next = _FIRST
        body = bytes(body_bytes)
        if batch > 1:
            body = encode_batch([BatchElement(body, b"WAIT\x01true\x02")] * batch)
        code = RequestCode.SEND_BATCH_MESSAGE if batch > 1 else RequestCode.SEND_MESSAGE_V2
        ext = {
            "a": "bench", "b": topic, "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "1700000000000", "h": "0",
            "i": "WAIT\x01true\x02", "j": "0", "k": "false", "m": "true" if batch > 1 else "false",
        }  # fmt: skip
        if account is not None:
            account.sign(ext, body)
        fields = json.dumps(ext, separators=(",", ":")).encode()
        header = b'{"code":%d,"extFields":%b,"flag":0,"language":"JAVA","opaque":' % (code, fields)
        size = len(header) + 10 + len(_TAIL)
        self._before = _WORDS.pack(4 + size + len(body), size) + header
        self._after = _TAIL + body

    def requests(self, count: int) -> bytes:
        first = self._next
        self._next += count
        opaques = (b"%d " * count % tuple(range(first, first + count))).split()
        opaques[0] = self._before + opaques[0]
        opaques[-1] += self._after
        return (self._after + self._before).join(opaques)

    def settled(self, data: bytes) -> tuple[int, int]:
        """Count the responses per buffer, as for NATS. They have no body that could look like a header."""
        buffer = self._rest + data
        if (header := buffer.rfind(_CODE)) < 0:
            self._rest = buffer
            return 0, 0
        last = header - _WORDS.size
        last_end = last + 4 + _WORD.unpack_from(buffer, last)[0]
        end = last_end if last_end <= len(buffer) else last
        self._rest, count = buffer[end:], buffer.count(_OK, 0, end)
        if count != buffer.count(_CODE, 0, end):
            error = next(each for each in buffer.split(_CODE)[1:] if not each.startswith(b"0,"))
            raise Refused(error[:400].decode(errors="replace"))
        return count, count * self._batch


class SendsWithIds(Sends):
    """Realistic sends, each with a unique id, a tag and a key, to `QUEUES` queues round-robin."""

    def __init__(self, topic: str, body_bytes: int) -> None:
        super().__init__(topic, body_bytes)
        self._id = random.getrandbits(80) << 48
        self._body = bytes(body_bytes)
        self._header = (
            b'{"code":%d,"extFields":{"a":"bench","b":"%b","c":"TBW102","d":"4","e":"%%d","f":"0","g":"1700000000000",'
            b'"h":"0","i":"KEYS\\u0001order-%%d\\u0002UNIQ_KEY\\u0001%%032X\\u0002TAGS\\u0001paid\\u0002","j":"0",'
            b'"k":"false","m":"false"},"flag":0,"language":"JAVA","opaque":%%d'
        ) % (RequestCode.SEND_MESSAGE_V2, topic.encode()) + _TAIL

    def requests(self, count: int) -> bytes:
        made = []
        for number in range(self._next, self._next + count):
            header = self._header % (number % QUEUES, number, self._id + number, number)
            made += _WORDS.pack(4 + len(header) + len(self._body), len(header)), header, self._body
        self._next += count
        return b"".join(made)


class Pulls(_Frames):
    """Fixed-size pulls from one queue, starting at offset 0 and wrapping around at the end."""

    def __init__(self, topic: str, *, batch: int, messages: int) -> None:
        super().__init__()
        self._batch = batch
        self._end = messages // batch * batch
        self._offset = 0
        self._next = _FIRST
        self._before = (
            b'{"code":%d,"extFields":{"commitOffset":"0","consumerGroup":"bench-pull","expressionType":"TAG",'
            b'"maxMsgNums":"%d","queueId":"0","queueOffset":"%%d","subVersion":"0","subscription":"*",'
            b'"suspendTimeoutMillis":"0","sysFlag":"4","topic":"%b"},"flag":0,"language":"JAVA","opaque":%%d'
        ) % (RequestCode.PULL_MESSAGE, batch, topic.encode())

    def requests(self, count: int) -> bytes:
        made = []
        for _ in range(count):
            header = self._before % (self._offset, self._next) + _TAIL
            made.append(_WORDS.pack(4 + len(header), len(header)) + header)
            self._next += 1
            self._offset = (self._offset + self._batch) % self._end
        return b"".join(made)

    def settled(self, data: bytes) -> tuple[int, int]:
        frames = self.split(data)
        messages = 0
        for buffer, begin, end in frames:
            at = begin + 4 + (_WORD.unpack_from(buffer, begin)[0] & 0xFFFFFF)
            if not buffer.startswith(_OK, begin + 4) and not buffer.startswith(_IDLE, begin + 4):
                raise Refused(buffer[begin + 4 : min(at, begin + 400)].decode(errors="replace"))
            while at < end:
                at += _WORD.unpack_from(buffer, at)[0]
                messages += 1
        return len(frames), messages

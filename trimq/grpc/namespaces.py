"""The namespaces of gRPC clients, applied to requests as they arrive and removed from responses.

The topic `orders` of the namespace `live` is stored as `live%orders`, which is also the name that remoting clients of
that namespace use. The rest of the server sees only stored names.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final

from google.protobuf.message import Message

from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code, Refusal
from trimq.message.names import DLQ_PREFIX, RETRY_PREFIX

__all__ = ["Namespaces", "localize"]

log = logging.getLogger(__name__)

HEADER: Final = "x-mq-namespace"
_VALID: Final = re.compile(r"[|\w-]{1,64}", re.ASCII)
_NAMED: Final = (pb.Resource.DESCRIPTOR, pb.DeadLetterQueue.DESCRIPTOR)
"""The protobuf messages that contain a topic or consumer group name."""
_OPENING: Final = (pb.QueryRouteRequest, pb.TelemetryCommand)
"""Every client's first request is one of these."""


class Namespaces:
    """A server's namespace policy. Namespaces are either `isolated`, or ignored as in RocketMQ."""

    def __init__(self, *, isolated: bool) -> None:
        self._isolated = isolated
        self._warned = False

    def qualify(self, request: Message, metadata: Mapping[str, str]) -> str:
        """Replace the names in a request with stored names; return its namespace, "" if none. Raises `Refusal`."""
        if not self._isolated:
            if not self._warned and (metadata.get(HEADER) or isinstance(request, _OPENING)):
                self._warn(_declared(request, metadata))
            return ""
        declared = _declared(request, metadata)
        if not declared:
            return ""
        namespace, *others = sorted(declared)
        if others:
            raise Refusal(
                Code.BAD_REQUEST, f"the request has conflicting namespaces {namespace[:64]!r} and {others[0][:64]!r}"
            )
        if not _VALID.fullmatch(namespace):
            raise Refusal(
                Code.BAD_REQUEST,
                f"invalid namespace {namespace[:80]!r}: use up to 64 letters, digits, '-', '_' and '|'",
            )
        for each in _named_parts(request):
            if isinstance(each, pb.Resource) and each.name:
                each.name = _renamed(each.name, add=f"{namespace}%")
        return namespace

    def _warn(self, declared: set[str]) -> None:
        if declared:
            self._warned = True
            log.warning(
                "the namespaces of gRPC clients are ignored, so they share topics and consumer groups: set "
                "namespaceIsolationEnable=true to isolate them",
                extra={"namespace": min(declared)[:64]},
            )


def localize(message: Message, namespace: str) -> Message:
    """Replace the stored names in a message with those that a client of this namespace uses, and return it."""
    for each in _named_parts(message) if namespace else ():
        if isinstance(each, pb.Resource):
            each.name, each.resource_namespace = _renamed(each.name, remove=f"{namespace}%"), namespace
        else:
            each.topic = _renamed(each.topic, remove=f"{namespace}%")
    return message


def _renamed(name: str, *, add: str = "", remove: str = "") -> str:
    """Add or remove a prefix. In retry and dead-letter topics, it applies to each embedded name."""
    kind = next((each for each in (RETRY_PREFIX, DLQ_PREFIX) if name.startswith(each)), "")
    parts = name.removeprefix(kind).split("+", 1) if kind else [name]
    return kind + "+".join(add + part.removeprefix(remove) for part in parts)


def _declared(request: Message, metadata: Mapping[str, str]) -> set[str]:
    """Return the namespaces that a request declares. Clients put them in the header, in resources, or in both."""
    found = {each.resource_namespace for each in _named_parts(request) if isinstance(each, pb.Resource)}
    return (found | {metadata.get(HEADER, "")}) - {""}


def _named_parts(message: Any) -> Iterator[pb.Resource | pb.DeadLetterQueue]:  # Any: walked by its descriptor
    if message.DESCRIPTOR in _NAMED:
        yield message
        return
    for name in _fields_with_names(message.DESCRIPTOR):
        value = getattr(message, name)
        if not isinstance(value, Message):
            for each in value:
                yield from _named_parts(each)
        elif message.HasField(name):
            yield from _named_parts(value)


@cache
def _fields_with_names(descriptor: Any) -> tuple[str, ...]:  # Any: each protobuf runtime has its own class
    return tuple(
        field.name
        for field in descriptor.fields
        if (kind := field.message_type) is not None and (kind in _NAMED or _fields_with_names(kind))
    )

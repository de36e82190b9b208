"""IMPORT_POSITION: a restore or a mirror adds to a copied offset what the group had finished and tried after it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.auth.rights import CONSUME
from broker.hooks import Component
from broker.log.requests import Refused, no_such_queue
from broker.metadata.ops import LEVEL_7
from broker.server.routes import route
from trimq.wire.body.holds import COPIED_PAIRS_MAX, QueueProgress
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.offset import UpdateOffsetHeader

if TYPE_CHECKING:
    from broker.consuming.position.cursor import Cursors
    from broker.log.admission import Admission
    from broker.server.request import Request
    from broker.topics.resolver import Queues

__all__ = ["PositionImports"]


class PositionImports(Component):
    def __init__(self, admission: Admission, queues: Queues, cursors: Cursors) -> None:
        self._admission = admission
        self._queues = queues
        self._cursors = cursors

    @route(RequestCode.IMPORT_POSITION, right=CONSUME)
    async def serve(self, request: Request) -> bytes:
        """Store the progress, unless the group is not at this offset, or has begun to consume the queue here."""
        header, progress = UpdateOffsetHeader.from_ext(request.ext), QueueProgress.from_json(request.command.body)
        view = self._admission.view
        if view.tables.settings.feature_level < LEVEL_7:
            raise Refused(
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED, f"the replica group is below feature level {LEVEL_7}"
            )
        topic = view.topic(header.topic.encode())
        if topic is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {header.topic} does not exist on this broker")
        if not 0 <= header.queue_id < topic.queue_count:
            raise no_such_queue(header.topic, header.queue_id, topic.queue_count)
        queue = self._queues.resolve(topic, header.queue_id)
        if progress.pairs > COPIED_PAIRS_MAX or not progress.is_ascending or progress.end > queue.pending_end():
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"a position has at most {COPIED_PAIRS_MAX} ranges and attempts, ascending and within its queue",
            )
        gid = view.tables.groups.offsets_id(header.consumer_group)
        cursor = None if gid is None else self._cursors.at(gid, queue.key)
        if cursor is None or cursor.committed != header.commit_offset or cursor.unfinished or cursor.holder:
            return request.success({"ignored": "true"})
        if ops := cursor.import_ops(header.commit_offset, progress):
            await self._admission.apply(ops)
        return request.success()

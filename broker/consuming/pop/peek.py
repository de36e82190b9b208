"""Read-only pop requests: peek, and the number of held pops."""

from __future__ import annotations

from broker.auth.rights import CONSUME, see_progress
from broker.config import BrokerConfig
from broker.consuming.pop.checks import COUNT_MAX, check_permissions, check_wait, topic_of
from broker.consuming.pop.selector import PopSelector
from broker.consuming.pop.subscription import PopWait
from broker.consuming.pop.waits import PopWaits
from broker.consuming.position.cursor import Cursors
from broker.filter.selection import ALL
from broker.hooks import Component
from broker.log.admission import Admission
from broker.server.request import Request
from broker.server.routes import route
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pop import (
    PeekHeader,
    PollingInfoHeader,
    PollingInfoResponse,
    PopResponse,
)

__all__ = ["PopQueries"]


class PopQueries(Component):
    """Serves the read-only pop requests of one replica."""

    def __init__(
        self, config: BrokerConfig, admission: Admission, cursors: Cursors, selector: PopSelector, waits: PopWaits
    ) -> None:
        self._config = config
        self._admission = admission
        self._cursors = cursors
        self._selector = selector
        self._waits = waits

    @route(RequestCode.PEEK_MESSAGE, pool="query", right=CONSUME)
    async def peek(self, request: Request) -> bytes:
        """Return the messages that a pop would get now, without making them invisible."""
        header = PeekHeader.from_ext(request.ext)
        wait = PopWait(
            reply=request.reply,
            opaque=request.command.opaque,
            serialize=request.serialize,
            group=header.consumer_group,
            topic=header.topic,
            queue=header.queue_id,
            count=min(max(1, header.max_msg_nums), COUNT_MAX),
            subscription=self._selector.subscription(header.consumer_group, header.topic),
            filter=ALL,
            deadline=0.0,
        )
        check_wait(self._admission.view, wait)
        check_permissions(self._config, self._admission.view, wait.subscription)
        parts: list[bytes] = []
        rest, left = 0, wait.count
        gid = wait.subscription.gid
        for flag, queue in list(self._selector.queues(wait)):
            part = self._selector.part(wait, flag, self._cursors.at(gid, queue.key), queue, left)
            if part is None:
                continue
            rest += part.rest
            if left and part.has_more:
                count, size = self._selector.allowance(part, left), self._config.hot_bytes
                found = await queue.fetch(wait, ALL, part.start, count, size, counted=False)
                self._selector.fill(wait, part, found, left)
                parts += part.records
                left -= len(part.records)
        ext = PopResponse(rest_num=rest).to_ext()
        if not parts:
            return request.respond(ResponseCode.PULL_NOT_FOUND, "NO_MESSAGE_IN_QUEUE", ext)
        return request.success(ext, body=b"".join(parts), remark="FOUND")

    @route(RequestCode.POLLING_INFO, pool="query", right=see_progress("consumerGroup"))
    async def polling_info(self, request: Request) -> bytes:
        """Return the number of pops that are held for a queue. Queue -1 counts the pops for any queue."""
        header = PollingInfoHeader.from_ext(request.ext)
        topic_of(self._admission.view, header.topic)
        held = self._waits.waiting((header.consumer_group, header.topic))
        count = sum(wait.queue == header.queue_id and not wait.query_only for wait in held)
        return request.success(PollingInfoResponse(polling_num=count).to_ext())

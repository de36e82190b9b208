"""Request-reply: a reply is pushed to the client that waits for it, and stored.

The request carries the requester's client id (REPLY_TO_CLIENT) and a CORRELATION_ID. The reply is pushed over that
client's own connection, to whichever replica of the group it is connected, and then stored in the reply topic for later
lookup. The response shows whether the push reached the client. If not, the replier may resend the same reply, which is
deduplicated by its unique id.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from broker.auth.rights import SEND
from broker.hooks import Component
from broker.producing.pipeline import REPLY, Pipeline
from broker.producing.send import decode_message
from broker.server.client_calls import ClientReach, ClientSilent, ClientUnknown
from broker.server.request import Request
from broker.server.routes import Needs, route
from trimq.message import properties
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.send import PushReplyHeader, SendHeader, SendResponse

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker.config import BrokerConfig
    from broker.log.admission import Admission
    from broker.server.metrics import Counters
    from trimq.env import Clock


__all__ = ["ReplyProcessor"]

log = logging.getLogger(__name__)

PUSH_S = 2.0
"""How long the requester has to accept a reply. The replier waits 3 s for the broker's response."""


class ReplyProcessor(Component):
    """Serves replies. Requires a leader that admits writes."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        clock: Clock,
        counters: Counters,
        pipeline: Pipeline,
        reach: ClientReach,
        address: Callable[[], str],
    ) -> None:
        self._config = config
        self._admission = admission
        self._clock = clock
        self._counters = counters
        self._pipeline = pipeline
        self._reach = reach
        self._address = address

    @route(
        RequestCode.SEND_REPLY_MESSAGE,
        RequestCode.SEND_REPLY_MESSAGE_V2,
        pool="relay",
        needs=Needs.ADMITTING,
        right=SEND,
    )
    async def reply(self, request: Request) -> bytes | None:
        """Push a reply to the requester, then store it. Raises `Refused` for an invalid reply, before doing either."""
        header = SendHeader.from_ext(request.ext)
        message = decode_message(header, request.command.body, request.reply.peer)
        message.sequence = None  # a reply is deduplicated by its unique id
        self._pipeline.validate(REPLY, message)
        if message.refusal is not None:
            raise message.refusal
        self._pipeline.prepare(REPLY, message)
        problem = await self._push(header, request)
        if problem:
            log.debug("reply not delivered", extra={"problem": problem})
        self._counters.replies += 1
        if not self._config.store_reply:
            return request.respond(ResponseCode.SYSTEM_ERROR, problem) if problem else self._pushed(header, request)
        failure = request.respond(ResponseCode.SYSTEM_ERROR, problem) if problem else None
        response = request.later(failure)
        response.failed = failure is not None
        self._admission.sends.put(message, response)
        return None

    async def _push(self, header: SendHeader, request: Request) -> str:
        """Push the reply to the client that waits for it. Return a description of the failure, or "" on success."""
        found = properties.parse(header.properties)
        client_id = found.get(properties.REPLY_TO_CLIENT, "")
        if not client_id:
            return "REPLY_TO_CLIENT is null, can not find reply client: a reply must carry the request's properties"
        now = self._clock.wall_ms()
        found[properties.PUSH_REPLY_TIME] = str(now)
        push = PushReplyHeader(
            producer_group=header.producer_group,
            topic=header.topic,
            default_topic=header.default_topic,
            default_topic_queue_nums=header.default_topic_queue_nums,
            queue_id=header.queue_id,
            sys_flag=header.sys_flag,
            born_timestamp=header.born_timestamp,
            flag=header.flag,
            properties=properties.format(found),
            reconsume_times=header.reconsume_times,
            unit_mode=header.unit_mode,
            born_host=request.reply.peer,
            store_host=self._address(),
            store_timestamp=now,
        )
        command = Command(code=RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT, ext=push.to_ext(), body=request.command.body)
        try:
            response = await self._reach.request(client_id, command, within_s=PUSH_S)
        except ClientUnknown as error:
            return f"push reply message fail, channel of <{client_id}> not found: {error}"
        except ClientSilent as error:
            return f"push reply message to <{client_id}> fail: no response within the limits: {error}"
        if response.code != ResponseCode.SUCCESS:
            return f"push reply message to <{client_id}> fail: {response.remark or response.code}"
        return ""

    def _pushed(self, header: SendHeader, request: Request) -> bytes:
        ext = SendResponse(msg_id="0", queue_id=max(header.queue_id, 0), queue_offset=0).to_ext()
        return request.success(ext)

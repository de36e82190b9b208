"""Authentication of gRPC calls, and the requests that other servers relay for their gRPC clients."""

from __future__ import annotations

import hmac
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha1
from typing import Final

from broker.accounts import SUB, TOPIC
from broker.auth.rights import OPEN, SEND, SUBSCRIBE_LITE, Need, Right, use_group
from broker.config import BrokerConfig
from broker.consuming.lite.origin import client_address
from broker.hooks import Component
from broker.metadata.state import GroupState
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.server.throttle import SharedReply
from broker.topics.resolver import Queues
from trimq.grpc.calls import GrpcClient
from trimq.grpc.relay import AUTHORIZATION, DATE_TIME, RelayGrpcHeader, unwrapped
from trimq.grpc.status import Code, Refusal
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, encode
from trimq.wire.headers.lite import ORIGIN
from trimq.wire.signature import Credentials

__all__ = ["GrpcRelay", "login"]

_RELAYED: Final[Mapping[int, Right]] = {
    RequestCode.END_TRANSACTION: SEND,
    RequestCode.RECALL_MESSAGE: SEND,
    RequestCode.CONSUMER_SEND_MSG_BACK: (Need(TOPIC, (SUB,), ("topic",)), *use_group("group")),
    RequestCode.LITE_SUBSCRIPTION_CTL: SUBSCRIBE_LITE,
    RequestCode.SPREAD_LITE_SUBSCRIPTION: SUBSCRIBE_LITE,
}
"""The requests that may be relayed, with the right that the client needs from its own address."""


class GrpcRelay(Component):
    """Sends this replica's relayed requests to their replica groups, and serves those that arrive."""

    serve: Callable[[ReplyTo, Sequence[bytes]], object]
    """Serves frames as if they had arrived on this connection. Set once the dispatcher exists."""

    def __init__(self, config: BrokerConfig, state: GroupState, access: Access, queues: Queues) -> None:
        self._config = config
        self._state = state
        self._access = access
        self._queues = queues

    @route(RequestCode.RELAY_GRPC_REQUEST, pool="remote", needs=Needs.NOTHING, right=OPEN)
    async def relay(self, request: Request) -> bytes | None:
        """Serve a request under the account that signed the gRPC call.

        Anyone can claim a client's address, so the account needs its rights from the relay's address too. The
        dispatcher checks that.
        """
        header, command = RelayGrpcHeader.from_ext(request.ext), unwrapped(request.command)
        if command.code not in _RELAYED:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"request {command.code} cannot be relayed for a gRPC client")
        if self._access.on:
            self._authorise(header, command)
        if header.relay_to == self._config.broker_name:
            self.serve(await self._paced(request.reply, header, command), [encode(command)[4:]])
            return None
        if not isinstance(request.reply, GrpcClient):
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE,
                f"a request for {header.relay_to} reached {self._config.broker_name}: try again",
            )
        return request.relay(await self._queues.owners.request(header.topic, header.relay_to, request.command))

    async def _paced(self, reply: ReplyTo, header: RelayGrpcHeader, command: Command) -> ReplyTo:
        """Return the reply channel on which the account's quotas apply. Raises `Refused`.

        Only a name server or a broker of the topic relays for others. Any other connection is the account's own.
        """
        account = self._access.account_of(command)
        if account is None or not account.has_quotas:
            return reply
        claim = Request(Command(code=command.code, ext={ORIGIN: header.client_addr}), reply)
        if await client_address(claim, header.topic, self._config, self._queues.owners) == reply.peer:
            return reply
        await self._access.throttle.relays_resumed(account.name)
        return SharedReply(reply)

    def _authorise(self, header: RelayGrpcHeader, command: Command) -> None:
        """Sign the request with the client's credentials. Raises `Refused` unless the client may make it."""
        try:
            credentials = login(
                self._state, self._access, {AUTHORIZATION: header.authorization, DATE_TIME: header.date_time}
            )
        except Refusal as refusal:
            raise Refused(ResponseCode.NO_PERMISSION, refusal.status.message) from None
        if credentials is not None:
            credentials.sign(command.ext, command.body)
        self._access.check(command, header.client_addr, _RELAYED[command.code])


def login(state: GroupState, access: Access, metadata: Mapping[str, str]) -> Credentials | None:
    """Verify a call's signature, and return the credentials with which to sign its remoting requests.

    The client signs the timestamp in its metadata. Returns None if authentication is off or the call is unsigned.
    Raises `Refusal` if the signature is invalid.
    """
    declared = metadata.get(AUTHORIZATION, "")
    if not access.on or not declared:
        return None
    parts = dict(part.strip().partition("=")[::2] for part in declared.partition(" ")[2].split(","))
    user, given = parts.get("Credential", "").partition("/")[0], parts.get("Signature", "")
    if not user:
        return None
    account = state.accounts.by_name.get(user)
    signed = metadata.get(DATE_TIME, "").encode()
    for secret in account.secrets if account is not None and not account.disabled else ():
        made = hmac.digest(secret.text.encode(), signed, sha1).hex()
        if hmac.compare_digest(made.encode(), given.lower().encode()):
            return Credentials(user, secret.text)
    raise Refusal(
        Code.UNAUTHORIZED, f"authentication failed for {user[:64]!r}: unknown account, wrong secret, or disabled"
    )

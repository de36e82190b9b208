"""Lets an admin on any machine make the name servers forget a replica group. They know no accounts, only brokers."""

from __future__ import annotations

from broker.cluster.catalog.other_groups import forget_other
from broker.cluster.registration import Registration
from broker.hooks import Component
from broker.log.admission import Admission
from broker.server.request import Request
from broker.server.routes import Needs, route
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

__all__ = ["ForgetRelay"]


class ForgetRelay(Component):
    def __init__(self, registration: Registration, admission: Admission) -> None:
        self._registration = registration
        self._admission = admission

    @route(RequestCode.FORGET_GROUP, needs=Needs.NOTHING, destructive=True)
    async def forget_group(self, request: Request) -> bytes:
        """Pass the request on. The caller asks the name servers whether it has taken effect."""
        ext = {"brokerName": request.ext.get("brokerName", "")}
        forget_other(self._admission, ext["brokerName"])
        await self._registration.send_to_all(Command(code=RequestCode.FORGET_GROUP, ext=ext))
        return request.success()

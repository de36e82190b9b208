"""The forced recoveries that replica groups have reported, with which the members that they left behind are fenced."""

from __future__ import annotations

from namesrv.route_info import GROUPS_MAX
from trimq.wire.headers.route import Recovery

__all__ = ["Recoveries"]


class Recoveries:
    """The latest recovery by broker name. It outlives the registration, because the new members may be down."""

    def __init__(self) -> None:
        self._latest: dict[str, Recovery] = {}

    def note(self, name: str, replica: Recovery) -> None:
        known = self._latest.get(name)
        is_later = known is None or known.lineage != replica.lineage or known.recovered < replica.recovered
        if replica.recovered and is_later:
            self._latest[name] = Recovery(lineage=replica.lineage, recovered=replica.recovered)
            if len(self._latest) > GROUPS_MAX:
                del self._latest[next(iter(self._latest))]

    def predates(self, name: str, replica: Recovery) -> bool:
        known = self._latest.get(name)
        return known is not None and known.lineage == replica.lineage and replica.term < known.recovered

    def ext_of(self, name: str) -> dict[str, str]:
        return self._latest[name].to_ext() if name in self._latest else {}

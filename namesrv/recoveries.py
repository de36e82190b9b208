"""The forced recoveries that replica groups have reported, with which the members that they left behind are fenced."""

from __future__ import annotations

from dataclasses import asdict, replace

from msgspec import structs

from namesrv.route_info import GROUPS_MAX
from raft.standing import Standing
from trimq.wire.headers.route import Recovery

__all__ = ["Recoveries"]


class Recoveries:
    """The prevailing recovery by broker name. It outlives the registration, because the new members may be down."""

    def __init__(self) -> None:
        self._latest: dict[str, Standing] = {}

    def note(self, name: str, replica: Recovery) -> None:
        known, new = self._latest.get(name), _standing(replica)
        if not new.recovered:
            return
        if known is not None and (known.lineage, known.recovered) == (new.lineage, new.recovered):
            self._latest[name] = replace(known, progress=max(known.progress, new.progress))
        elif known is None or known.lineage != new.lineage or known.loses_to(new):
            self._latest[name] = new
            if len(self._latest) > GROUPS_MAX:
                del self._latest[next(iter(self._latest))]

    def is_left_behind(self, name: str, replica: Recovery) -> bool:
        return name in self._latest and _standing(replica).loses_to(self._latest[name])

    def displaces_rival(self, name: str, replica: Recovery) -> bool:
        """Return whether the replica prevails over another recovery of the same era, whose terms may be higher."""
        known, new = self._latest.get(name), _standing(replica)
        return known is not None and known.rivals(new) and known.loses_to(new)

    def ext_of(self, name: str) -> dict[str, str]:
        return Recovery(**asdict(self._latest[name])).to_ext() if name in self._latest else {}


def _standing(replica: Recovery) -> Standing:
    return Standing(**structs.asdict(replica))

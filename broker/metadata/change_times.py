"""The times at which accounts and consumer groups last changed, and at which they and topics were last deleted.

Catalog entries are copied between replica groups. These times decide which of two entries is newer, and whether one has
since been deleted. They are derived from ops that every version writes. Anything older than a snapshot without this
table has time 0.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from broker.metadata.accounts import AccountDel, AccountPut
from broker.metadata.groups import SINCE
from broker.metadata.ops import GroupDel, GroupPut, Op, Scalar, TopicDel
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP, TOPIC

if TYPE_CHECKING:
    from broker.metadata.tables import Tables

__all__ = ["DELETIONS_MAX", "TIMED_OPS", "ChangeTimes", "configured"]

TIMED_OPS: Final = frozenset({AccountPut, AccountDel, GroupPut, GroupDel, TopicDel})
DELETIONS_MAX: Final = 10_000
"""The number of deletions to keep for each kind. Older ones are dropped."""


def configured(settings: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the settings that an operator gave a consumer group. Empty if it was created automatically."""
    return {key: value for key, value in settings.items() if not key.startswith(SINCE)}


class ChangeTimes:
    """Log times in milliseconds, by kind and name."""

    __slots__ = ("changed", "deleted")

    def __init__(self) -> None:
        self.changed: dict[str, dict[str, int]] = {ACCOUNT: {}, CONSUMER_GROUP: {}}
        self.deleted: dict[str, dict[str, int]] = {ACCOUNT: {}, CONSUMER_GROUP: {}, TOPIC: {}}
        """Oldest first. A name is kept when it is reused, because other replica groups may still have the old object.
        """

    def apply(self, op: Op, tables: Tables, log_time: int) -> None:
        """Record one of `TIMED_OPS`. Call this before the op is applied to `tables`."""
        match op:
            case AccountPut(account=account):
                self._change(ACCOUNT, account.name, log_time)
            case AccountDel(name=name):
                self._delete(ACCOUNT, name, log_time)
            case GroupPut(name=name, settings=settings):
                known = tables.groups.get(name)
                if known is None or configured(known.settings) != configured(settings):
                    self._change(CONSUMER_GROUP, name, log_time)
            case GroupDel(gid=gid) if gid in tables.groups.by_id:
                self._delete(CONSUMER_GROUP, tables.groups.by_id[gid].name, log_time)
            case TopicDel(tid=tid) if tid in tables.topics.by_id:
                self._delete(TOPIC, tables.topics.by_id[tid].name, log_time)

    def _change(self, kind: str, name: str, log_time: int) -> None:
        self.changed[kind][name] = max(log_time, self.deleted[kind].get(name, 0) + 1)

    def _delete(self, kind: str, name: str, log_time: int) -> None:
        deleted = self.deleted[kind]
        deleted.pop(name, None)
        deleted[name] = max(log_time, self.changed.get(kind, {}).pop(name, 0))
        if len(deleted) > DELETIONS_MAX:
            del deleted[next(iter(deleted))]

    def flat(self) -> dict[str, Any]:
        return {
            "changed": {kind: dict(times) for kind, times in self.changed.items()},
            "deleted": {kind: list(times.items()) for kind, times in self.deleted.items()},
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        for part, table in (("changed", self.changed), ("deleted", self.deleted)):
            for kind in table:
                table[kind] = dict(data.get(part, {}).get(kind, ()))

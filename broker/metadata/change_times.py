"""The times at which accounts and consumer groups last changed or were deleted, and at which groups were last used.

Changes that are addressed to one broker have no version (`catalog_versions.py`). When a new replica group copies the
catalog, these times decide which of two such entries is newer, and whether one has since been deleted. They are derived
from ops that every release writes. Anything older than a snapshot without this table has time 0.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from broker.metadata.accounts import AccountDel, AccountPut
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.groups import SINCE
from broker.metadata.ops import (
    GroupDel,
    GroupPut,
    LeasePut,
    MembersPut,
    OffsetsPut,
    Op,
    OrderTake,
    PopTake,
    ProgressPut,
    Reset,
    Scalar,
)
from broker.metadata.snapshot_encoding import Rows
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP

if TYPE_CHECKING:
    from broker.metadata.tables import Tables

__all__ = ["DELETIONS_MAX", "TIMED_OPS", "ChangeTimes", "configured"]

TIMED_OPS: Final = frozenset(
    {
        AccountPut,
        AccountDel,
        GroupPut,
        GroupDel,
        OffsetsPut,
        Reset,
        LeasePut,
        PopTake,
        OrderTake,
        MembersPut,
        ProgressPut,
    }
)
DELETIONS_MAX: Final = 10_000
"""The number of deletions to keep for each kind. Older ones are dropped."""


def configured(settings: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the settings that an operator gave a consumer group. Empty if it was created automatically."""
    return {key: value for key, value in settings.items() if not key.startswith(SINCE)}


class ChangeTimes:
    """Log times in milliseconds, by kind and name."""

    __slots__ = ("changed", "deleted", "used")

    def __init__(self) -> None:
        self.changed: dict[str, dict[str, int]] = {ACCOUNT: {}, CONSUMER_GROUP: {}}
        self.deleted: dict[str, dict[str, int]] = {ACCOUNT: {}, CONSUMER_GROUP: {}}
        """Oldest first. A name is kept when it is reused, because other replica groups may still have the old object.
        """
        self.used: dict[int, int] = {}
        """By group id, the time of the last new member, commit, reset or pop of new messages."""

    def apply(self, op: Op, tables: Tables, log_time: int) -> None:
        """Record one of `TIMED_OPS`. Call this before the op is applied to `tables`."""
        match op:
            case LeasePut() | PopTake() | OrderTake():
                if op.next:
                    self.used[op.gid] = log_time
            case OffsetsPut(offsets=rows):
                for row in rows:
                    self.used[row[0]] = log_time
            case ProgressPut():
                if op.kind == VERSIONS.name:
                    self._backdate(op, tables, log_time)
            case MembersPut(gid=gid, clients=clients):
                if set(clients).difference(tables.members.sets.get(gid, ())):
                    self.used[gid] = log_time
            case Reset(gid=gid):
                self.used[gid] = log_time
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
                self.used.pop(gid, None)

    def _backdate(self, op: ProgressPut, tables: Tables, log_time: int) -> None:
        """Give a deletion that has just arrived from another replica group the time at which it was made."""
        kind, name = VERSIONS.decode_key(op.key)
        version, known = VERSIONS.value.decode(op.value), tables.rows.get(VERSIONS, (kind, name))
        is_new = version.since_ms and (known is None or known.identity != version.identity)
        if is_new and self.deleted[kind].get(name, -1) >= log_time:
            self.deleted[kind][name] = version.since_ms

    def _change(self, kind: str, name: str, log_time: int) -> None:
        self.changed[kind][name] = max(log_time, self.deleted[kind].get(name, 0) + 1)

    def _delete(self, kind: str, name: str, log_time: int) -> None:
        deleted = self.deleted[kind]
        deleted.pop(name, None)
        deleted[name] = max(log_time, self.changed[kind].pop(name, 0))
        if len(deleted) > DELETIONS_MAX:
            del deleted[next(iter(deleted))]

    def flat(self) -> dict[str, Any]:
        return {
            "changed": {kind: dict(times) for kind, times in self.changed.items()},
            "deleted": {kind: dict(times) for kind, times in self.deleted.items()},
            "used": dict(self.used),
        }

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {**flat, "deleted": {kind: Rows(times.items()) for kind, times in flat["deleted"].items()}}

    def restore(self, data: Mapping[str, Any]) -> None:
        for part, table in (("changed", self.changed), ("deleted", self.deleted)):
            for kind in table:
                table[kind] = dict(data.get(part, {}).get(kind, ()))
        self.used = dict(data.get("used", ()))

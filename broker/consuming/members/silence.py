"""How long the clients that a leader inherits have been silent, under it and under earlier leaders.

Heartbeats and lock renewals are not in the log, so a new leader gives the clients that it finds there a grace period.
If every leader granted a full one, a dead client would keep its queues for as long as leaders keep changing. So a
leader logs the silence of those that have not shown up, and the next one continues from there.

Only time under a ready leader is counted, because a client cannot show up without one. The logged time is never more
than the real one, and is behind it by at most one step for each leader.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

import trio

from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_7, Op
from broker.metadata.rows import RowKind

__all__ = ["STEP_S", "Client", "Silence"]

Client: TypeAlias = tuple[int, str]
"""A consumer group's id and a client id."""

STEP_S: Final = 3.0
"""A client's row is written again when its silence has grown by this much."""
OPS_MAX: Final = 1_000


class Silence:
    """The rows of one kind of silence, for one leader term. `inherited` holds the rows at its start."""

    def __init__(self, admission: Admission, kind: RowKind[Client, int], inherited: Mapping[Client, int]) -> None:
        self._admission = admission
        self._kind = kind
        self._began = trio.current_time()
        self.earlier_s: Mapping[Client, float] = {client: ms / 1000 for client, ms in inherited.items()}
        """The silence under earlier leaders."""
        self._logged_s = dict(self.earlier_s)
        self._uncleared = set(inherited)
        """The clients of which a later leader may find a row."""

    @property
    def has_rows(self) -> bool:
        return bool(self._logged_s)

    def seconds(self, client: Client) -> float:
        """Return the whole silence of an inherited client that has not shown up in this term."""
        return self.earlier_s.get(client, 0.0) + trio.current_time() - self._began

    def log(self, silent: Iterable[Client]) -> None:
        """Bring the rows up to date, given all clients that are still silent. Raises the errors of `put_ops`."""
        tables = self._admission.view.tables
        if tables.settings.feature_level < LEVEL_7:
            return  # a leader of an earlier release would not clear the rows
        current = {client: self.seconds(client) for client in sorted(silent) if client[0] in tables.groups.by_id}
        ended = [client for client in self._logged_s if client not in current]
        grown = [client for client, seconds in current.items() if seconds >= self._logged_s.get(client, 0.0) + STEP_S]
        changed = ended + grown
        for at in range(0, len(changed), OPS_MAX):
            self._write(changed[at : at + OPS_MAX], current)

    def _write(self, clients: list[Client], current: Mapping[Client, float]) -> None:
        silent = {client: current[client] for client in clients if client in current}
        ended = [client for client in clients if client not in current]
        ops: list[Op] = [self._kind.put(client, int(seconds * 1000)) for client, seconds in silent.items()]
        self._admission.put_ops(ops + [self._kind.delete(client) for client in ended])
        self._logged_s.update(silent)
        self._uncleared.update(silent)
        for client in ended:
            del self._logged_s[client]

    def clearing(self, client: Client) -> list[Op]:
        """Return the ops that must be applied before a client may rely on a new leader's full grace period."""
        return [self._kind.delete(client)] if client in self._uncleared else []

    def cleared(self, client: Client) -> None:
        """Record that the ops of `clearing` were applied."""
        self._uncleared.discard(client)
        self._logged_s.pop(client, None)

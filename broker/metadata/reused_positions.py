"""Clients name a message by its position in the log, which another message takes if the log loses its tail."""

from __future__ import annotations

from broker.metadata.row_kinds import EPOCHS
from broker.metadata.tables import Tables
from trimq.message import properties
from trimq.message.record import Record

__all__ = ["is_another_message"]


def is_another_message(tables: Tables, record: Record, *ids: str) -> bool:
    """Return whether a request with these ids means a lost message, and not the record that has its position.

    Clients send a unique id, an offset id or none. Only the first can tell the two apart. The host in an offset id is
    ignored, because a client may have put in the address at which it reaches the broker.
    """
    named = [each for each in ids if each]
    if not named or not tables.rows.single(EPOCHS):
        return False
    unique, position = properties.parse(record.properties).get("UNIQ_KEY"), f"{record.position:016X}"
    return bool(unique) and not any(each == unique or each.upper().endswith(position) for each in named)

"""The bits of a topic's or a broker's permission, as RocketMQ defines them."""

from typing import Final

__all__ = ["PERM_INHERIT", "PERM_READ", "PERM_READ_WRITE", "PERM_WRITE"]

PERM_INHERIT: Final = 1
"""Marks the template topic, from which auto-created topics inherit their permission."""
PERM_WRITE: Final = 2
PERM_READ: Final = 4
PERM_READ_WRITE: Final = PERM_READ | PERM_WRITE

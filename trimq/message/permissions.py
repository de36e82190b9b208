"""The bits of a topic's or a broker's permission."""

from typing import Final

__all__ = ["DRAINED_FLAG", "HAS_WORK_FLAG", "PERM_INHERIT", "PERM_READ", "PERM_READ_WRITE", "PERM_WRITE"]

PERM_INHERIT: Final = 1
"""Marks the template topic, from which auto-created topics inherit their permission."""
PERM_WRITE: Final = 2
PERM_READ: Final = 4
PERM_READ_WRITE: Final = PERM_READ | PERM_WRITE
DRAINED_FLAG: Final = 1 << 18
"""A `topicSysFlag` bit of the topic named after a replica group: a drain has finished, and it has stayed closed."""
HAS_WORK_FLAG: Final = 1 << 19
"""Set with `DRAINED_FLAG` while the replica group has unfinished messages again."""

"""The replicator's errors that depend on none of its types. `broker.replication.base` re-exports them."""

__all__ = ["Overloaded", "ReplicatorError"]


class ReplicatorError(Exception):
    """Base class of the errors that a replicator's asynchronous methods raise."""


class Overloaded(ReplicatorError):
    """Too much is in flight. Retry after a delay."""

"""The outbox's tables, as `trimq.outbox.create` makes them. Django empties only the tables of models between tests."""

from __future__ import annotations

from django.db import models

__all__ = ["OutboxBatch", "OutboxRow", "OutboxState"]


class _Table(models.Model):  # type: ignore[misc]  # Django has no annotations
    class Meta:
        abstract = True
        default_permissions = ()
        required_db_features = ("supports_partial_indexes",)  # PostgreSQL and SQLite


class OutboxRow(_Table):
    """A message that waits for the relay, or with an `error`, one that the broker has rejected."""

    number = models.BigAutoField(primary_key=True)
    topic = models.TextField()
    body = models.BinaryField()
    fields = models.TextField()
    batch = models.BigIntegerField(null=True)
    alone = models.IntegerField(db_default=0)
    error = models.TextField(null=True)

    class Meta(_Table.Meta):
        db_table = "trimq_outbox"


class OutboxBatch(_Table):
    number = models.BigAutoField(primary_key=True)
    replica_group = models.TextField()
    topic = models.TextField()
    queue = models.IntegerField()
    first = models.BigIntegerField()
    size = models.IntegerField()

    class Meta(_Table.Meta):
        db_table = "trimq_outbox_batch"


class OutboxState(_Table):
    name = models.TextField(primary_key=True)
    value = models.TextField()

    class Meta(_Table.Meta):
        db_table = "trimq_outbox_state"

"""Creates the outbox's tables, or adopts those that exist. Reverting it keeps them, since they may hold messages."""

from __future__ import annotations

from typing import Any

from django.db import migrations, models

from trimq import outbox


def create(_: object, editor: Any) -> None:
    if editor.connection.features.supports_partial_indexes:
        outbox.create(editor.connection)


def _model(name: str, table: str, /, **fields: object) -> object:
    options = {"db_table": table, "default_permissions": (), "required_db_features": ("supports_partial_indexes",)}
    return migrations.CreateModel(name, list(fields.items()), options)


MODELS = [
    _model(
        "OutboxRow",
        "trimq_outbox",
        number=models.BigAutoField(primary_key=True, serialize=False),
        topic=models.TextField(),
        body=models.BinaryField(),
        fields=models.TextField(),
        batch=models.BigIntegerField(null=True),
        alone=models.IntegerField(db_default=0),
        error=models.TextField(null=True),
    ),
    _model(
        "OutboxBatch",
        "trimq_outbox_batch",
        number=models.BigAutoField(primary_key=True, serialize=False),
        replica_group=models.TextField(),
        topic=models.TextField(),
        queue=models.IntegerField(),
        first=models.BigIntegerField(),
        size=models.IntegerField(),
    ),
    _model(
        "OutboxState",
        "trimq_outbox_state",
        name=models.TextField(primary_key=True, serialize=False),
        value=models.TextField(),
    ),
]


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no annotations
    operations = (
        migrations.SeparateDatabaseAndState([migrations.RunPython(create, migrations.RunPython.noop)], MODELS),
    )

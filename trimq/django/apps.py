"""Declares a project's tasks when Django starts."""

from __future__ import annotations

from importlib import import_module

import django
from django.apps import AppConfig
from django.utils.module_loading import autodiscover_modules

__all__ = ["TrimqConfig"]


class TrimqConfig(AppConfig):  # type: ignore[misc]  # Django has no annotations
    name = "trimq.django"
    label = verbose_name = "trimq"

    def ready(self) -> None:
        autodiscover_modules("tasks")
        if django.VERSION >= (6,):
            import_module("django.tasks").task_backends.all()  # ours declares its queues

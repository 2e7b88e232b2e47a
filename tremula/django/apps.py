"""The configuration of the Django application."""

import sys
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.db import connections, router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import pre_migrate

from tremula.django.tables import create_tables


class TremulaConfig(AppConfig):
    name = "tremula.django"
    label = "tremula"

    def ready(self) -> None:
        pre_migrate.connect(self._create_without_migrations, sender=self)
        # Most commands run the ordinary checks, but must not import every app's tasks.
        checks.register(_check_tasks, "tremula", deploy=sys.argv[1:2] != ["check"])

    def _create_without_migrations(self, using: str, **details: object) -> None:
        """In tests that disable migrations, Django would derive wrong tables from the models."""
        module, _ = MigrationLoader.migrations_module(self.label)
        if module is None and router.allow_migrate(using, self.label):
            with connections[using].schema_editor(atomic=False) as editor:
                create_tables(self.apps, editor)


def _check_tasks(**details: object) -> list[Any]:
    if not getattr(settings, "TASKS", None):  # the outbox works without a tasks framework
        return []
    from tremula.django.checks import check_tasks

    return check_tasks()

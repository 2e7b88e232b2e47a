"""The configuration of the Django application."""

import os

from django.apps import AppConfig
from django.db import connections, router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import pre_migrate

from tremula.django.tables import create_tables
from tremula.runtime.runner import FILES_VARIABLE

if FILES_VARIABLE in os.environ:  # a process of a worker is about to import the project's models
    from tremula.runtime.loading.saved_code import use_saved_code
    from tremula.runtime.runner.output_files import shared_files

    use_saved_code()
    shared_files()


class TremulaConfig(AppConfig):
    name = "tremula.django"
    label = "tremula"

    def ready(self) -> None:
        pre_migrate.connect(self._create_without_migrations, sender=self)

    def _create_without_migrations(self, using: str, **details: object) -> None:
        """In tests that disable migrations, Django would derive wrong tables from the models."""
        module, _ = MigrationLoader.migrations_module(self.label)
        if module is None and router.allow_migrate(using, self.label):
            with connections[using].schema_editor(atomic=False) as editor:
                create_tables(self.apps, editor)

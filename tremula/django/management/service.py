"""What the worker's and the relay's commands share: the backend, logging and error reports."""

import logging
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from tremula.django.backend import TremulaBackend, tremula_backends
from tremula.errors import TremulaError
from tremula.outbox import OutboxError


def find_backend(alias: str) -> TremulaBackend:
    backend = tremula_backends().get(alias)
    if backend is None:
        path = "tremula.django.backend.TremulaBackend"
        raise CommandError(f'set TASKS["{alias}"]["BACKEND"] to "{path}", or use --backend')
    return backend


class ServiceCommand(BaseCommand):
    """A command whose method `serve` runs until it is stopped."""

    def set_up_logging(self, level: str) -> None:
        logging.getLogger("tremula").addHandler(logging.StreamHandler())
        logging.getLogger("tremula").setLevel(level)

    def handle(self, **options: Any) -> None:
        if not settings.LOGGING:
            self.set_up_logging("INFO" if options["verbosity"] else "WARNING")
        try:
            self.serve(options)
        except Exception as error:
            while isinstance(error, ExceptionGroup):  # several queues may fail at once
                error = error.exceptions[0]
            if not isinstance(error, TremulaError | OutboxError):
                raise
            raise CommandError(str(error)) from error

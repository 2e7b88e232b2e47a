"""`manage.py tremula_worker`."""

from typing import Any

import trio
from django.core.management.base import CommandError

from tremula.client.jobs.options import Working
from tremula.django.backend import TremulaBackend
from tremula.django.management.service import ServiceCommand
from tremula.django.worker import Worker


class Command(ServiceCommand):
    help = "Run tasks until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: Any) -> None:
        super().add_arguments(parser)
        parser.add_argument("queues", nargs="*", help="Default: all of the backend's QUEUES.")
        parser.add_argument("--concurrency", type=int, default=1, help="Tasks at once per queue.")
        parser.add_argument("--grace", default="25s", help="Time to finish. Default: %(default)s.")

    def serve(self, backend: TremulaBackend, options: dict[str, Any]) -> None:
        queues = sorted({*options["queues"]} or backend.queues or ["default"])
        if backend.queues and not backend.queues.issuperset(queues):
            raise CommandError(f"expected queues from QUEUES: {', '.join(sorted(backend.queues))}")
        worker = Worker(backend)
        how = Working(concurrency=options["concurrency"], grace=options["grace"])
        self.stdout.write(f"Worker {worker.id} runs the tasks of: {', '.join(queues)}")
        trio.run(worker.run, queues, how)

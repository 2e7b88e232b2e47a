"""`manage.py tremula_worker`."""

from typing import Any

import trio
from django.core.management.base import CommandError

from tremula.client.jobs.options import Working
from tremula.django.backend import tremula_backends
from tremula.django.management.service import ServiceCommand, find_backend
from tremula.django.worker import Worker, run_workers


class Command(ServiceCommand):
    help = "Run tasks until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("queues", nargs="*", help="Default: all of the backend's QUEUES.")
        parser.add_argument("--backend", action="append", help="An alias in TASKS. Repeatable.")
        parser.add_argument(
            "--task",
            action="append",
            default=[],
            help="Run only this task, or those that match a pattern like 'shop.*'. Repeatable.",
        )
        parser.add_argument(
            "--adopt-unprefixed",
            action="store_true",
            help="Take over the tasks that were stored before QUEUE_PREFIX was set.",
        )
        parser.add_argument("--concurrency", type=int, default=1, help="Tasks at once per queue.")
        parser.add_argument("--grace", default="25s", help="Time to finish. Default: %(default)s.")

    def serve(self, options: dict[str, Any]) -> None:
        aliases = _as_set(options["backend"] or "default")
        backends = [find_backend(alias) for alias in sorted(aliases)]
        chosen = set(options["queues"])
        workers = [
            Worker(backend, queue, _as_set(options["task"]))
            for backend in backends
            for queue in sorted(chosen or backend.queues or ["default"])
            if backend.has_queue(queue)
        ]
        if chosen - {worker.queue for worker in workers}:
            known = sorted({queue for backend in backends for queue in backend.queues})
            raise CommandError(f"expected queues from QUEUES: {', '.join(known)}")
        names = ", ".join(worker.job_queue for worker in workers)
        self.stdout.write(f"Worker {workers[0].id} runs the tasks of: {names}")
        for alias in sorted(tremula_backends().keys() - aliases):
            self.stdout.write(f"The tasks of {alias!r} need a worker with --backend {alias}")
        self.stdout.flush()
        how = Working(concurrency=options["concurrency"], grace=options["grace"])
        trio.run(run_workers, workers, how, options["adopt_unprefixed"])


def _as_set(option: str | list[str]) -> set[str]:
    """`call_command` passes a keyword argument as it is."""
    return {option} if isinstance(option, str) else set(option)

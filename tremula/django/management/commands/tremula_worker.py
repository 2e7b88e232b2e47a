"""`manage.py tremula_worker`: run the project's tasks and hooks.

`serve` builds a `Worker` for each selected backend and queue. Normally this process then becomes
their supervisor. Its child processes run the same command line, in which `take_role` never
returns. With `--threads`, under `call_command` or without `fork`, the tasks run in threads of this
process instead, and hooks do not run.
"""

import logging
import os
import socket
from argparse import SUPPRESS
from typing import Any

import trio
from django import db
from django.conf import settings as django_settings
from django.core.management.base import CommandError
from django.utils.autoreload import get_child_arguments

from tremula.client.api.jobs.options import ONE_BY_DEFAULT, Working
from tremula.client.api.requesting import in_ms
from tremula.django.backend import tremula_backends
from tremula.django.connections import close_after_import
from tremula.django.loading import import_task_modules
from tremula.django.management.service import ServiceCommand, find_backend
from tremula.django.project_hooks import imported_hooks
from tremula.django.worker import NO_SIGNAL_NOTE, Worker, program_of, run_in_threads
from tremula.runtime import project
from tremula.runtime.calls.logs import log, worker_log_handler
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.supervisor.settings import (
    WorkerSettings,
    add_hook_option,
    add_process_options,
    process_options,
)


class Command(ServiceCommand):
    help = "Run tasks and hooks until SIGTERM or Ctrl-C."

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
        parser.add_argument(
            "--concurrency", type=int, default=ONE_BY_DEFAULT, help="Tasks at once per queue."
        )
        parser.add_argument("--grace", default="25s", help="Time to finish. Default: %(default)s.")
        parser.add_argument(
            "--threads", action="store_true", help="Run tasks in threads, not in processes."
        )
        parser.add_argument(
            "--worker-id", default=f"{socket.gethostname()[:48]}-{os.getpid()}", help=SUPPRESS
        )
        add_hook_option(parser)
        add_process_options(parser)

    def set_up_logging(self, level: str) -> None:
        """Show the tasks' own records too, each with the id of its job."""
        logging.basicConfig(level=level, handlers=[worker_log_handler()])
        django = logging.getLogger("django")
        django.handlers = [each for each in django.handlers if each.name != "console"]
        django.setLevel(level)

    def serve(self, options: dict[str, Any]) -> None:
        for database in db.connections.settings.values():
            database["CONN_HEALTH_CHECKS"] = True  # the server may restart between two tasks
        workers = _workers(options)
        # The processes repeat the command line. That of `call_command` is another program's.
        if self._called_from_command_line and hasattr(os, "fork") and not options["threads"]:
            self._supervise(workers, options)
            return
        if given := _needing_processes(options):
            flags = ", ".join(f"--{name.replace('_', '-')}" for name in given)
            raise CommandError(f"{flags}: not available with --threads, call_command or Windows")
        self._begin(workers, options)
        _work_in_threads(workers, options)

    def _supervise(self, workers: list[Worker], options: dict[str, Any]) -> None:
        # Windows cannot import these.
        from tremula.runtime.interpreter.sockets import release_ports
        from tremula.runtime.runner.template_main import given_role
        from tremula.worker.script_main import template_command
        from tremula.worker.supervisor import supervise
        from tremula.worker.worker_site import take_role

        command: list[str] = []
        if given_role() is None:  # otherwise a deploy may have removed `manage.py` by now
            arguments = [*map(str, get_child_arguments()), f"--worker-id={options['worker_id']}"]
            command = template_command(arguments)
        selection = [options["queues"], options["task"], options["backend"]]
        prefixes = sorted({each.queue_prefix for each in tremula_backends().values()})
        selects_tasks = any(selection)
        program = program_of(
            workers,
            command,
            options["task"],
            options["hook"],
            selects_tasks=selects_tasks,
            identity=[django_settings.SETTINGS_MODULE, *prefixes, *selection],
            concurrency=options["concurrency"],
        )
        take_role(program)
        close_after_import()
        if os.environ.get(project.SETTINGS["preload"].variable) == "true":
            release_ports()  # this process has loaded the project too, but runs none of it
        grace_s = (in_ms("grace", options["grace"]) or 0) / 1000
        settings = WorkerSettings(
            concurrency=options["concurrency"],
            grace_s=grace_s,
            drain_s=grace_s,
            crash_note=NO_SIGNAL_NOTE,
            **process_options(options),
        )
        if selects_tasks or not options["hook"]:
            self._begin(workers, options)
        try:
            supervise(program, settings, os.environ)
        except WorkerError as error:
            raise CommandError(str(error)) from None

    def _begin(self, workers: list[Worker], options: dict[str, Any]) -> None:
        """Print the queues, and start to move the tasks that are stored under their other names."""
        names = ", ".join(worker.job_queue for worker in workers)
        self.stdout.write(f"Worker {workers[0].id} runs the tasks of: {names}")
        for alias in sorted(tremula_backends().keys() - _as_set(options["backend"] or "default")):
            self.stdout.write(f"The tasks of {alias!r} need a worker with --backend {alias}")
        self.stdout.flush()
        for worker in workers:
            worker.start_adopting(unprefixed=options["adopt_unprefixed"])


def _needing_processes(options: dict[str, Any]) -> list[str]:
    """Return the given options that have no meaning with threads."""
    return [*process_options(options), *(["hook"] if options["hook"] else [])]


def _work_in_threads(workers: list[Worker], options: dict[str, Any]) -> None:
    import_task_modules(_as_set(options["task"]))  # to register their options
    how = Working(concurrency=options["concurrency"], grace=options["grace"])
    if hooks := ", ".join(imported_hooks()):
        log.error("this worker does not run the hooks %s: they need one without --threads", hooks)
    trio.run(run_in_threads, workers, how)


def _workers(options: dict[str, Any]) -> list[Worker]:
    backends = [find_backend(alias) for alias in sorted(_as_set(options["backend"] or "default"))]
    chosen = set(options["queues"])
    workers = [
        Worker(options["worker_id"], backend, queue, _as_set(options["task"]))
        for backend in backends
        for queue in sorted(chosen or backend.queues or ["default"])
        if backend.has_queue(queue)
    ]
    if chosen - {worker.queue for worker in workers}:
        known = sorted({queue for backend in backends for queue in backend.queues})
        raise CommandError(f"expected queues from QUEUES: {', '.join(known)}")
    return workers


def _as_set(option: str | list[str]) -> set[str]:
    """`call_command` passes a keyword argument as it is."""
    return {option} if isinstance(option, str) else set(option)

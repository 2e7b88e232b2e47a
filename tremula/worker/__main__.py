"""`tremula-worker MODULE...`: run the `@hook`, `@job` and `@workflow` functions of some modules."""

from __future__ import annotations

import logging
import os
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from functools import cache, partial
from math import inf
from pathlib import Path
from types import ModuleType

from tremula.client.environment import ConnectionSettings, load_endpoints, resolve_settings
from tremula.errors import TremulaError
from tremula.limits.events import JOB_TIMEOUT_MS
from tremula.net.identity import CertificateError
from tremula.runtime.calls.logs import worker_log_handler
from tremula.runtime.loading.declarations import declares_job, marked
from tremula.runtime.loading.loop_choice import project_loop
from tremula.runtime.loading.program import Handler, Program, WorkerError
from tremula.runtime.loading.routes import checked_definition, policy_of
from tremula.runtime.loading.worker_hooks import find_hooks, select_hooks
from tremula.runtime.supervisor.settings import (
    WorkerSettings,
    add_hook_option,
    add_process_options,
    argument,
    positive,
    process_options,
)
from tremula.shadowing import import_user_module
from tremula.values.units import parse_duration


def main() -> None:
    parser = _parser()
    options = parser.parse_args()
    if not hasattr(os, "fork"):
        parser.error("this system cannot fork: use client.work, or WSL")
    from tremula.runtime.processes.resources import core_count
    from tremula.runtime.runner.worker_site import take_role
    from tremula.runtime.supervisor.supervisor import supervise

    logging.basicConfig(level=options.log_level, handlers=[worker_log_handler()])
    connection = cache(partial(_connection, options.endpoints))
    program = Program(
        command=[sys.executable, "-P", "-m", "tremula.worker", *sys.argv[1:]],
        load=partial(_load, options.modules, options.queue, options.hook),
        connection_of=lambda queue: connection(),
    )
    settings = WorkerSettings(
        concurrency=options.concurrency or core_count(),
        grace_s=options.grace,
        drain_s=options.drain,
        **process_options(vars(options)),
    )
    try:
        take_role(program)
        connection()
        supervise(program, settings)
    except (WorkerError, TremulaError) as error:
        sys.exit(f"error: {error}")


def _parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="tremula-worker",
        description="Run hooks, jobs and workflows in supervised processes, until it is stopped.",
        epilog="Credentials come from TREMULA_TOKEN, TREMULA_CA and the client's other variables.",
    )
    add = parser.add_argument
    seconds = argument(lambda text: parse_duration(text) / 1000)
    add("modules", nargs="+", metavar="MODULE", help="A module like shop.jobs, or a Python file.")
    add("--endpoints", metavar="HOST:PORT,...", help="Default: TREMULA_ENDPOINTS.")
    add("--queue", action="append", default=[], help="Work only on this queue. Repeatable.")
    add_hook_option(parser)
    add(
        "--concurrency",
        type=argument(positive),
        metavar="N",
        help="Concurrent jobs per queue. Default: the number of cores.",
    )
    add(
        "--grace",
        type=seconds,
        default="5s",
        metavar="DURATION",
        help="Time to end after a timeout or a cancellation. Default: %(default)s.",
    )
    add(
        "--drain",
        type=seconds,
        default=inf,
        metavar="DURATION",
        help="Time to finish after SIGTERM. Default: as long as the jobs need.",
    )
    add_process_options(parser)
    add(
        "--log-level",
        type=str.upper,
        default="INFO",
        choices=["DEBUG", "INFO", "WARNING", "ERROR"],
        help="Default: %(default)s.",
    )
    return parser


def _connection(endpoints: str | None) -> ConnectionSettings:
    try:
        settings = resolve_settings(None, None, None)
        return settings._replace(endpoints=load_endpoints(endpoints) or settings.endpoints)
    except (ValueError, CertificateError) as error:
        raise WorkerError(str(error)) from None


def _load(names: Sequence[str], queues: Sequence[str], patterns: Sequence[str]) -> list[Handler]:
    sys.path.insert(0, os.getcwd())
    modules = [_import(name) for name in names]
    jobs = _find_jobs(modules)
    hooks = select_hooks(find_hooks(modules), patterns, selects_jobs=bool(queues))
    if not jobs and (queues or not hooks):
        wanted = "@job or @workflow" if queues else "@job, @workflow or @hook"
        raise WorkerError(f"no function in {', '.join(names)} has {wanted}")
    if queues or patterns:
        jobs = [each for queue in dict.fromkeys(queues) for each in _of_queue(jobs, queue)]
    return jobs + hooks


def _find_jobs(modules: Sequence[ModuleType]) -> list[Handler]:
    functions = {
        id(each): each for module in modules for _, each in marked(module) if declares_job(each)
    }
    handlers = []
    try:
        project_loop()
        for function in functions.values():
            definition = checked_definition(function)
            policy = policy_of(function)
            policy = policy._replace(timeout_ms=policy.timeout_ms or JOB_TIMEOUT_MS)
            handlers.append(Handler(definition.queue, definition.name, function, policy))
    except (TypeError, ValueError) as error:
        raise WorkerError(str(error)) from None
    return handlers


def _of_queue(handlers: list[Handler], queue: str) -> list[Handler]:
    """A queue that no function names gets them all, for jobs that are moved or sent there."""
    own = [each for each in handlers if each.queue == queue]
    return own or [each._replace(queue=queue) for each in handlers]


def _import(name: str) -> ModuleType:
    module = name
    if name.endswith(".py"):
        path = Path(name).absolute()
        module = path.stem
        folder = path.parent
        while (folder / "__init__.py").exists():
            module = f"{folder.name}.{module}"
            folder = folder.parent
        sys.path.insert(0, str(folder))
    try:
        return import_user_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        raise WorkerError(f'cannot find "{name}" in {os.getcwd()} or on the Python path') from None


if __name__ == "__main__":
    main()

"""`tremula-worker MODULE...`: run the `@hook`, `@job` and `@workflow` functions of some modules."""

import logging
import os
import sys
from argparse import ArgumentParser
from functools import cache, partial
from math import inf

from tremula.client.api.jobs.options import DefaultConcurrency
from tremula.client.connection.environment import (
    ConnectionSettings,
    load_endpoints,
    resolve_settings,
)
from tremula.errors import TremulaError
from tremula.net.identity import CertificateError
from tremula.runtime.calls.logs import worker_log_handler
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.loading.worker_modules import load_modules
from tremula.runtime.supervisor.settings import (
    WorkerSettings,
    add_hook_option,
    add_process_options,
    argument,
    positive,
    process_options,
)
from tremula.values.units import parse_duration
from tremula.worker.program import WorkerProgram


def main() -> None:
    parser = _parser()
    options = parser.parse_args()
    if not hasattr(os, "fork"):
        parser.error("this system cannot fork: use client.work, or WSL2")
    from tremula.runtime.processes.resources import core_count
    from tremula.worker.supervisor import supervise
    from tremula.worker.worker_site import take_role

    logging.basicConfig(level=options.log_level, handlers=[worker_log_handler()])
    connection = cache(partial(_connection, options.endpoints))
    program = WorkerProgram(
        command=[sys.executable, "-P", "-m", "tremula.worker", *sys.argv[1:]],
        load=partial(load_modules, options.modules, options.queue, options.hook),
        connection_of=lambda queue: connection(),
        identity=(sorted(options.modules), sorted(options.queue)),
        modules=options.modules,
    )
    settings = WorkerSettings(
        concurrency=options.concurrency or DefaultConcurrency(core_count()),
        grace_s=options.grace,
        drain_s=options.drain,
        **process_options(vars(options)),
    )
    try:
        take_role(program)
        connection()
        supervise(program, settings, os.environ)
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
        help="Concurrent jobs per queue. Default: the number of cores."
        " TREMULA_ASYNC_CONCURRENCY sets another limit for async jobs.",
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


if __name__ == "__main__":
    main()

"""A supervised worker's settings, and the options that it shares with Django's worker command."""

from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from tremula.net.address import parse_address
from tremula.runtime.processes.resources import core_count
from tremula.values.units import parse_size

PROCESS_OPTIONS: Final = ("max_jobs", "max_memory", "kill_memory", "reload", "health")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessLimits:
    """How a pool treats its processes."""

    grace_s: float  # between interrupting an attempt at its timeout, and killing it
    max_jobs: int | None = None
    max_memory: int | None = None
    kill_memory: int | None = None
    shared_max: int = field(default_factory=core_count)  # processes for async jobs alone
    alone_max: float = inf  # sync jobs that have a process to themselves; further ones wait
    saves_processes: bool = False  # quick sync jobs queue in one, and new ones start gradually
    start_s_min: float = 10.0
    restart_s_first: float = 0.1  # the backoff after a process did not start
    restart_s_max: float = 2.0
    exit_s_max: float = 30.0  # for the shut-down callbacks
    threads_s_max: float = 5.0  # of that time, for the threads that are no daemons
    frame_bytes_max: int | None = None  # instead of the protocol's


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings(ProcessLimits):
    """The options of a supervised worker; see docs/reference/workers.md."""

    concurrency: int  # for each queue
    drain_s: float
    reload: bool = False
    health: tuple[str, int] | None = None
    crash_note: str = ""  # for the log: what else a crash means for this kind of job


def add_process_options(parser: ArgumentParser) -> None:
    """Add the flags of PROCESS_OPTIONS."""
    size = argument(parse_size)
    parser.add_argument(
        "--max-jobs", type=argument(positive), metavar="N", help="Replace a process after N jobs."
    )
    parser.add_argument(
        "--max-memory",
        type=size,
        metavar="SIZE",
        help="Replace a process after the job in which it exceeds a size like 500MiB.",
    )
    parser.add_argument(
        "--kill-memory",
        type=size,
        metavar="SIZE",
        help="Kill a process as soon as it exceeds this size. Its attempt fails.",
    )
    parser.add_argument(
        "--reload", action="store_true", help="Load the code again when it changes."
    )
    parser.add_argument(
        "--health",
        type=argument(parse_address),
        metavar="HOST:PORT",
        help="Serve an HTTP health check here.",
    )


def add_hook_option(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--hook",
        action="append",
        default=[],
        metavar="NAME",
        help="Run only this hook, or those that match a pattern like 'shop.*'. Repeatable.",
    )


def process_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the parsed PROCESS_OPTIONS that were given."""
    return {name: options[name] for name in PROCESS_OPTIONS if options[name]}


def positive(text: str) -> int:
    if not (text.isdecimal() and int(text) > 0):
        raise ValueError(f"expected a positive integer, got {text!r}")
    return int(text)


def argument[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap a parser so that argparse shows its message."""

    def parse_argument(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise ArgumentTypeError(str(error)) from None

    return parse_argument

"""A supervised worker's settings, and the options that it shares with Django's worker command."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

from tremula.client.environment import ConnectionSettings
from tremula.jobs.definition import Policy
from tremula.net.address import parse_address
from tremula.runtime.tasks.callables import is_async
from tremula.values.units import parse_size

T = TypeVar("T")

PROCESS_OPTIONS: Final = ("max_jobs", "max_memory", "kill_memory", "reload", "health")


RouteKey = tuple[str, str | None]  # the queue and the names of a `Handler`


class WorkerError(Exception):
    """The worker cannot start."""


class Handler(NamedTuple):
    """A function, and the jobs that it gets."""

    queue: str
    names: str | None  # a name or a pattern; None means all
    function: Callable[..., Any]
    policy: Policy

    def describe(self) -> tuple[object, ...]:
        return self.queue, self.names, is_async(self.function), self.policy


class Program(NamedTuple):
    """The code of a worker."""

    command: Sequence[str]  # starts a process that calls `take_role` with this program
    load: Callable[[], Sequence[Handler]]  # imports the code; the supervisor never calls it
    connection_of: Callable[[str], ConnectionSettings]  # by queue


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    """The options of a supervised worker; see docs/guides/workers.md."""

    concurrency: int  # for each queue
    grace_s: float
    drain_s: float
    max_jobs: int | None = None
    max_memory: int | None = None
    kill_memory: int | None = None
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


def process_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the parsed PROCESS_OPTIONS that were given."""
    return {name: options[name] for name in PROCESS_OPTIONS if options[name]}


def positive(text: str) -> int:
    if not (text.isdecimal() and int(text) > 0):
        raise ValueError(f"expected a positive integer, got {text!r}")
    return int(text)


def argument(parse: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap a parser so that argparse shows its message."""

    def parse_argument(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise ArgumentTypeError(str(error)) from None

    return parse_argument

"""The enums and small value types of handler definitions, and the type of a reported problem."""

from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from tremula.jobs.options import split_rate
from tremula.values.units import format_duration

RATE_UNITS: Final = {1_000: "s", 60_000: "m", 3_600_000: "h"}
"""The periods that a stored rate spells without a number."""

Path = tuple[str | int, ...]


class ExecutionMode(StrEnum):
    """How an event reaches a handler."""

    DIRECT = "direct"  # the handler runs at once
    JOB = "job"  # the event becomes a job, and the handler runs in that job


class Scope(StrEnum):
    """The nodes that handle an event."""

    CLUSTER = "cluster"  # one node of the cluster
    NODE = "node"  # every node, each with its own cursor
    LEADER = "leader"  # the leader
    SELECTOR = "selector"  # one of the nodes whose labels match


class OrderBy(StrEnum):
    """The events that a handler processes sequentially. Debounce and throttle group events in the
    same way."""

    KEY = "key"  # events with the same key, or with the same topic if they have no key
    HANDLER = "handler"  # all events; requires a single partition


class OnFailure(StrEnum):
    """The action for an event whose last attempt failed."""

    DEAD_LETTER = "dead_letter"  # store it in the group's dead letters, with the error
    SKIP = "skip"  # count it and move on
    BLOCK = "block"  # retry until it succeeds; later events with its key wait


@dataclass(frozen=True, slots=True)
class Problem:
    """One error in a configuration."""

    path: Path  # of the key, from the top of the file
    message: str
    suggestion: str | None = None  # the likely correct spelling

    def __str__(self) -> str:
        hint = f' (did you mean "{self.suggestion}"?)' if self.suggestion else ""
        return f"{'.'.join(str(part) for part in self.path)}: {self.message}{hint}"


class Rate(NamedTuple):
    """A number of starts per period."""

    starts: int
    period_ms: int

    def __str__(self) -> str:
        return f"{self.starts}/{RATE_UNITS.get(self.period_ms) or format_duration(self.period_ms)}"


def parse_rate(text: str) -> Rate:
    """Parse a rate such as `10/s` or `1/10m`, or raise `ValueError`."""
    with suppress(ValueError):
        rate = Rate(*split_rate(text))
        if rate.starts > 0 and rate.period_ms > 0:
            return rate
    raise ValueError(f'expected a rate such as "10/s", "100/m" or "5/h", got "{text}"')

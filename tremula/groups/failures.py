"""The failed attempts of an event, which are shown with its dead letter.

Until the event is finished they are kept by the side that redelivers it: the cluster for a
competing group, otherwise the owner of the partition. They are then stored with the dead letter, if
there is one, and so outlive the member.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from tremula.limits.events import FAILURES_BYTES_MAX, FAILURES_MAX
from tremula.values.arguments import is_count

REPORTED_SINCE: Final = 7
"""The entry version that introduced failure records."""


class Failure(NamedTuple):
    """One attempt. Its times are on the wall clock: the member's own, while the member keeps it."""

    number: int  # from 1
    started_ms: int | None
    ended_ms: int
    error: str
    log: str = ""  # the end of its output

    @property
    def size_bytes(self) -> int:
        """The size of its error and its log."""
        return sum(len(text.encode("utf-8", "replace")) for text in (self.error, self.log))


def with_failure(earlier: Sequence[Failure], newest: Failure) -> tuple[Failure, ...]:
    """Append a failure, and drop the oldest ones that exceed the limits."""
    kept = (*earlier, newest)[-FAILURES_MAX:]
    while len(kept) > 1 and size_of(kept) > FAILURES_BYTES_MAX:
        kept = kept[1:]
    return kept


def size_of(failures: Iterable[Failure]) -> int:
    """Return the total size of their errors and logs."""
    return sum(failure.size_bytes for failure in failures)


def to_wire(failures: Iterable[Failure], now_ms: int) -> list[list[Any]]:
    """Encode failures as `[number, took_ms | nil, age_ms, error, log]`.

    Ages do not depend on the member's clock being correct.
    """
    return [
        [
            each.number,
            None if each.started_ms is None else max(each.ended_ms - each.started_ms, 0),
            max(now_ms - each.ended_ms, 0),
            each.error,
            each.log,
        ]
        for each in failures
    ]


def parse(value: Any, wall_ms: int) -> tuple[Failure, ...] | None:
    """Parse the failures that a member reports. Returns None if they are malformed or too many."""
    if not isinstance(value, list | tuple) or len(value) > FAILURES_MAX:
        return None
    for each in value:
        if not isinstance(each, list | tuple) or len(each) != len(Failure._fields):
            return None
        number, took_ms, age_ms, error, log = each
        if not (
            is_count(number)
            and (took_ms is None or is_count(took_ms))
            and is_count(age_ms)
            and isinstance(error, str)
            and isinstance(log, str)
        ):
            return None
    found = tuple(
        [
            Failure(
                number, None if took_ms is None else wall_ms - age_ms - took_ms, wall_ms - age_ms,
                error, text,
            )
            for number, took_ms, age_ms, error, text in value
        ]
    )  # fmt: skip
    return found if size_of(found) <= FAILURES_BYTES_MAX else None

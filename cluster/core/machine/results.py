"""The results of applying an entry."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pubsub import log
from pubsub.apply import Terms
from tremula.values.rejection import Rejection

OnResults = Callable[[int, int, list[Any]], None]
"""Takes the index, the term and the results of an entry."""


@dataclass(slots=True)  # a frozen one takes three times as long to create
class Applied:
    """The outcome of one entry: the results for its callers, and the events for readers."""

    index: int
    term: int
    results: list[Any]  # one for each operation of the entry
    batch: log.Batch | None  # its events, if it made any
    shared_terms: Terms | None  # the search terms of the events, if they all have the same
    wall_ms: int  # the cluster's clock at this entry
    trimmed_to: int  # the newest event that this entry deleted or rewrote, or 0
    operations: int = 0  # each request of a series counts as one


class Each(list[Any]):
    """The results of one `each`, in its order."""


def without_messages(results: list[Any]) -> list[Any]:
    """Replace each rejection in `results` with its code."""
    return [
        result.code
        if result.__class__ is Rejection
        else without_messages(result)
        if result.__class__ is Each
        else result
        for result in results
    ]

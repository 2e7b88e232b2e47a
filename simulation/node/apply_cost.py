"""What applying an entry costs a node, as virtual time.

Nothing else happens on a node meanwhile: an entry that costs as much as an election timeout takes
the leader away. What counts is what SQLite counts, the same in each run: the steps of its virtual
machine (some ten for each row that is looked at) and the pages that it touches.

Prices are about those of a slow processor, with what Python does around each row.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

import apsw

from cluster.storage.storage import Storage
from simulation.violation import Violation

STEPS: Final = 1_000  # between two calls of SQLite
STEP_S: Final = 0.3e-6
PAGE_S: Final = 1e-6
ENTRY_S_MAX: Final = 0.25
"""What one entry may take: less than the shortest election timeout."""


def count(
    storage: Storage,
    spend: Callable[[float], None],
    keeping: Callable[[], AbstractContextManager[None]],
) -> None:
    """From now on what the storage applies takes time. `keeping` notes a Violation for the run."""
    apply = storage.apply

    def counted(index: int, term: int, command: bytes) -> list[object]:
        connection = storage.connect()
        steps = 0

        def more() -> bool:
            nonlocal steps
            steps += STEPS
            return False  # go on

        pages = -_pages(connection)
        connection.set_progress_handler(more, STEPS)
        try:
            results = apply(index, term, command)
            pages += _pages(storage.connect())
        finally:
            connection.set_progress_handler(None)
        seconds = steps * STEP_S + pages * PAGE_S
        if seconds > ENTRY_S_MAX:
            with keeping():
                raise Violation(f"entry {index} took {seconds:.3f} s to apply")
        spend(seconds)
        return results

    storage.apply = counted  # type: ignore[method-assign]


def _pages(connection: apsw.Connection) -> int:
    """Touched so far, in memory or not."""
    kinds = (apsw.SQLITE_DBSTATUS_CACHE_HIT, apsw.SQLITE_DBSTATUS_CACHE_MISS)
    return sum(connection.status(kind)[0] for kind in kinds)

"""The virtual time that a node spends applying an entry.

The node does nothing else meanwhile, so an entry that takes as long as the election timeout costs
the leadership. The cost comes from SQLite's deterministic counters: virtual machine steps (about
ten per row read) and pages touched. The rates approximate a slow processor, including Python's work
per row.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

import apsw

from cluster.core.storage.storage import Storage
from simulation.violation import Violation

STEPS: Final = 1_000  # between two progress callbacks
STEP_S: Final = 0.3e-6
PAGE_S: Final = 1e-6
ENTRY_S_MAX: Final = 0.25
"""The limit for one entry, which is below the shortest election timeout."""


def count(
    storage: Storage,
    spend: Callable[[float], None],
    keeping: Callable[[], AbstractContextManager[None]],
) -> None:
    """Charge time for each entry that the storage applies.

    `spend` advances the node's virtual time. `keeping` returns a context manager that records a
    Violation, so that it fails the whole run and not only this node.
    """
    apply = storage.apply

    def counted(index: int, term: int, command: bytes) -> list[object]:
        connection = storage.connect()
        steps = 0

        def more() -> bool:
            nonlocal steps
            steps += STEPS
            return False  # do not abort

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
    """Return the number of pages touched so far, cached or not."""
    kinds = (apsw.SQLITE_DBSTATUS_CACHE_HIT, apsw.SQLITE_DBSTATUS_CACHE_MISS)
    return sum(connection.status(kind)[0] for kind in kinds)

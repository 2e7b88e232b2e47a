"""Find the functions that rely on running in the same process as others."""

import queue
import threading
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

from tremula.runtime.loading.references import References

_LOCKS: Final = (
    type(threading.Lock()), type(threading.RLock()), threading.Barrier, threading.Condition,
    threading.Event, threading.Semaphore, queue.Queue, queue.SimpleQueue,
)  # fmt: skip


def uses_lock(found: References) -> bool:
    """Return whether a function coordinates with other threads, which a copy would not do."""
    return any(issubclass(type(each), _LOCKS) for each in found.objects)


def shared_globals(
    jobs: Mapping[str, References], hooks: Iterable[References]
) -> dict[str, list[str]]:
    """Return the names of the globals through which each job seems to exchange data with hooks."""
    shared: dict[str, set[str]] = {}
    for hook in hooks if jobs else ():
        for job_id, job in jobs.items():
            for variable in hook.globals.keys() & job.globals.keys():
                # If both assign it, each probably just initializes it on first use.
                is_passed = (variable in hook.assigned) != (variable in job.assigned)
                if is_passed or _is_state(job.globals[variable]):
                    shared.setdefault(job_id, set()).add(variable.name)
    return {job_id: sorted(names) for job_id, names in shared.items()}


def _is_state(value: object) -> bool:
    """A container that is empty after the import is no constant."""
    for kind in (dict, list, set, deque):
        if issubclass(type(value), kind):
            return kind.__len__(value) == 0  # type: ignore[arg-type]
    return issubclass(type(value), _LOCKS)

"""Let a worker run more async jobs than it has slots, up to `async_concurrency`.

A worker cannot choose which kind of job it gets next. So it claims a job only for a free slot,
where a sync one could start too, and an async job gives that slot back as it starts. Jobs therefore
start in the queue's order, and a backlog of sync jobs stays available to other workers.

That allows one job per slot in each round trip. A worker with only async functions claims further
ahead: by one job for each that has given its slot back, until a job keeps one.

With Django's ORM, each of these jobs may hold a database connection. The default limit is then
lower, and the queues of a worker share it: once it is used up, an async job keeps its slot.

This module does no I/O.
"""

from collections.abc import Collection, Hashable, Mapping
from typing import Final, NamedTuple

from tremula.client.api.jobs.options import DefaultConcurrency
from tremula.jobs.definition import Policy
from tremula.jobs.routes import Routes
from tremula.limits.events import ASYNC_CONCURRENCY_WITH_ORM
from tremula.runtime.project import SETTINGS, has_orm_limit, setting

OPTION: Final = "async_concurrency"


class SharedConcurrency(int):
    """A limit on async jobs that also applies to all queues of a worker together."""


class AsyncLimit(NamedTuple):
    """The limit on concurrent async jobs of a queue, and which jobs those are."""

    jobs_max: int
    is_async: Mapping[str | None, bool]  # for each function, by its job name or pattern


def is_explicit(environment: Mapping[str, str]) -> bool:
    """Return whether `async_concurrency` is set, and does not just have its default."""
    return bool(environment.get(SETTINGS[OPTION].variable))


def project_limit(environment: Mapping[str, str]) -> int:
    """Return `async_concurrency`, or its default for this project. Raises ValueError."""
    if has_orm_limit(environment):
        return SharedConcurrency(ASYNC_CONCURRENCY_WITH_ORM)
    value = setting(OPTION, environment)
    assert value is not None, "it has a default"
    return int(value)


def async_concurrency(concurrency: int, environment: Mapping[str, str]) -> int | None:
    """Return a worker's limit for async jobs, or None if its `concurrency` applies to them too.

    A `concurrency` that the user has chosen wins over the default of `async_concurrency`.
    """
    limit = project_limit(environment)
    applies = isinstance(concurrency, DefaultConcurrency) or is_explicit(environment)
    return limit if applies else None


class AsyncSlots:
    """Counts the running async jobs of a worker with this many slots."""

    def __init__(self, slots: int, of_all_queues: Collection[AsyncSlots] = ()) -> None:
        self.jobs_max: int | None = None
        self._of_all_queues = of_all_queues
        self._slots = slots
        self._is_async: Routes[bool] = Routes(())
        self._has_only_async = False
        self._running: dict[Hashable, bool] = {}  # whether each keeps its slot
        self._slotless = 0  # of those
        self._streak = 0  # the jobs that have given their slots back since one has kept it

    def set_limit(self, limit: AsyncLimit | None) -> None:
        """Apply a limit to the jobs that start from now on."""
        functions = {} if limit is None else limit.is_async
        self.jobs_max = None if limit is None else limit.jobs_max
        self._is_async = Routes(functions.items())
        # A default route beside named functions gets only the jobs that the worker does not know.
        named = [is_async for name, is_async in functions.items() if name is not None]
        self._has_only_async = bool(functions) and all(named or functions.values())
        self._streak = 0

    def limit_functions(self, policies: Mapping[str | None, Policy]) -> dict[str | None, Policy]:
        """Cap each async function, so that the cluster holds the jobs that would wait in a slot."""
        limited = dict(policies)
        for name, policy in policies.items():
            if self.jobs_max is not None and self._is_async.by_name.get(name):
                concurrency = min(policy.concurrency or self.jobs_max, self.jobs_max)
                limited[name] = policy._replace(concurrency=concurrency)
        return limited

    @property
    def usable_slots(self) -> int:
        """The worker's slots, without those in which jobs could only wait for the limit."""
        if self.jobs_max is not None and self._has_only_async:
            return min(self._slots, self.jobs_max)
        return self._slots

    @property
    def extra_jobs(self) -> int:
        """How many more jobs than its slots the worker may have started."""
        return min(self._slotless, self._extra_max)

    @property
    def extra_leases(self) -> int:
        """How many more jobs than its slots the worker may claim."""
        ahead = self._streak if self._has_only_async else 0
        return min(self._slotless + ahead, self._extra_max)

    @property
    def _extra_max(self) -> int:
        return max((self.jobs_max or 0) - self._slots, 0)

    def applies_to(self, job_name: str) -> bool:
        """Return whether there is a limit, and a job's function is async. Hot path."""
        return self.jobs_max is not None and bool(self._is_async.find(job_name))

    def is_full(self, job_name: str) -> bool:
        """Return whether a job must wait for the end of an async one."""
        has_capacity = self.jobs_max is None or len(self._running) < self.jobs_max
        return not has_capacity and self.applies_to(job_name)

    def start(self, attempt: Hashable, *, keeps_slot: bool) -> None:
        """Count an async job."""
        if isinstance(self.jobs_max, SharedConcurrency):
            keeps_slot |= sum(each._slotless for each in self._of_all_queues) >= self.jobs_max
        self._running[attempt] = keeps_slot
        if keeps_slot:
            self.stop_claiming_ahead()
        else:
            self._slotless += 1
            self._streak += 1

    def stop_claiming_ahead(self) -> None:
        self._streak = 0

    def end(self, attempt: Hashable) -> bool:
        """Stop counting a job of any kind. Return whether that frees a slot. Hot path."""
        keeps_slot = self._running.pop(attempt, True)
        if keeps_slot:
            return True
        self._slotless -= 1
        return self._slotless >= self._extra_max

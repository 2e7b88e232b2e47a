"""A model of which jobs a queue may deliver, and in what order (docs/reference/job-options.md).

The model in jobs.py calls `ModelQueue.fetch` with the jobs that the product delivered. It raises
Violation if one of them had to wait (`_blocker`), overtook another (`_check_order`), or if a job
that could start was left out.

Jobs start by priority, then by their tenant's turn (*round*), then by id. Every tenth start
reverses the priorities, so that none starves. Jobs with the same `key` run one at a time in order,
and a `concurrency_key` limits how many run at once. The product calls a job *held* while such a
limit blocks it. A *member* is a worker.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import takewhile
from math import inf
from typing import Any, Final

from simulation.violation import Violation

PRIORITIES: Final = ("critical", "high", "normal", "low")
DEFAULTS: Final = {
    "lease_ms": 30_000, "max_attempts": 5, "backoff_ms": None, "backoff_max_ms": None,
    "concurrency": 10_000, "keep_ms": 3_600_000, "losses_max": 3, "rate_jobs": 1, "rate_ms": 0,
}  # fmt: skip
"""The default queue options. Deliberately copied from the docs, not imported from the product."""
DEFAULT_BACKOFF_MS: Final = (1_000, 10_000, 60_000, 600_000)


@dataclass(slots=True)
class ModelJob:
    """The model's record of a job. A held job counts as ready."""

    id: int
    name: str
    payload: bytes
    options: dict[str, Any]
    queue: ModelQueue
    submitted_ms: int
    priority: str
    state: str = "scheduled"
    due_ms: int = 0  # steady clock: when it becomes ready or, once finished, is deleted
    ready_order: int = 0  # increases with each job that becomes ready
    round: int = 0  # in the round-robin between tenants
    attempt: int = 0
    losses: int = 0
    owns_key: bool = False  # it has started, so other jobs with its key wait for it
    is_cancelling: bool = False
    result: object = None
    error: str | None = None  # a substring of the last error
    progress: int | None = None
    log: str = ""
    former_queues: list[str] = field(default_factory=list)
    has_started: bool = False
    expiry_ms: float = inf  # on the steady clock, as the next two
    deadline_ms: float = inf
    latest_ms: int | None = None  # debouncing does not delay it beyond this

    @property
    def is_finished(self) -> bool:
        return self.state in ("completed", "dead", "cancelled")

    def option(self, name: str) -> Any:
        """Return the job's own option, or else that of its queue."""
        return self.options.get(name, self.queue.options.get(name))

    @property
    def bucket(self) -> tuple[str, int, int] | None:
        """The key and the rate that it shares with other jobs, if it has a rate."""
        if "rate_ms" not in self.options:
            return None
        key = self.options.get("rate_key", self.options.get("tenant", self.name))
        return key, self.options["rate_jobs"], self.options["rate_ms"]

    def shares(self, other: ModelJob, option: str) -> bool:
        """Return whether both jobs have this option, with the same value."""
        return option in self.options and self.options[option] == other.options.get(option)


class ModelQueue:
    """The jobs of one queue, its limits, and the rules for a fetch."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.options: dict[str, Any] = dict(DEFAULTS)
        self.jobs: dict[int, ModelJob] = {}
        self.is_paused = False
        self.started = 0
        self.worker_limits: dict[str, dict[str, int | None]] = {}  # by member and job name
        self._fetching: str | None = None  # the member, during its fetch
        self._members: dict[int, str] = {}  # the member that last leased each job
        self.steady_ms = 0
        self._starts: dict[tuple[str, int, int], list[int]] = {}  # start times, by rate bucket
        self._spent = Fraction(0)  # tokens used from the rate limit's bucket
        self._spent_ms = 0
        self._next_rounds: dict[str, dict[str, int]] = {}  # by priority and tenant
        self._shared_limits: set[str] = set()  # concurrency keys of jobs that have a key too

    def jobs_in_state(self, state: str) -> list[ModelJob]:
        """List the jobs in that state."""
        return [job for job in self.jobs.values() if job.state == state]

    def define(self, options: dict[str, Any]) -> None:
        """Change the named options; None stands for the default."""
        rate = self.options["rate_jobs"], self.options["rate_ms"]
        if "backoff_ms" in options:
            self.options["backoff_max_ms"] = None
        self.options |= {k: DEFAULTS[k] if value is None else value for k, value in options.items()}
        if rate != (self.options["rate_jobs"], self.options["rate_ms"]):
            self._spent = Fraction(0)

    def enqueue(self, job: ModelJob) -> None:
        """Make a job ready. A tenant gets one job into each round, from the current round on."""
        ready = self.jobs_in_state("ready")
        if (tenant := job.options.get("tenant")) is not None:
            rounds = [other.round for other in ready if other.priority == job.priority]
            if not rounds:
                self._next_rounds[job.priority] = {}
            next_rounds = self._next_rounds.setdefault(job.priority, {})
            job.round = max(min(rounds, default=0), next_rounds.get(tenant, 0))
            next_rounds[tenant] = job.round + 1
        if "key" in job.options and "concurrency_key" in job.options:
            self._shared_limits.add(job.options["concurrency_key"])
        job.ready_order = 1 + max((other.ready_order for other in ready), default=0)
        job.state = "ready"

    def limits(self, elapsed_ms: int) -> dict[str, int]:
        """Return how many more jobs each limit of the queue allows now."""
        limits = {
            "concurrency": max(0, self.options["concurrency"] - len(self.jobs_in_state("running")))
        }
        if self.is_paused:
            limits["pause"] = 0
        if self.options["rate_ms"]:
            rate = Fraction(self.options["rate_jobs"], self.options["rate_ms"])
            self._spent = max(Fraction(0), self._spent - (elapsed_ms - self._spent_ms) * rate)
            self._spent_ms = elapsed_ms
            limits["rate"] = int(self.options["rate_jobs"] - self._spent)
        return limits

    def fetch(
        self, member: str, jobs: Sequence[ModelJob], jobs_max: int, bytes_max: int, elapsed_ms: int
    ) -> None:
        """Start the jobs that a fetch delivered, and check that it chose the right ones."""
        self._fetching = member
        limits = self.limits(elapsed_ms) | {"batch size": jobs_max}
        if bytes_max == 1:  # only the first job may be larger than that
            limits["byte limit"] = 1
        for name, limit in limits.items():
            if len(jobs) > limit:
                raise Violation(f"queue {self.name} started {len(jobs)} jobs beyond its {name}")
        for position, job in enumerate(jobs):
            if (reason := self._blocker(job)) is not None:
                raise Violation(f"job {job.id} started although {reason}")
            self._check_order(job, is_tenth=(self.started + position) % 10 == 9)
            job.state, job.owns_key, job.attempt = "running", True, job.attempt + 1
            job.has_started = True
            self._members[job.id] = member
            if job.bucket:
                self._starts.setdefault(job.bucket, []).append(self.steady_ms)
        self.started += len(jobs)
        self._spent += len(jobs)
        if len(jobs) < min(limits.values()) and (startable := self.first_startable()):
            raise Violation(f"job {startable.id} could start, and a fetch left it waiting")
        self._fetching = None

    def first_startable(self, candidates: Sequence[ModelJob] | None = None) -> ModelJob | None:
        """Return the first ready job, or the first of the candidates, that no key blocks.

        This omits jobs that compete with a job that has both kinds of key, because the
        documentation does not say which of them goes first. It also omits jobs with a rate, which
        may wait for the timer: `job_views` covers those.
        """
        for job in self.jobs_in_state("ready") if candidates is None else candidates:
            is_shared = job.options.get("concurrency_key") in self._shared_limits
            if not is_shared and job.bucket is None and self._blocker(job) is None:
                return job
        return None

    def is_within_rate(self, job: ModelJob) -> bool:
        """Check that with one more start, no period has more than a burst above the rate."""
        if job.bucket is None:
            return True
        _, rate_jobs, rate_ms = job.bucket
        return all(
            count < rate_jobs + (self.steady_ms - start_ms) * rate_jobs // rate_ms
            for count, start_ms in enumerate(reversed(self._starts.get(job.bucket, [])), 1)
        )

    def version_ahead(self, job: ModelJob) -> ModelJob | None:
        """Return another version of a debounced job that must finish first, if there is one.

        Versions share a unique key. A job with a `key` is ordered by that key instead.
        """
        if job.latest_ms is None or "key" in job.options:
            return None
        for other in self.jobs.values():
            if other.latest_ms is None or other.is_finished or not job.shares(other, "unique_key"):
                continue
            if other.id < job.id or (job.has_started and other.state == "running"):
                return other
        return None

    def _is_worker_busy(self, job: ModelJob) -> bool:
        limit = self.worker_limits.get(self._fetching or "", {}).get(job.name)
        if limit is None:
            return False
        members = [self._members[j.id] for j in self.jobs_in_state("running") if j.name == job.name]
        return members.count(self._fetching or "") >= limit

    def _blocker(self, job: ModelJob) -> str | None:
        """Return why a job may not start."""
        if job.state != "ready":
            return f"it is {job.state}"
        if job.expiry_ms <= self.steady_ms:
            return "it has expired"
        if not self.is_within_rate(job):
            return "its rate is used up"
        if "concurrency_key" in job.options:
            running = [
                j.id for j in self.jobs_in_state("running") if job.shares(j, "concurrency_key")
            ]
            if len(running) >= job.options.get("concurrency", 1):
                return f"jobs {running} of its concurrency key are running"
        if self._is_worker_busy(job):
            return "its function is at its concurrency in that worker"
        if ahead := self.version_ahead(job):
            return f"job {ahead.id} is another version of it"
        if "key" not in job.options or job.owns_key:
            return None
        for other in self.jobs.values():
            if other.options.get("key") != job.options["key"]:
                continue
            if other.owns_key:
                return f"job {other.id} of its key has started and is unfinished"
            # a job that already waits for its concurrency key keeps its position
            keeps = "concurrency_key" in job.options and job.ready_order < other.ready_order
            is_waiting = other.state == "ready" and other.expiry_ms > self.steady_ms
            if is_waiting and other.id < job.id and not keeps:
                return f"job {other.id} of its key is ahead of it"
        return None

    def _check_order(self, job: ModelJob, *, is_tenth: bool) -> None:
        """Check that no other job should have started before this one."""
        sign = -1 if is_tenth else 1

        def rank(each: ModelJob) -> tuple[int, int, int]:
            return sign * PRIORITIES.index(each.priority), each.round, each.id

        # A concurrency key releases its held jobs by priority, also for a tenth job.
        ready = (
            j
            for j in self.jobs_in_state("ready")
            if not (is_tenth and "concurrency_key" in j.options)
        )
        ahead = takewhile(lambda each: rank(each) < rank(job), sorted(ready, key=rank))
        first = self.first_startable(list(ahead)) or job
        if first.priority != job.priority:
            rule = "every tenth job has the lowest priority" if is_tenth else "by priority"
        elif first.round != job.round:
            rule = "tenants take turns"
        elif first is not job:
            rule = "in order of submission"
        else:
            return
        raise Violation(f"job {job.id} started before job {first.id}: {rule}")

"""The jobs of a `FakeCluster`.

This models a job's states, delays, priority, retries, unique key and debounce, on the fake's clock.
It runs nothing: fake_worker.py calls `start` and `settle`. Time limits such as `expires` are not
modelled, so advancing the clock past one raises "not_supported".

A submission is a duplicate if an unfinished or recent job of its queue has the same unique key. Its
option `if_exists` then decides whether to return that job, reschedule it, cancel it in favour of
the new one, or refuse. A debounced job replaces the waiting one, up to `debounce_max` after the
first.
"""

import json
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from tremula.errors import Rejected
from tremula.events.publisher import job_content
from tremula.groups.failures import Failure
from tremula.jobs.backoff import JOB_RETRIES
from tremula.jobs.defaults import DERIVES_KEY, UNIQUENESS, with_defaults
from tremula.jobs.retention import RUN_HEADER, has_run_id, reused_id
from tremula.jobs.routes import Routes
from tremula.jobs.states import dropped_result_note, priority_of, rank_of
from tremula.jobs.unique_keys import derive_key
from tremula.jobs.validation import CANCEL, POLICY, REFUSE, REPLACE, RESCHEDULE, RETURN
from tremula.runtime.calls.outcomes import Outcome, Postponed, Succeeded
from tremula.testing.fake_log import FakeLog, unsupported
from tremula.workflows.entries import run_id_of

DEBOUNCE_FACTOR: Final = 10  # for the default of `debounce_max`
_WAITING: Final = ("scheduled", "ready")
_ONLY_AT_SUBMISSION: Final = (DERIVES_KEY, *UNIQUENESS, "delay_ms", "at_ms")
_FILTERS: Final = ("state", "name", "tenant", "unique_key")


class _Times(NamedTuple):
    """The times of a job on the fake's clock."""

    submitted_ms: int  # with debouncing, of the first job that it has replaced
    due_ms: int  # of its first attempt
    ready_ms: int  # of its next attempt


@dataclass(frozen=True, kw_only=True)
class SubmittedJob:
    """A snapshot of a job in a `FakeCluster`."""

    id: int  # the job ID
    queue: str  # the name of its queue
    name: str  # the job's name
    payload: bytes  # as it was sent; see `content`
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # the headers given at submission
    options: dict[str, Any]
    """As they are sent to a node, such as `{"delay_ms": 60000}`."""
    state: str
    """One of "scheduled", "ready", "running", "completed", "dead" and "cancelled"."""
    submitted_ms: int  # the Unix time of its submission
    started_ms: int | None = None  # the Unix time at which its last attempt started
    ended_ms: int | None = None  # the Unix time at which it ended
    attempt: int = 0  # the number of its last attempt, or 0 before the first
    result: str | bytes | None = None  # JSON or bytes
    failures: tuple[Failure, ...] = ()  # the failed attempts, each with `number` and `error`
    progress: int | None = None  # the percentage that it reported last
    log: str = ""  # the text that it logged
    output: tuple[Any, ...] = ()
    """The values and the text that its followers keep. Adjacent text is joined."""

    @property
    def run_id(self) -> str:
        """The id of its run, if the job is that of a workflow."""
        return run_id_of(self.name, self.id, self.options.get("unique_key"))

    def content(self) -> Any:
        """Return the decoded payload."""
        return job_content(self.payload, self.content_type)


class FakeJobs:
    """The methods that take a queue are requests, with the protocol's arguments and results."""

    def __init__(self, log: FakeLog) -> None:
        self.by_id: dict[int, SubmittedJob] = log.new_table()
        self._log = log
        self._times: dict[int, _Times] = log.new_table()
        self._defaults: dict[str, dict[str, dict[str, Any]]] = {}  # by queue, and name or pattern
        self._given: dict[int, dict[str, Any]] = {}  # the options as submitted, with their nulls
        self._batches: dict[int, int] = {}  # of output, by running job

    def define(self, queue: str, defaults: dict[str, dict[str, Any]]) -> None:
        """Register functions by name or pattern. Unfinished jobs get their options too."""
        self._defaults.setdefault(queue, {}).update(defaults)
        for job in list(self.by_id.values()):
            if job.queue == queue and job.ended_ms is None:
                found = self._defaults_of(queue, job.name)
                late = {name: found[name] for name in found.keys() - _ONLY_AT_SUBMISSION}
                options = with_defaults(self._given[job.id] | job.options, late, job.name, b"")
                self.update(job.id, options=_without_nulls(options))

    def _defaults_of(self, queue: str, name: str) -> dict[str, Any]:
        return Routes(self._defaults.get(queue, {}).items()).find(name) or {}

    def update(self, job_id: int, **changes: Any) -> SubmittedJob:
        self.by_id[job_id] = replace(self.by_id[job_id], **changes)
        return self.by_id[job_id]

    def start(self, job_id: int) -> SubmittedJob:
        attempt = self.by_id[job_id].attempt + 1
        self._batches.pop(job_id, None)
        self.update(job_id, log="", output=())
        return self.update(job_id, state="running", attempt=attempt, started_ms=self._log.wall_ms())

    def forget_finished(self, kept: int) -> None:
        finished = [job.id for job in self.by_id.values() if job.ended_ms is not None]
        for job_id in finished[:-kept]:
            del self.by_id[job_id], self._given[job_id], self._times[job_id]

    def due_times(self) -> list[int]:
        return [self._times[job.id].ready_ms for job in self._scheduled()]

    def apply_due(self) -> None:
        for job in self._scheduled():
            if self._times[job.id].ready_ms <= self._log.elapsed_ms:
                self.update(job.id, state="ready")

    def refuse_time_limits(self, elapsed_ms: int) -> None:
        """Raise if a node would have ended a waiting job by then."""
        for job in self.by_id.values():
            times = self._times[job.id]
            for name in ("expires", "deadline", "max_age") if job.state in _WAITING else ():
                start_ms = times.due_ms if name == "expires" else times.submitted_ms
                limit_ms = job.options.get(f"{name}_ms")
                if limit_ms is not None and start_ms + limit_ms <= elapsed_ms:
                    raise unsupported(f'passing the time limit "{name}" of the job {job.name}')

    def start_order(self, job: SubmittedJob) -> tuple[int, int]:
        """Sort by the end of the initial delay, if it is still running, and then by priority."""
        is_delayed = job.state == "scheduled" and job.started_ms is None
        return self._times[job.id].due_ms if is_delayed else 0, _rank(job)

    def _scheduled(self) -> list[SubmittedJob]:
        return [job for job in self.by_id.values() if job.state == "scheduled"]

    def submit(
        self,
        queue: str,
        name: str,
        payload: bytes,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        options: dict[str, Any] | None = None,
    ) -> list[Any]:
        job_id = self._log.revision + 1
        given = self._given[job_id] = options or {}
        options = _without_nulls(
            with_defaults(given, self._defaults_of(queue, name), name, payload)
        )
        delay_ms = options.get("delay_ms") or options.get("debounce_ms") or 0
        delay_ms = max(delay_ms, self._log.delay_until(options.get("at_ms", 0)))
        has_id = has_run_id(name, options, headers)
        headers = {
            each: text for each, text in (headers or {}).items() if each != RUN_HEADER
        } or None
        job = SubmittedJob(
            id=job_id,
            queue=queue,
            name=name,
            payload=payload,
            content_type=content_type,
            headers=headers,
            options=options,
            state="scheduled" if delay_ms else "ready",
            submitted_ms=self._log.wall_ms(),
        )
        due_ms = self._log.elapsed_ms + delay_ms
        self._times[job_id] = _Times(self._log.elapsed_ms, due_ms, due_ms)
        known = self._find_duplicate(job, name)
        if known is None and options.get("if_exists") in (REFUSE, REPLACE, CANCEL):
            known = self._find_duplicate(job, None)
        is_reused = known is not None and derive_key("", known.payload) != derive_key("", payload)
        if known is not None and has_id and is_reused and not options.get("if_exists"):
            raise Rejected("job_exists", reused_id(name, known.id))
        if known is not None and self._apply_if_exists(known, job):
            return [known.id, False]
        self.by_id[job_id] = job
        return [self._log.next_revision(self._log.trace.after(delay_ms)), True]

    def _find_duplicate(self, job: SubmittedJob, name: str | None) -> SubmittedJob | None:
        key = job.options.get("unique_key")
        if key is None:
            return None
        for known in reversed(self.by_id.values()):
            age_ms = self._log.elapsed_ms - self._times[known.id].submitted_ms
            holds_key = known.ended_ms is None or age_ms < job.options.get("unique_ms", 0)
            if name not in (None, known.name):
                continue
            if holds_key and (known.queue, known.options.get("unique_key")) == (job.queue, key):
                return known
        return None

    def _apply_if_exists(self, known: SubmittedJob, job: SubmittedJob) -> bool:
        """Apply `if_exists`, and return whether the known job takes the place of the new one."""
        is_debounced = job.options.get("debounce_ms") is not None
        if is_debounced and (known.started_ms is not None or "debounce_ms" not in known.options):
            return False
        if is_debounced:
            self._continue_debounce(known, job)
        if_exists = job.options.get("if_exists") or (REPLACE if is_debounced else RETURN)
        if if_exists == REFUSE:
            key = job.options["unique_key"]
            raise Rejected("job_exists", f'job {known.id} has the unique key "{key}"')
        if if_exists == RESCHEDULE and known.state in _WAITING:
            self.update(known.id, state=job.state)
            submitted_ms = self._times[known.id].submitted_ms
            self._times[known.id] = self._times[job.id]._replace(submitted_ms=submitted_ms)
            return True
        if if_exists == CANCEL or (if_exists == REPLACE and known.state in _WAITING):
            self.cancel(known.queue, [known.id])
        return if_exists == RETURN

    def _continue_debounce(self, known: SubmittedJob, job: SubmittedJob) -> None:
        first_ms = self._times[known.id].submitted_ms
        default_ms = DEBOUNCE_FACTOR * job.options["debounce_ms"]
        latest_ms = first_ms + job.options.get("debounce_max_ms", default_ms)
        if latest_ms <= self._log.elapsed_ms:
            raise unsupported("a duplicate of a job that still waits after its debounce_max")
        due_ms = min(self._times[job.id].due_ms, latest_ms)
        self._times[job.id] = _Times(first_ms, due_ms, due_ms)

    def has_older_version(self, job: SubmittedJob) -> bool:
        """Return whether a debounced job must wait for an unfinished one with its unique key."""
        return "debounce_ms" in job.options and any(
            other.options["unique_key"] == job.options["unique_key"]
            for other in self._in(job.queue)
            if other.id < job.id and other.ended_ms is None and "debounce_ms" in other.options
        )

    def cancel(
        self, queue: str, job_ids: list[int], grace_ms: int | None = None, children: bool = False
    ) -> int:
        jobs = [job for job in self._in(queue) if job.id in job_ids and job.ended_ms is None]
        if any(job.state == "running" for job in jobs):
            raise unsupported("cancelling a running job")
        for job in jobs:
            self.update(job.id, state="cancelled", ended_ms=self._log.wall_ms())
        return len(jobs)

    def show(self, queue: str, job_id: int, level: object = None) -> dict[str, Any]:
        return _describe(self._find(queue, job_id))

    def wait(self, queue: str, job_id: int, poll_ms: object = None) -> dict[str, Any]:
        job = self._find(queue, job_id)
        if job.ended_ms is None:
            raise unsupported("waiting for a job that run_jobs has not finished")
        error = job.failures[-1].error if job.failures else None
        if job.state == "completed" and job.result is None:
            error = dropped_result_note(job.log) or error
        return {"state": job.state, "result": job.result, "error": error}

    def listing(
        self, queue: str, filters: dict[str, Any] | None, after: int = 0, limit: int | None = None
    ) -> list[dict[str, Any]]:
        filters = dict(filters or {})
        tag = filters.pop("tag", None)
        if others := filters.keys() - _FILTERS:
            raise unsupported(f'the filter "{min(others)}"')
        jobs = self._in(queue)
        if key := filters.get("unique_key"):  # Django's results; describing every job is slow
            jobs = [job for job in jobs if job.options.get("unique_key") == key]
        rows = [_describe(job) for job in jobs if job.id > after]
        rows = [row for row in rows if tag is None or tag in row["tags"]]
        return [row for row in rows if filters.items() <= row.items()][:limit]

    def write_output(
        self, queue: str, job_id: int, token: int, step: str, start: int, batch: int, data: str
    ) -> bool:
        job = self._find(queue, job_id)
        if job.state != "running" or token != job.attempt:
            raise Rejected("fenced", f"the lease with token {token} has expired")
        if batch < self._batches.get(job_id, 0):
            return False
        self._batches[job_id] = batch + 1
        output = list(job.output)
        for item in json.loads(data):
            if isinstance(item, str) and output and isinstance(output[-1], str):
                output[-1] += item
            else:
                output.append(item)
        self.update(job_id, output=tuple(output))
        return True

    def settle(self, job: SubmittedJob, outcome: Outcome) -> None:
        """End the attempt of a running job."""
        if self._batches.pop(job.id, 0) and not isinstance(outcome, Succeeded):
            self.update(job.id, output=())
        if isinstance(outcome, Succeeded):
            self.update(
                job.id, state="completed", result=outcome.result, ended_ms=self._log.wall_ms()
            )
        elif isinstance(outcome, Postponed):
            self._schedule(job.id, outcome.delay_ms, attempt=job.attempt - 1)
        else:
            failure = Failure(job.attempt, job.started_ms, self._log.wall_ms(), outcome.error)
            retries = JOB_RETRIES.with_options(job.options)
            delay_ms = outcome.retry_in_ms
            if delay_ms is None:
                delay_ms = retries.backoff.delay_ms(job.id, job.attempt)
            self._schedule(job.id, delay_ms, failures=(*job.failures, failure))
            if outcome.final or retries.is_last(job.attempt):
                self.update(job.id, state="dead", ended_ms=self._log.wall_ms())

    def _schedule(self, job_id: int, delay_ms: int, **changes: Any) -> None:
        self.update(job_id, state="scheduled", **changes)
        self._times[job_id] = self._times[job_id]._replace(ready_ms=self._log.elapsed_ms + delay_ms)

    def _in(self, queue: str) -> list[SubmittedJob]:
        jobs = [job for job in self.by_id.values() if job.queue == queue]
        if not jobs:
            raise Rejected("unknown_queue", f'there is no queue "{queue}"')
        return jobs

    def _find(self, queue: str, job_id: int) -> SubmittedJob:
        for job in self._in(queue):
            if job.id == job_id:
                return job
        raise Rejected("unknown_job", f'queue "{queue}" has no job {job_id}')


def _without_nulls(options: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _rank(job: SubmittedJob) -> int:
    """The lowest rank runs first."""
    return rank_of(job.options.get("priority") or "normal")


def policy(job: SubmittedJob) -> dict[str, Any]:
    """Return the options that a worker receives."""
    return {name: job.options[name] for name in POLICY if job.options.get(name) is not None}


def _describe(job: SubmittedJob) -> dict[str, Any]:
    fields = {name: value for name, value in vars(job).items() if name not in ("options", "output")}
    return fields | {
        "priority": priority_of(_rank(job)),
        "tenant": job.options.get("tenant"),
        "order_key": job.options.get("key"),
        "unique_key": job.options.get("unique_key"),
        "tags": sorted(set(job.options.get("tags") or ())),
        "policy": policy(job),
        "failures": [failure._asdict() for failure in job.failures],
    }

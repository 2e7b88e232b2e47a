"""A model of the job lifecycle in docs/reference/jobs.md.

It covers submission, attempts, outcomes and operator commands.

`apply` gets each committed operation as a *step*, with its arguments and result, and raises
Violation if the product differs from the model. The order of deliveries is checked in dispatch.py,
leases in job_leases.py, and reads in job_views.py. A *unit* is the nested operations that commit
together, such as one job's effects.

A queue `q` is the consumer group `job.q`, and a worker is a *member* of it. The positional
arguments and results are:

    job.submit    [queue, name, payload, content type, headers, options] -> [id, is new]
    job.cancel    [queue, ids, grace_ms]
    job.change    [queue, ids, changes]
    job.move      [queue, ids, target queue]
    group.fetch   [group, member, jobs_max, bytes_max] -> [token, deadline, [[id, attempt], ...]]
    group.settle  [group, member, settlements, effects by job] -> the refused settlements
"""

from collections import Counter
from collections.abc import Callable, Iterable
from math import inf
from typing import Any, Final

import apsw

from simulation.node.models import AppliedStep, expect, job_views
from simulation.node.models.dispatch import DEFAULT_BACKOFF_MS, ModelJob, ModelQueue
from simulation.node.models.job_leases import JobLeases, backoff_ms
from simulation.violation import Violation
from tremula.events.event import JobData
from tremula.jobs import backoff

GRACE_MS: Final = 30_000
WAITING: Final = ("scheduled", "ready")
LOST: Final = "worker_lost"


class JobsModel:
    """Models the named queues, and ignores those of other workloads."""

    def __init__(self, names: Iterable[str]) -> None:
        self.queues = {name: ModelQueue(name) for name in names}
        self._groups = {f"job.{name}": queue for name, queue in self.queues.items()}
        self.leases = JobLeases()
        self._changed: dict[int, ModelJob] = {}  # by the current step
        self._events: list[tuple[str, str, int]] = []  # (kind, queue, id) of the current step
        self._by_queue: dict[str, Callable[[ModelQueue, AppliedStep], None]] = {
            "job.submit": self._submit, "job.cancel": self._cancel_all, "job.retry": self._retry,
            "job.change": self._change, "job.move": self._move, "job.note": self._report_progress,
            "queue.define": self._define, "job.define": self._register,
        }  # fmt: skip
        self._by_group: dict[str, Callable[[ModelQueue, AppliedStep], None]] = {
            "group.fetch": self._fetch, "group.settle": self._settle,
            "group.pause": self._pause, "group.resume": self._pause, "group.join": self._join,
        }  # fmt: skip

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if not (step.nested or step.name.startswith(("job.", "queue.", "group.", "lease."))):
            return
        self._changed, self._events = {}, []
        for queue in self.queues.values():
            queue.steady_ms = step.steady_ms
        self._run(step)
        if step.name == "queue.remove" and step.code is None and step.args[0] in self.queues:
            self._remove(step, connection)
        self.leases.follow_sessions(step)
        states = job_views.read_states(connection, self._groups)
        running = {job_id for job_id, state in states.items() if state == "running"}
        for job_id, lease in self.leases.expired(step, running):
            job = self._groups[lease.group].jobs[job_id]
            if lease.is_returned:
                self._snooze(job, 0, step)
            else:
                self._lose(job, step)
        job_views.check_states(step, states, self.queues.values())
        events = Counter(
            (
                event.topic.removeprefix("hooks.job."),
                event.data[JobData.QUEUE],
                event.data[JobData.ID],
            )
            for event in step.events
            if event.topic.startswith("hooks.job.") and event.data[JobData.QUEUE] in self.queues
        )
        expect(f"the job events of {step.name}", events, Counter(self._events))
        job_views.check_reads(connection, step, self._changed.values())
        self.leases.check_timer(connection)

    def _run(self, step: AppliedStep) -> None:
        target = step.args[0] if step.args else None
        if step.name in self._by_queue and target in self.queues:
            self._by_queue[step.name](self.queues[target], step)
        elif step.name in self._by_group and target in self._groups:
            if step.code is None:
                self._by_group[step.name](self._groups[target], step)
        elif step.name == "job.due":
            self._process_due(step)
        elif step.code is None:
            for unit in step.units():
                self._run_unit(unit)

    def _run_unit(self, unit: list[AppliedStep]) -> None:
        """Apply effects atomically."""
        if len(unit) == 1 or not any(step.code for step in unit):
            for step in unit:
                self._run(step)

    # --- producers ---

    def _submit(self, queue: ModelQueue, step: AppliedStep) -> None:
        _, name, payload = step.args[:3]
        given: dict[str, Any] = (step.args[5] if len(step.args) > 5 else None) or {}
        options = {key: value for key, value in given.items() if value is not None}
        delay_ms = options.get("delay_ms", max(0, options.get("at_ms", 0) - step.wall_ms))
        if_exists = options.get("if_exists", "return")
        existing = _unique_key_holder(queue, options, step.wall_ms, name)
        if existing is None and if_exists in ("refuse", "replace", "cancel"):
            existing = _unique_key_holder(queue, options, step.wall_ms, None)
        latest_ms = None
        if "debounce_ms" in options:
            if_exists, latest_ms = _debounce(existing, options, step.steady_ms)
            delay_ms = min(options["debounce_ms"], latest_ms - step.steady_ms)
        what = f"a submission with unique key {options.get('unique_key')} and {if_exists=}"
        expect(what, step.code, "job_exists" if existing and if_exists == "refuse" else None)
        if step.code is not None:
            return
        if existing is not None:
            waits = existing.state in WAITING
            if if_exists == "return" or (if_exists == "reschedule" and waits):
                expect(what, step.result, [existing.id, False])
                if if_exists == "reschedule":
                    self._reschedule(existing, delay_ms, step)
                return
            if if_exists == "cancel" or (if_exists == "replace" and waits):
                self._cancel(existing, GRACE_MS, step)
        expect(what, step.result, [step.result[0], True])
        priority = options.get("priority", "normal")
        job = ModelJob(step.result[0], name, payload, options, queue, step.wall_ms, priority)
        job.latest_ms = latest_ms
        job.expiry_ms = step.steady_ms + delay_ms + options.get("expires_ms", inf)
        job.deadline_ms = step.steady_ms + options.get("deadline_ms", inf)
        queue.jobs[job.id] = job
        self._emit("submitted", job)
        self._wait(job, delay_ms, step)

    # --- workers ---

    def _register(self, queue: ModelQueue, step: AppliedStep) -> None:
        """Record a worker's limit for each function. The workloads set no other options."""
        _, member, functions = step.args
        if step.code is None:
            limits = {each["name"]: each.get("concurrency") for each in functions}
            queue.worker_limits[member] = limits

    def _join(self, queue: ModelQueue, step: AppliedStep) -> None:
        queue.worker_limits.pop(step.args[1], None)

    def _fetch(self, queue: ModelQueue, step: AppliedStep) -> None:
        _group, member, jobs_max, bytes_max, *_ = step.args
        attempts = dict(step.result[2])
        if unknown := attempts.keys() - queue.jobs.keys():
            raise Violation(f"queue {queue.name} delivered jobs that are not in it: {unknown}")
        jobs = [queue.jobs[job_id] for job_id, _ in step.result[2]]
        queue.fetch(member, jobs, jobs_max, bytes_max, step.elapsed_ms)
        expect("the attempts of a fetch", attempts, {job.id: job.attempt for job in jobs})
        self.leases.grant(step, queue.options["lease_ms"])
        self._changed |= {job.id: job for job in jobs}

    def _settle(self, queue: ModelQueue, step: AppliedStep) -> None:
        group, member, settlements, listed_effects = step.args
        effects = dict(listed_effects)
        units = {unit[0].causation_id: unit for unit in step.units()}
        refused: list[tuple[int, str | None]] = []
        for job_id, token, verdict, argument in settlements:
            if not self.leases.is_valid(job_id, group, member, token, step.elapsed_ms):
                refused.append((job_id, "fenced"))
                continue
            job, lease = queue.jobs[job_id], self.leases[job_id]
            if verdict != "extend":
                del self.leases[job_id]
                unit = units.pop(job_id, []) if verdict == "ack" else []
                code = self._apply_verdict(job, verdict, argument, unit, step)
                if job.state == "completed":
                    applied = [[effect.name, effect.args] for effect in unit]
                    expect(f"the effects of job {job_id}", applied, effects.get(job_id, []))
                refused += [(job_id, code)] if code else []
            elif job.is_cancelling:
                refused.append((job_id, "cancelled"))
            else:
                lease.extend(step, argument or queue.options["lease_ms"])
        found = [(job_id, code) for job_id, code, _ in step.result]
        expect(f"refused settlements of {member}", sorted(found), sorted(refused))
        expect("effects of jobs that were not completed", list(units), [])

    def _apply_verdict(
        self,
        job: ModelJob,
        verdict: str,
        argument: Any,
        effects: list[AppliedStep],
        step: AppliedStep,
    ) -> str | None:
        """Apply a worker's final outcome. Return the error code if its effects were rejected."""
        self._run_unit(effects)
        code = next((effect.code for effect in effects if effect.code), None)
        if code is not None or verdict == "dead":
            self._dead_letter(job, code or argument, step)
        elif verdict == "ack":
            job.result = argument
            self._end(job, "completed", step)
        elif verdict == "nack":
            delay_ms, error = argument or (None, None)
            self._fail(job, error or "", delay_ms, step)
        else:
            self._snooze(job, argument, step)
        return code

    def _report_progress(self, queue: ModelQueue, step: AppliedStep) -> None:
        _, member, job_id, token, progress, text = step.args
        if not self.leases.is_valid(job_id, f"job.{queue.name}", member, token, step.elapsed_ms):
            expect(f"a note on job {job_id} without a lease is refused", bool(step.code), True)
            return
        job = self._changed[job_id] = queue.jobs[job_id]
        expect(f"whether job {job_id} continues", step.result, not job.is_cancelling)
        job.log += text
        job.progress = job.progress if progress is None else progress

    def _fail(self, job: ModelJob, error: str, delay_ms: int | None, step: AppliedStep) -> None:
        if delay_ms is None:
            delay_ms = _retry_delay_ms(job)
        is_last = job.attempt >= job.option("max_attempts")
        if job.is_cancelling or is_last or _is_too_old(job, step.wall_ms + delay_ms):
            self._dead_letter(job, error, step)
        else:
            job.error, job.log, job.progress = error, "", None
            self._wait(job, delay_ms, step)

    def _lose(self, job: ModelJob, step: AppliedStep) -> None:
        job.losses += 1
        if job.losses >= job.option("losses_max"):
            self._dead_letter(job, LOST, step)
        else:
            self._fail(job, LOST, None, step)

    def _snooze(self, job: ModelJob, delay_ms: int, step: AppliedStep) -> None:
        if job.is_cancelling:
            self._end(job, "cancelled", step)
        elif delay_ms and _is_too_old(job, step.wall_ms + delay_ms):
            self._dead_letter(job, "max_age", step)
        else:
            job.attempt -= 1
            self._wait(job, delay_ms, step)

    def _dead_letter(self, job: ModelJob, error: str, step: AppliedStep) -> None:
        job.error, job.log, job.progress = error, "", None
        self._end(job, "cancelled" if job.is_cancelling else "dead", step)

    # --- operators ---

    def _define(self, queue: ModelQueue, step: AppliedStep) -> None:
        if step.code is None and len(step.args) > 1:
            queue.define(step.args[1] or {})

    def _remove(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Check that a small queue is removed in one step, with all of its jobs."""
        name = step.args[0]
        expect(f"the jobs left in queue {name}", step.result, 0)
        for job_id in self.queues[name].jobs:
            if connection.execute("SELECT 1 FROM jobs WHERE id = ?", (job_id,)).get:
                raise Violation(f"job {job_id} outlived its queue")
        self.queues[name] = self._groups[f"job.{name}"] = ModelQueue(name)
        self.leases.forget_group(f"job.{name}")

    def _pause(self, queue: ModelQueue, step: AppliedStep) -> None:
        queue.is_paused = step.name == "group.pause"

    def _cancel_all(self, queue: ModelQueue, step: AppliedStep) -> None:
        grace_ms = GRACE_MS if step.args[2:] in ([], [None]) else step.args[2]
        jobs = self._find_jobs(queue, step)
        _expect_count(step, sum(self._cancel(job, grace_ms, step) for job in jobs))

    def _cancel(self, job: ModelJob, grace_ms: int, step: AppliedStep) -> bool:
        if job.is_finished or job.is_cancelling:
            return False
        if job.state == "running":
            job.is_cancelling = True
            lease = self.leases[job.id]
            lease.deadline_ms = min(lease.deadline_ms, step.elapsed_ms + grace_ms)
            self._emit("cancelling", job)
        else:
            self._end(job, "cancelled", step)
        return True

    def _retry(self, queue: ModelQueue, step: AppliedStep) -> None:
        jobs = [job for job in self._find_jobs(queue, step) if job.state in ("dead", "scheduled")]
        for job in jobs:
            if job.state == "dead":
                job.attempt = job.losses = 0
                job.expiry_ms = inf
            self._wait(job, 0, step)
        _expect_count(step, len(jobs))

    def _change(self, queue: ModelQueue, step: AppliedStep) -> None:
        jobs = [job for job in self._find_jobs(queue, step) if job.state in WAITING]
        _queue, _selection, changes, *_ = step.args
        for job in jobs:
            self._changed[job.id] = job
            job.priority = changes.get("priority", job.priority)
            if "delay_ms" in changes:
                self._reschedule(job, changes["delay_ms"], step)
        _expect_count(step, len(jobs))

    def _move(self, queue: ModelQueue, step: AppliedStep) -> None:
        if step.code == "unknown_queue":
            return
        target = self.queues[step.args[2]]
        jobs = [
            job
            for job in sorted(self._find_jobs(queue, step), key=lambda job: job.id)
            if job.state in (*WAITING, "dead") and job.queue is not target
        ]
        unfinished = [job for job in (*target.jobs.values(), *jobs) if not job.is_finished]
        clashes = any(
            job.shares(other, "unique_key")
            for job in jobs
            for other in unfinished
            if other is not job and not job.is_finished
        )
        expect("a move of unique jobs", step.code, "job_exists" if clashes else None)
        if clashes:
            return
        for job in jobs:
            if any(other.owns_key and job.shares(other, "key") for other in target.jobs.values()):
                job.owns_key = False
            job.former_queues.append(job.queue.name)
            target.jobs[job.id] = job.queue.jobs.pop(job.id)
            job.queue = target
            self._emit("moved", job)
            if job.state == "ready":
                self._wait(job, 0, step)
        _expect_count(step, len(jobs))

    def _find_jobs(self, queue: ModelQueue, step: AppliedStep) -> list[ModelJob]:
        """Find the jobs of a command, including those that were moved out of its queue."""
        return [
            job
            for job_id in dict.fromkeys(step.args[1])
            for home in self.queues.values()
            if (job := home.jobs.get(job_id)) and (home is queue or queue.name in job.former_queues)
        ]

    # --- transitions ---

    def _process_due(self, step: AppliedStep) -> None:
        now_ms = min(step.args[0], step.steady_ms)
        for queue in self.queues.values():
            for job in queue.jobs.values():
                self._cancel_if_overdue(job, now_ms, step)
            for job in sorted(queue.jobs.values(), key=lambda job: (job.due_ms, job.id)):
                if job.due_ms <= now_ms and job.state == "scheduled":
                    self._wait(job, 0, step)
                elif job.due_ms <= now_ms and job.state in ("completed", "cancelled"):
                    del queue.jobs[job.id]
                    self._changed.pop(job.id, None)

    def _cancel_if_overdue(self, job: ModelJob, now_ms: int, step: AppliedStep) -> None:
        has_expired = job.expiry_ms <= now_ms and job.state in WAITING
        if has_expired or (job.deadline_ms <= now_ms and not job.is_finished):
            is_expiry_first = has_expired and job.expiry_ms < job.deadline_ms
            job.error = "Expired" if is_expiry_first else "DeadlineExceeded"
            job.log, job.progress = "", None
            self._cancel(job, GRACE_MS, step)
        if job.deadline_ms <= now_ms:
            job.deadline_ms = inf

    def _reschedule(self, job: ModelJob, delay_ms: int, step: AppliedStep) -> None:
        job.owns_key = job.owns_key and job.attempt > 0  # a failed job keeps its position
        if job.expiry_ms != inf:
            job.expiry_ms = step.steady_ms + delay_ms + job.options["expires_ms"]
        self._wait(job, delay_ms, step)

    def _wait(self, job: ModelJob, delay_ms: int, step: AppliedStep) -> None:
        self._changed[job.id] = job
        job.state, job.due_ms = "scheduled", step.steady_ms + delay_ms
        if not delay_ms:
            job.queue.enqueue(job)

    def _end(self, job: ModelJob, state: str, step: AppliedStep) -> None:
        job.state, job.owns_key = state, False
        window_ms = job.submitted_ms + job.options.get("unique_ms", 0) - step.wall_ms
        job.due_ms = step.steady_ms + max(job.option("keep_ms"), window_ms)
        self._emit(state, job)

    def _emit(self, kind: str, job: ModelJob) -> None:
        self._changed[job.id] = job
        self._events.append((kind, job.queue.name, job.id))


def _unique_key_holder(
    queue: ModelQueue, options: dict[str, Any], wall_ms: int, name: str | None
) -> ModelJob | None:
    """Find the job that has the unique key of a submission, and its name if that is given."""
    if "unique_key" not in options:
        return None
    same = [j for j in queue.jobs.values() if j.options.get("unique_key") == options["unique_key"]]
    same = [job for job in same if name in (None, job.name)]
    unfinished = [job for job in same if not job.is_finished]
    recent = [job for job in same if wall_ms < job.submitted_ms + options.get("unique_ms", 0)]
    return max(unfinished or recent, key=lambda job: job.id, default=None)


def _debounce(existing: ModelJob | None, options: dict[str, Any], now_ms: int) -> tuple[str, int]:
    """Return what happens to the existing job, and the latest start of the submission."""
    if_exists = options.get("if_exists", "replace")
    if existing and existing.latest_ms and not existing.has_started:
        if now_ms < existing.latest_ms:
            return if_exists, existing.latest_ms
        if if_exists == "reschedule":
            return "return", now_ms
    return "keep", now_ms + options.get("debounce_max_ms", 10 * options["debounce_ms"])


def _retry_delay_ms(job: ModelJob) -> int:
    """Return the delay before a failed job's next attempt.

    Only the amount of jitter comes from the product, because the docs give just its range.
    """
    has_own = job.options.keys() & {"backoff_ms", "backoff_max_ms"}
    options = job.options if has_own else job.queue.options
    delays_ms, max_ms = options.get("backoff_ms"), options.get("backoff_max_ms")
    if max_ms is not None:
        longest_ms = min(max_ms, (delays_ms or DEFAULT_BACKOFF_MS)[0] * 2 ** (job.attempt - 1))
    elif delays_ms is None:
        longest_ms = backoff_ms(DEFAULT_BACKOFF_MS, job.attempt)
    else:
        return backoff_ms(delays_ms, job.attempt)
    delay_ms = backoff.with_jitter(longest_ms, job.id, job.attempt)
    if not longest_ms / 2 <= delay_ms <= longest_ms:
        raise Violation(f"jitter turns {longest_ms} ms into {delay_ms} ms")
    return delay_ms


def _is_too_old(job: ModelJob, wall_ms: int) -> bool:
    return "max_age_ms" in job.options and wall_ms > job.submitted_ms + job.options["max_age_ms"]


def _expect_count(step: AppliedStep, count: int) -> None:
    if step.code != "unknown_queue" or count:
        expect(f"the number of jobs that {step.name} changed", step.result, count)

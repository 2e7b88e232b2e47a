"""A backend for Django's tasks that runs each one inside `enqueue`, without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from django.db import connections

from tremula.django.backend import TremulaBackend
from tremula.django.worker import Worker
from tremula.effects import Effect
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.testing.fake_state import FakeState
from tremula.testing.fake_worker import JobAttempt

RESULTS_MAX: Final = 1_000  # that a process keeps
RUNS_MAX: Final = 100  # of one task, which may snooze forever

_state: Final = FakeState()  # Django creates a backend for each thread
_running: Final[ContextVar[tuple[str, ...]]] = ContextVar("running", default=())


class EagerBackend(TremulaBackend):
    """Takes the same `OPTIONS`. Time is skipped, so nothing waits for a delay or a retry."""

    def _outbox(self) -> None:
        """There is no relay, so `OUTBOX` acts like `ON_COMMIT`."""

    def _awaited_transaction(self) -> Any:
        """Disregard the transaction of a `TestCase`, which never commits."""
        alias = self.options.get("ON_COMMIT") or self.options.get("OUTBOX")
        blocks = connections[alias].atomic_blocks if alias else []
        return None if all(each._from_testcase for each in blocks) else connections[alias]

    def _request(self, name: str, arguments: Any) -> Any:
        return _state.execute(name, arguments)

    def _submit(self, effect: Effect, result: Any, announce: Callable[[int], None]) -> None:
        __tracebackhide__ = True
        with _state.lock:
            _state.forget_history(RESULTS_MAX)
            job_id, is_new = _state.execute(effect.name, _without_reservation(effect))
            job = _state.jobs.by_id[job_id]
        announce(job_id)
        if not is_new:
            return
        if job.state == "scheduled" and job.name in _running.get():
            _state.execute("job.cancel", [job.queue, [job_id]])  # it would repeat without end
        else:
            token = _running.set((*_running.get(), job.name))
            try:
                self._run(job_id, result.task)
            finally:
                _running.reset(token)
        result.refresh()

    def _run(self, job_id: int, task: Any) -> None:
        __tracebackhide__ = True
        worker = Worker("eager", self, task.queue_name, [task.module_path], is_inline=True)
        for _ in range(RUNS_MAX):
            with _state.lock:
                job = _state.jobs.start(job_id)
            attempt = JobAttempt(_state, lambda: self.client, job, task, worker.run_task)
            outcome = attempt.call()
            assert isinstance(outcome, Outcome), "an inline worker awaits the task itself"
            if attempt.settle(outcome, raise_errors=False).ended_ms is None:
                continue
            if isinstance(outcome, Failed) and self.options.get("EAGER_PROPAGATES"):
                raise outcome.cause or RuntimeError(outcome.error)
            return
        _state.execute("job.cancel", [job.queue, [job_id]])
        raise RuntimeError(f"{task.module_path} has not ended after {RUNS_MAX} runs")


def _without_reservation(submission: Effect) -> list[Any]:
    """A finished task must not keep its unique key, or one test would suppress the next's task."""
    arguments: list[Any] = list(submission.arguments)
    options = arguments.pop()
    return [*arguments, {name: options[name] for name in options if name != "unique_ms"}]

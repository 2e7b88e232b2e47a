"""A backend for Django's tasks that runs each one inside `enqueue`, without a cluster.

It keeps the jobs in the in-memory state of the fake cluster. A task that another one enqueues runs
at once, nested. If a task enqueues itself, directly or through others, the new call is postponed
until the outermost task has ended, or cancelled if it has a delay.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from tremula.client.blocking import BlockingClient
from tremula.django.backend import TremulaBackend
from tremula.django.worker import Worker
from tremula.effects import Effect, compare, items
from tremula.errors import Rejected
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.testing.fake_cluster import FakeCluster
from tremula.testing.fake_driver import direct_client
from tremula.testing.fake_log import WriteCause
from tremula.testing.fake_state import FakeState
from tremula.testing.fake_worker import CHAIN_JOBS_MAX, JobAttempt
from tremula.testing.local_cluster import LocalCluster
from tremula.values.read_sets import CHECK, CONFLICT, is_range

RESULTS_MAX: Final = 1_000  # that a process keeps
RUNS_MAX: Final = 100  # of one task, which may snooze forever


class _EnqueuedTask(NamedTuple):
    """An enqueued task."""

    backend: EagerBackend
    job_id: int
    result: Any
    chain: tuple[str, ...]  # the names of the tasks that have led to it, and its own
    postponed: list[_EnqueuedTask]  # shared with the outermost call, which runs them


_state: Final = FakeState()  # Django creates a backend for each thread
_client: Final = direct_client(_state)
_running: Final[ContextVar[_EnqueuedTask | None]] = ContextVar("running", default=None)


class _Attempt(JobAttempt):
    def commit(self, effects: Sequence[Effect], trace: WriteCause) -> None:
        """Write to the state that `EagerBackend.client` reads."""
        if LocalCluster._current:
            return _commit_to_node(LocalCluster._current.client, effects)
        state = FakeCluster._current._state if FakeCluster._current else _state
        with state.lock:
            state.commit(items(effects), WriteCause(source=trace.source))


def _commit_to_node(client: BlockingClient, effects: Sequence[Effect]) -> None:
    """Commit the effects of a job that the node does not know.

    A `txn` cannot contain the read set. So that is checked first, and the `txn` requires that its
    keys still have the revisions from before the check.
    """
    unchanged = []
    if effects and effects[0].name == CHECK:
        check, *effects = effects
        reads: Any = check.arguments[0]
        for key, expected in reads:
            if not is_range(expected):
                entry = client.get(key)
                revision = entry.mod_revision if entry else 0
                unchanged.append(compare(key, "mod_revision", "=", revision))
        client.request(CHECK, [reads])
    if effects and not client.txn(unchanged, effects).succeeded:
        raise Rejected(CONFLICT, "a key has changed since the task read it")


class EagerBackend(TremulaBackend):
    """Takes the same `OPTIONS`. Time is skipped, so nothing waits for a delay or a retry."""

    @property
    def client(self) -> BlockingClient:
        """The client of the open `FakeCluster` or `LocalCluster`, or else of keys in memory."""
        cluster = FakeCluster._current or LocalCluster._current
        return cluster.client if cluster else _client

    def _outbox(self) -> None:
        """There is no relay, so `OUTBOX` acts like `ON_COMMIT`."""

    def _awaited_database(self) -> Any:
        return self.options.get("ON_COMMIT") or self.options.get("OUTBOX")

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
        caller = _running.get()
        if caller is None:
            _run_chain(_EnqueuedTask(self, job_id, result, (job.name,), postponed=[]))
            return
        call = _EnqueuedTask(self, job_id, result, (*caller.chain, job.name), caller.postponed)
        if job.name not in caller.chain:
            _run(call)
        elif job.state == "scheduled":
            _cancel(job_id)  # it would repeat without end
            result.refresh()
        else:
            caller.postponed.append(call)  # recursion would overflow the stack

    def run_attempts(self, job_id: int, task: Any) -> None:
        __tracebackhide__ = True
        worker = Worker("eager", self, task.queue_name, [task.module_path], is_inline=True)
        for _ in range(RUNS_MAX):
            with _state.lock:
                job = _state.jobs.start(job_id)
            attempt = _Attempt(_state, lambda: self.client, job, task, worker.run_task)
            outcome = attempt.call()
            assert isinstance(outcome, Outcome), "an inline worker awaits the task itself"
            if attempt.settle(outcome, raise_errors=False).ended_ms is None:
                continue
            if isinstance(outcome, Failed) and self.options.get("EAGER_PROPAGATES"):
                raise outcome.cause or RuntimeError(outcome.error)
            return
        _cancel(job_id)
        raise RuntimeError(f"{task.module_path} has not ended after {RUNS_MAX} runs")


def _run_chain(first: _EnqueuedTask) -> None:
    """Run a task and the calls that it postpones. Depth first finds an endless chain soonest."""
    __tracebackhide__ = True
    waiting = [first]
    try:
        while waiting:
            chain = waiting[-1].chain
            if len(chain) > CHAIN_JOBS_MAX:
                raise RuntimeError(
                    f"{chain[-1]}: {CHAIN_JOBS_MAX} tasks in a row have each enqueued another"
                )
            _run(waiting.pop())
            waiting += reversed(first.postponed)
            first.postponed.clear()
    finally:
        for call in waiting + first.postponed:
            _cancel(call.job_id)


def _run(call: _EnqueuedTask) -> None:
    __tracebackhide__ = True
    token = _running.set(call)
    try:
        call.backend.run_attempts(call.job_id, call.result.task)
    finally:
        _running.reset(token)
    call.result.refresh()


def _cancel(job_id: int) -> None:
    _state.execute("job.cancel", [_state.jobs.by_id[job_id].queue, [job_id]])


def _without_reservation(submission: Effect) -> list[Any]:
    """A finished task must not keep its unique key, or one test would suppress the next's task."""
    arguments: list[Any] = list(submission.arguments)
    options = arguments.pop()
    return [*arguments, {name: options[name] for name in options if name != "unique_ms"}]

"""The handler host: the processes in which a node runs Python code, so that it cannot delay Raft.

The node supervises them as a worker does (`tremula.runtime.supervisor`). Hooks, veto rules and
built-in handlers share one process. Jobs have others, unless they declare `isolation="none"`.

A *template* process forks the children, which import the user's code and run it.
`run` keeps the template alive. One pool of children serves hooks and another serves jobs. Each
function has a *plan*, whose `placement` is its isolation: "none" means the hooks' process.

The main class has two roles. As a `Runner`, it takes attempts from the hook service. As an
`Observer`, it is notified by the pools when a child starts, dies or has to be replaced.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Final

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.requests import request_of
from hooks.attempts.runner import OnEnd, Runner, Stop, Tasks
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.python_settings import PythonSettings
from hooks.handlers.host_code import HostCode
from hooks.handlers.output_capture import OutputForwarder
from hooks.limits import HookLimits
from tremula.errors import unwrap_single
from tremula.jobs.definition import Policy
from tremula.runtime.api.context import Log
from tremula.runtime.api.key_reader import KeyReader, OnValues
from tremula.runtime.calls.hazard_reporter import OnHazard
from tremula.runtime.calls.outcomes import Outcome, Postponed, outcome_from_wire
from tremula.runtime.loading.plans import FunctionPlan
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.processes.process_tree import GRACE_S, KILL_WAIT_S, POLL_S, describe_status
from tremula.runtime.processes.resources import memory_file
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.runtime.supervisor.call import SupervisedCall
from tremula.runtime.supervisor.child import OVERLAP_ADVICE, TAINTED, Child, Observer
from tremula.runtime.supervisor.hook_pool import HookPool
from tremula.runtime.supervisor.job_pool import JobPool
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.settings import ProcessLimits
from tremula.runtime.supervisor.tainted import HOOK_WAIT_S_MAX
from tremula.runtime.supervisor.template import Template
from tremula.runtime.tasks.callback_result import CallbackResult
from tremula.values.hazards import Hazard, log_once

_NAME: Final = "main"  # in the log


class HostNotStarted(Exception):
    """The configured modules failed to load, or the interpreter failed to start."""


class _HostCall(SupervisedCall):
    """An attempt that a pool runs, possibly followed by a series of further events."""

    cancels_task = True

    def __init__(
        self,
        attempt: Attempt,
        request: AttemptRequest,
        on_end: OnEnd,
        pool: Pool,
        limits: HookLimits,
        on_hazard: OnHazard,
        key_reader: KeyReader | None,
    ) -> None:
        super().__init__(request, self._end)
        self.job_id = attempt.delivery.event.revision if attempt.is_job else None
        self.cancel_signal = attempt.cancel_signal
        self.has_overlap = attempt.is_job and attempt.handler.overlap
        self.output_max = limits.output_shown_bytes_max
        self.has_ended = False  # its code no longer runs
        self._attempt = attempt
        self._safe_until = -inf
        self._caller: OnEnd | None = on_end
        self._on_hazard = on_hazard
        self._key_reader = key_reader
        self._pool = pool
        self._limits = limits

    def safe_until(self) -> float:
        """Return when the job's code must have ended. This never moves to an earlier time.

        So a shortened lease only stops the job, and does not kill a process that other jobs share.
        """
        if self._attempt.safe_until is None:
            return inf
        self._safe_until = max(self._safe_until, self._attempt.safe_until())
        return self._safe_until

    def report(self, text: str, percent: int | None) -> None:
        super().report(text, percent)
        if self._attempt.job_output is not None:
            self._attempt.job_output(text, percent)

    def on_hazard(self, hazard: Hazard) -> None:
        self._on_hazard(hazard)

    def read_keys(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        if self._key_reader is None:
            return done(None)
        # A veto rule has no event whose state this node is known to have.
        self._key_reader(keys, is_local and not self._attempt.delivery.is_proposed, done)

    def on_advance(self, successes: Sequence[Any]) -> None:
        """Record the attempts of the series that the child has completed so far."""
        assert self._attempt.series is not None, "its request came from one"
        first, *others = successes
        outcomes = outcome_from_wire(first, self.output), *map(outcome_from_wire, others)
        self._attempt.series.advance(outcomes)

    def on_cut(self) -> None:
        """Return the events of the series that the child will not start to the hook service."""
        if self._caller is not None and self._attempt.series is not None:
            self._attempt.series.cut()

    def abandon(self) -> None:
        """Stop it without waiting. Another node may run it after the lease's margin."""
        if self._caller is not None:
            self._pool.stop(self, self._limits.host_grace_ms / 1000)
            self._notify(None)

    def _end(self, outcome: Outcome | None) -> None:
        self.has_ended = True
        self.on_end = _ignore  # without a reference cycle, the events are freed at once
        self._notify(outcome)

    def _notify(self, outcome: Outcome | None) -> None:
        caller, self._caller = self._caller, None
        if caller is not None:
            caller(outcome)


def _ignore(outcome: Outcome | None) -> None:
    pass


def _split_level(line: str) -> tuple[str, str]:
    """Return the level and the text of a printed line, which may be one of our own log records."""
    record = re.match(r"(WARNING|ERROR):tremula(?:\.[\w.]+)?:", line)
    return ("info", line) if record is None else (record[1].lower(), line[record.end() :])


class PythonRunner(Runner, Observer):
    """Runs Python handlers. Start `run` first."""

    hooks: HookPool
    _jobs: JobPool

    def __init__(
        self,
        code: HostCode,
        log: Log,
        on_hazard: OnHazard = log_once,
        key_reader: KeyReader | None = None,
    ) -> None:
        self.code = code
        self._key_reader = key_reader
        self._on_hazard = on_hazard
        self._log = log
        self._limits = code.limits
        self._output = OutputForwarder(log, _NAME, code.limits, split_level=_split_level)
        self._pools: list[Pool] = []
        self._is_wanted = trio.Event()
        self._is_running = True

    @property
    def restarts(self) -> int:
        """How many processes have died, or were killed for an attempt."""
        return sum(pool.restarts for pool in self._pools)

    @property
    def pid(self) -> int | None:
        """The process of the hooks."""
        return self.hooks.main.keeper.pid if self.hooks.main else None

    @property
    def startup_errors(self) -> Mapping[str, str]:
        """The errors of the start-up callbacks that are being retried, by callback."""
        return {name: text for each in self._ready() for name, text in each.startup_errors.items()}

    async def run(
        self,
        on_demand: bool = False,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Keep the processes running until cancelled.

        Raises HostNotStarted if the first start fails, because that indicates a bad configuration.
        A host without user code can start `on_demand` instead, and then retries.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._open_pools(nursery)
                if on_demand:
                    task_status.started()
                    await self._is_wanted.wait()
                with memory_file("tremula-code") as saved:
                    await self._keep_loaded(None if on_demand else task_status, saved.fileno())
        except BaseExceptionGroup as group:
            raise unwrap_single(group) from None
        finally:
            self._is_running = False

    async def shut_down(self) -> None:
        """Run the shut-down callbacks in all processes. Call this after the last attempt.

        The hooks' process is the last, so that a job's process cannot overwrite what it saves.
        """
        if self._pools:
            if self.hooks.template is not None:
                await self.hooks.template.dismiss_spares()
            await self._close(self._jobs)
            await self._close(self.hooks)

    async def _close(self, pool: Pool) -> None:
        with trio.move_on_after(self._limits.host_callbacks_ms_max / 1000):
            return await pool.close()
        self._log.warning("shut-down callbacks exceeded host_callbacks_max", host=_NAME)
        pool.kill()
        with trio.move_on_after(KILL_WAIT_S):
            await pool.close()

    def _open_pools(self, nursery: trio.Nursery) -> None:
        limits = self._limits
        for_hooks = ProcessLimits(
            grace_s=limits.host_grace_ms / 1000,
            start_s_min=(limits.host_start_ms_max + limits.host_callbacks_ms_max) / 1000,
            restart_s_first=limits.host_restart_ms_first / 1000,
            restart_s_max=limits.host_restart_ms_max / 1000,
            exit_s_max=limits.host_callbacks_ms_max / 1000,
            threads_s_max=0,
            frame_bytes_max=limits.host_frame_bytes_max,
        )
        for_jobs = replace(
            for_hooks,
            grace_s=GRACE_S,
            shared_max=0,
            alone_max=limits.job_processes_max - 1,
            saves_processes=True,
        )
        self.hooks = HookPool(for_hooks, nursery, self)
        self._jobs = JobPool(for_jobs, nursery, self)
        self._pools = [self.hooks, self._jobs]

    async def _keep_loaded(self, starting: trio.TaskStatus[None] | None, saved: int) -> None:
        """Start the template, and restart it when it exits. Report the first start."""
        while True:
            delay_ms = self._limits.host_restart_ms_first
            try:
                async with self.code.loaded(self._output, saved) as template:
                    first, other = self._pools_in_order(template)
                    other.use(template)
                    await first.switch_to(template)
                    for warning in template.warnings:
                        self._log.warning("declare how the code runs", reason=warning)
                    if starting is not None:
                        starting.started()
                        starting = None
                    await template.process.wait()
            except (WorkerError, OSError) as error:
                self._log.error("handler host not started", host=_NAME, reason=str(error))
                if starting is not None:
                    raise HostNotStarted(str(error)) from None
                delay_ms = self._limits.host_restart_ms_max
            finally:
                for pool in self._pools:
                    pool.template = None
                    pool.kill()  # without their parent, they are strays of the node
            await trio.sleep(delay_ms / 1000)

    def _pools_in_order(self, template: Template) -> tuple[Pool, Pool]:
        """Return the pool that gets a process now, and the one that waits for an attempt."""
        plans = template.plan_by_route.values()
        if plans and all(each.placement != "none" for each in plans):
            return self._jobs, self.hooks
        return self.hooks, self._jobs

    def _ready(self) -> list[Child]:
        return [child for pool in self._pools for child in pool.children if child.is_ready]

    # --- Runner ---

    def job_policy(self, attempt: Attempt) -> Policy:
        _, handler_id = request_of(attempt).route
        found = (each.policy for each in self.code.functions if each.handler_id == handler_id)
        return Policy(*next(found, ()))

    def plan_of(self, function_id: str | None) -> FunctionPlan | None:
        return self.code.plan_of(function_id)

    def problem_of(self, handler: HandlerDefinition) -> str | None:
        """Return why a handler's attempts wait: its process or a start-up callback has failed."""
        code = handler.settings
        plan = self.plan_of(code.handler_id) if isinstance(code, PythonSettings) else None
        if plan is None:
            return None
        pool = self.hooks if plan.placement == "none" else self._jobs
        if pool is self._jobs and not pool.can_start:
            return "its process does not start; see the node's log"
        # The exception is left out, because reading a problem needs no access to data.
        failed = [name for child in pool.children for name in child.startup_errors]
        return f"it waits for @on_startup {failed[0]}; see the node's log" if failed else None

    def prepare(self) -> None:
        """Start a host that would otherwise wait for its first attempt."""
        self._is_wanted.set()

    def awaits_shutdown(self, handler: HandlerDefinition) -> bool:
        code = handler.settings
        plan = self.plan_of(code.handler_id) if isinstance(code, PythonSettings) else None
        return plan is not None and plan.placement == "none" and self.hooks.awaits_shutdown

    def is_stalled(self, handler: HandlerDefinition) -> bool:
        return self.hooks.is_stalled(handler.name) or self.problem_of(handler) is not None

    def recall(self, handler: HandlerDefinition) -> None:
        self.hooks.recall(handler.name)

    async def wait_ready(self) -> None:
        """Wait for a limited time while the process of the hooks is being replaced."""
        until = trio.current_time() + HOOK_WAIT_S_MAX
        while self.hooks.is_replacing and trio.current_time() < until:  # noqa: ASYNC110 - rare
            await trio.sleep(POLL_S)

    async def execute(self, attempt: Attempt) -> Outcome:
        result: CallbackResult[Outcome | None] = CallbackResult()
        call = self._start(attempt, result.set)
        try:
            return await result.wait() or Postponed()
        finally:
            call.abandon()
            if attempt.is_job and not call.has_ended:
                await self._wait_for_end(call)

    async def _wait_for_end(self, call: _HostCall) -> None:
        """Keep a stopped job leased while its code runs, or its next attempt could overlap it."""
        with trio.move_on_after(self._limits.host_grace_ms / 1000 + KILL_WAIT_S, shield=True):
            while self._is_running and not call.has_ended:  # noqa: ASYNC110 - it is rare
                await trio.sleep(POLL_S)

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        return self._start(attempt, on_end).abandon

    def _start(self, attempt: Attempt, on_end: OnEnd) -> _HostCall:
        """Pass an attempt to the pool for hooks, or to that for jobs. Hot path."""
        self._is_wanted.set()
        is_job = attempt.is_job and attempt.delivery.is_job  # not an event that has become one
        request = request_of(attempt)
        _, function_id = request.route
        plan = self.code.plan_of(function_id) if is_job else None
        pool = self.hooks if plan is None or plan.placement == "none" else self._jobs
        call = _HostCall(
            attempt, request, on_end, pool, self._limits, self._on_hazard, self._key_reader
        )
        if plan is not None:
            call.placement = plan.placement
        pool.start(call)
        return call

    # --- Observer ---

    def on_refusal(self, reason: str) -> None:
        self._log.error("handler host cannot load the code", host=_NAME, reason=reason)

    def on_failed_start(self, allowed_s: float) -> None:
        self._log.error("handler host not started", host=_NAME, reason="see the error above")

    def on_death(self, child: Child) -> None:
        if child.is_ready:
            self._log.warning(
                "handler host died",
                host=_NAME,
                status=describe_status(child.keeper.status),
                attempts=len(child.calls),
                killed=child.was_killed,
            )

    def on_taint(self, child: Child) -> None:
        self._log.warning("handler host is replaced", host=_NAME, reason=TAINTED)

    def on_shutdown_wait(self, callbacks: str) -> None:
        self._log.warning(
            "hooks wait for the old handler host to shut down",
            host=_NAME,
            callbacks=callbacks,
            advice=OVERLAP_ADVICE,
        )

    def on_log(self, level: str, message: str, fields: dict[str, object]) -> None:
        self._output.write(level, message, fields)

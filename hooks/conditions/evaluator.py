"""Keep conditions and schemas from blocking the event loop (docs/adr/0030).

Cheap evaluations run in the loop, in time slices. Costly ones run in a worker process, because the
CEL and JSON Schema libraries hold the GIL. The worker starts with the first costly evaluation and
stops when idle.

A caller first tries `Evaluation.run(inline=True)`. If that raises `TooCostly`, the caller passes
the evaluation to `Evaluator.evaluate`. A real node uses the subclass `WorkerEvaluator`.
"""

import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Final

import trio

from hooks.conditions.condition import ConditionFailed
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.variables import TooCostly
from hooks.system_ports import Spawn
from hooks.worker_process import WorkerProcess
from tremula.runtime.api.context import Log

SLICE_S: Final = 0.005  # continuous evaluation in the event loop; heartbeats are 50 ms apart
EVALUATION_CPU_S_MAX: Final = 10.0  # per evaluation in the worker; others wait meanwhile
WORKER_IDLE_S: Final = 300.0
RESTART_DELAY_S: Final = 1.0
_WORKER: Final = "hooks.conditions.worker_main"


class TimeSlice:
    """The time that evaluations may still take before other tasks get to run."""

    def __init__(self) -> None:
        self.left_s = SLICE_S
        self._lock = trio.Lock()

    @cached_property
    def clock(self) -> Callable[[], float]:
        """The function behind `trio.current_time`, which is twice as fast when called directly."""
        return trio.lowlevel.current_clock().current_time

    def renew(self) -> None:
        """Start a new slice. The caller knows that other tasks have run."""
        self.left_s = SLICE_S

    async def wait(self) -> None:
        """Wait for a new slice. However many tasks wait, one continues per loop iteration."""
        async with self._lock:
            self.renew()


class Evaluator:
    """Runs costly evaluations in the calling task. The simulator has no processes."""

    async def run(self) -> None:
        """Serve `evaluate` until cancelled."""

    async def evaluate(self, evaluation: Evaluation) -> None:
        """Run an evaluation that raised TooCostly, and set its result."""
        await trio.sleep(SLICE_S)  # let the state advance, as it would with a real worker
        evaluation.run()


async def find_schema_problem(evaluator: Evaluator, text: str) -> str | None:
    """Return what is wrong with a schema, without compiling a slow one in the event loop."""
    check = Evaluation(EvaluationKind.SCHEMA_PROBLEM, text)
    try:
        check.run(inline=True)
    except TooCostly:
        await evaluator.evaluate(check)
    if isinstance(check.result, ConditionFailed):
        return f"cannot be compiled: {check.result.text}"
    return None if check.result is None else str(check.result)


class WorkerEvaluator(Evaluator):
    """Runs costly evaluations in a worker process, in the order of their arrival."""

    def __init__(self, spawn: Spawn, environment: Mapping[str, str], log: Log) -> None:
        self._spawn = spawn
        self._environment = environment
        self._log = log
        self._process: WorkerProcess | None = None
        # Unbuffered: the evaluation of a cancelled caller leaves the queue.
        self._send, self._receive = trio.open_memory_channel[tuple[Evaluation, trio.Event]](0)

    async def evaluate(self, evaluation: Evaluation) -> None:
        """Wait for the worker to set the result, which is ConditionFailed beyond its limits."""
        done = trio.Event()
        await self._send.send((evaluation, done))
        await done.wait()

    async def run(self) -> None:
        """Pass evaluations to the worker until cancelled, and stop the worker when it is idle."""
        try:
            while True:
                idle_s = WORKER_IDLE_S if self._process else float("inf")
                with trio.move_on_after(idle_s) as idle:
                    evaluation, done = await self._receive.receive()
                if idle.cancelled_caught:
                    await self._stop()
                else:
                    await self._evaluate(evaluation)
                    done.set()
        finally:
            await self._stop()

    async def _evaluate(self, evaluation: Evaluation) -> None:
        """Try twice, because the worker may have been killed or be out of memory from earlier
        work."""
        wire = evaluation.delivery and evaluation.delivery.to_wire()
        request = evaluation.kind, evaluation.text, wire, EVALUATION_CPU_S_MAX
        for _ in range(2):
            self._process = self._process or await self._start()
            with suppress(trio.BrokenResourceError):
                failed, result, evaluation.cpu_s = await self._process.exchange(request)
                evaluation.result = ConditionFailed(result) if failed else result
                return
            status = await self._stop()
            self._log.warning("the evaluation worker was terminated", status=status)
            if status == -signal.SIGPROF:
                reason = f"it takes more than {EVALUATION_CPU_S_MAX:g} s of CPU time"
                break
        else:
            reason = "it needs too much memory or crashes the evaluation worker"
        evaluation.result, evaluation.cpu_s = ConditionFailed(reason), EVALUATION_CPU_S_MAX

    async def _start(self) -> WorkerProcess:
        """Start a worker, retrying until it works. A failure to spawn must not become a result."""
        while True:
            try:
                return await WorkerProcess.start(_WORKER, self._spawn, self._environment)
            except OSError as error:
                self._log.error("cannot start the evaluation worker", reason=str(error))
                await trio.sleep(RESTART_DELAY_S)

    async def _stop(self) -> int | None:
        """Terminate the worker, if there is one, and return its exit status."""
        process, self._process = self._process, None
        return None if process is None else await process.stop()

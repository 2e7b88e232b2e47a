"""The sync steps that have timed out or were interrupted, but whose threads still run.

Such a step may yet take effect. So its run starts nothing and keeps its lease, until either the
thread or its process has ended.

A step first gets `GRACE_S` to finish. Then `thread.stop` raises an exception in its thread.
If that fails too, because the thread is blocked in a call, the attempt reports that it is stuck. A
supervised worker then kills the process.
"""

from math import inf
from typing import Final, NamedTuple

from tremula.runtime.calls.logs import CURRENT, log
from tremula.workflows.runtimes.base import RunningStep, Runtime
from tremula.workflows.runtimes.step_thread import StepThread
from tremula.workflows.runtimes.supervision import SupervisedChannel

GRACE_S: Final = 10.0  # how long a step that its run has left behind may take to end by itself


class _LeftStep(NamedTuple):
    name: str
    grace_ends_at: float


class LeftSteps:
    """The threads that the steps of one attempt have left running."""

    def __init__(self, runtime: Runtime, job_id: int) -> None:
        self._runtime = runtime
        self._job_id = job_id
        self._steps: dict[StepThread, _LeftStep] = {}
        self._has_grace = True

    @property
    def are_running(self) -> bool:
        """Whether the thread of any of these steps is still running. Hot path."""
        # The worker may ask from another thread, so the steps are copied.
        return bool(self._steps) and not all(each.ended.done() for each in list(self._steps))

    def add(self, name: str, step: RunningStep) -> None:
        if step.thread is None:
            return
        self._steps.setdefault(step.thread, _LeftStep(name, self._runtime.now() + GRACE_S))
        if not self._has_grace:
            step.thread.stop()

    def stop_now(self) -> None:
        """Stop the threads, also those that are added later, without a grace period."""
        self._has_grace = False
        for thread in list(self._steps):
            thread.stop()

    async def wait_for_grace(self) -> None:
        """Wait for the threads, and stop each one that outlasts its grace period."""
        for thread, step in list(self._steps.items()):
            await self._runtime.join(thread, step.grace_ends_at - self._runtime.now())
            if thread.ended.done():
                self._steps.pop(thread, None)
            else:
                thread.stop()

    async def wait_for_end(self) -> None:
        """Call this only when the attempt has nothing else to do, because it may be killed."""
        await self.wait_for_grace()
        if not self._steps:
            return
        for step in self._steps.values():
            log.error(
                'run %d cannot continue until step "%s" or its process has ended. The step is'
                " blocked in a call: give that call a timeout of its own",
                self._job_id,
                step.name,
            )
        self.report_if_running()
        for thread in list(self._steps):
            await self._runtime.join(thread, inf)

    def report_if_running(self) -> None:
        """Let the worker keep the job until the threads or their process have ended."""
        context = CURRENT.get()
        if self.are_running and context is not None and isinstance(context.job, SupervisedChannel):
            context.job.report_stuck(lambda: self.are_running)

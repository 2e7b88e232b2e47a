"""Hand a worker's hooks from one version of the code to the next, without repeating an event.

Each version has a *template*, which forks its processes, and a `HookWorker` with its own
session at a node. On a reload the new version attaches first. Once it gets events, the old one
*drains*: it finishes its running attempts, and takes no more. If the cluster refuses a hook of the
new version, the old one stays.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from math import inf
from typing import Final

import trio

from tremula.runtime.calls.logs import log
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.processes.process_tree import describe_status
from tremula.runtime.supervisor.child import Child, Observer
from tremula.runtime.supervisor.hook_pool import HookPool
from tremula.runtime.supervisor.settings import ProcessLimits
from tremula.runtime.supervisor.template import Template
from tremula.worker.hook_worker import HookWorker
from tremula.worker.program import WorkerProgram
from tremula.worker.restarts import HOOKS

GRACE_S_MAX: Final = 1.0  # after a timeout, because the other hooks wait for their shared process


class _DeathLog(Observer):
    def on_death(self, child: Child) -> None:
        if len(child.calls) > 1:
            log.warning(
                "the hooks' process ended during %d attempts (%s); they run again, one at a time"
                " unless it is known which was at fault",
                len(child.calls),
                describe_status(child.keeper.status),
            )


class HookVersions:
    """Closes each template when its hooks have drained: until then they may need a new process."""

    def __init__(
        self,
        program: WorkerProgram,
        limits: ProcessLimits,
        nursery: trio.Nursery,
        on_error: Callable[[WorkerError], None],
    ) -> None:
        self.workers: list[HookWorker] = []  # including those that start or drain
        self._current: HookWorker | None = None
        self._program = program
        self._limits = replace(limits, grace_s=min(limits.grace_s, GRACE_S_MAX))
        self._nursery = nursery
        self._on_error = on_error

    @asynccontextmanager
    async def switch_to(self, template: Template) -> AsyncIterator[None]:
        """Replace the current version, unless the block raises. Raises WorkerError."""
        old = self._current
        new = HookWorker(template, HookPool(self._limits, self._nursery, _DeathLog()))
        self.workers.append(new)
        # Require the cluster's decision only if the code has no jobs, or the old version ran
        # hooks. Otherwise the hooks may all be meant for the nodes, and must not stop the jobs.
        depends_on_hooks = not template.routes or bool(old and old.accepted)
        try:
            if depends_on_hooks and template.hooks:
                await new.pool.switch_to(template)
                self._start(new)
                await new.decided.wait()
                _check_refusals(new, old)
            if old is not None:  # the block gives the new code to queues that already run
                self._start(new)
                await new.wait_started()
            yield
        except BaseException:
            new.drain(inf)
            self._nursery.start_soon(self._close, new)
            raise
        finally:
            self._start(new)
        self._current = new
        if old is not None:
            self._nursery.start_soon(self._replace, old, new)

    async def wait_started(self) -> None:
        if self._current is not None:
            await self._current.wait_started()

    def drain(self, stop_at: float) -> None:
        for worker in self.workers:
            worker.drain(stop_at)

    async def wait_drained(self) -> None:
        for worker in list(self.workers):
            await worker.ended.wait()

    def problem(self) -> str | None:
        return self._current.problem() if self._current else None

    def _start(self, worker: HookWorker) -> None:
        if not worker.is_launched:
            worker.is_launched = True
            if worker.template.hooks and (record := worker.template.record):
                record.add_session(HOOKS, worker.secret.hex())
            self._nursery.start_soon(self._run, worker)

    async def _run(self, worker: HookWorker) -> None:
        try:
            await worker.run(self._program.connection_of(None))
        except WorkerError as error:
            if worker is self._current:
                self._on_error(error)

    async def _replace(self, old: HookWorker, new: HookWorker) -> None:
        """Drain and close the old version, once the new one gets events."""
        for name in sorted(old.accepted - new.template.hooks.keys()):
            log.warning('the new code has no hook "%s"', name)
        if old.accepted:
            await new.started.wait()
        old.drain(inf)
        await self._close(old)
        if old.accepted:
            log.info("the old code has finished its events")

    async def _close(self, worker: HookWorker) -> None:
        await worker.ended.wait()
        await worker.template.dismiss_spares()
        await worker.pool.close()
        await worker.template.aclose()
        self.workers.remove(worker)


def _check_refusals(new: HookWorker, old: HookWorker | None) -> None:
    """Raise WorkerError if the cluster has refused hooks that the new version needs.

    The reason "on_nodes" is expected: it means that the nodes run that hook themselves.
    """
    if old is not None:
        for name, reason, _ in new.refusals.values():
            if reason != "on_nodes" and name not in old.refusals:
                raise WorkerError(f'the old code stays, because the hook "{name}" was refused')
    if not (new.accepted or new.template.routes):
        raise WorkerError("none of the hooks can run in this worker; see above")

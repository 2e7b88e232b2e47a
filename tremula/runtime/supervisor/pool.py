"""The executor of the supervised worker: choose or start a process for each attempt.

The queues' concurrency bounds the number of processes. A sync job has one to itself, and async
jobs share one for each core.
"""

from __future__ import annotations

from typing import Final

import trio

from tremula.client.jobs.handle import Job
from tremula.jobs.definition import Policy
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Postponed
from tremula.runtime.processes.resources import core_count
from tremula.runtime.queues.attempt import Attempt
from tremula.runtime.queues.worker import POLL_INTERVAL_S
from tremula.runtime.runner import protocol
from tremula.runtime.supervisor.child import RESTART_DELAY_MS, Child
from tremula.runtime.supervisor.settings import WorkerError, WorkerSettings
from tremula.runtime.supervisor.template import START_S_MAX, Route, Template

SUSPECTS_MAX: Final = 10_000  # remembered ids of async jobs whose shared process has died
START_S_MIN: Final = 10.0
START_FACTOR: Final = 5  # a later process may also take this many times as long as the first
ISOLATED_MAX: Final = 8  # concurrent processes for such jobs


class Pool:
    """Implements `Executor`."""

    def __init__(self, settings: WorkerSettings, nursery: trio.Nursery) -> None:
        self.template: Template | None = None
        self.can_start = False  # whether the last new process became ready
        self._settings = settings
        self._nursery = nursery
        self._cores = core_count()
        self._children: list[Child] = []
        self._general: list[Child] = []  # those that may get any job
        self._suspects: dict[int, None] = {}
        self._isolation = trio.Semaphore(ISOLATED_MAX)
        self._waiting: dict[Attempt, trio.CancelScope] = {}  # for isolation
        self._is_closing = False
        self._all_ended = trio.Event()
        nursery.start_soon(self._check_children)

    async def switch_to(self, template: Template) -> None:
        """Use this code for new jobs, once a process has started with it. Raises WorkerError."""
        first = self._fork(template, is_shared=False)
        began = trio.current_time()
        try:
            await first.started.wait()
        except trio.Cancelled:
            first.kill()
            raise
        template.start_s_max = START_S_MIN + START_FACTOR * (trio.current_time() - began)
        if not first.is_ready:
            raise WorkerError("a process did not start; see the error above")
        for child in self._children:
            if child is not first:
                child.retire()
        if self.template is not None:
            self.template.close()
        self.template = template
        self.can_start = True
        self._general.append(first)
        if template.has_starters:
            self._nursery.start_soon(self._run_starters, template)

    async def close(self) -> None:
        """Let all processes exit, and wait for them."""
        self._is_closing = True
        for child in self._children:
            child.retire(trio.current_effective_deadline() - trio.current_time(), is_last=True)
        if self._children:
            await self._all_ended.wait()

    def kill(self) -> None:
        for child in self._children:
            child.kill()

    def kill_jobs_of(self, queue: str) -> None:
        for child in self._children:
            if any(attempt.job.queue == queue for attempt in child.attempts.values()):
                child.kill()

    # --- Executor ---

    def policy_of(self, job: Job) -> Policy | None:
        route = self._route_of(job)
        return None if route is None else route.policy

    def start(self, attempt: Attempt, nursery: trio.Nursery) -> None:
        if attempt.job.id in self._suspects:
            self._waiting[attempt] = trio.CancelScope()
            nursery.start_soon(self._isolate, attempt)
        else:
            self._place(attempt, is_isolated=False)

    def stop(self, attempt: Attempt) -> None:
        if attempt in self._waiting:
            self._waiting[attempt].cancel()
        for child in self._children:
            if child.attempts.get(attempt.job.id) is attempt:
                return child.stop(attempt)

    # --- other methods ---

    def _route_of(self, job: Job) -> Route | None:
        assert self.template is not None, "the code is loaded first"
        routes = self.template.routes.get(job.queue)
        return None if routes is None else routes.find(job.name)

    def _place(self, attempt: Attempt, *, is_isolated: bool) -> Child | None:
        """Give an attempt to a process, or postpone its job. Hot path."""
        assert self.template is not None, "the code is loaded first"
        route = self._route_of(attempt.job)  # a reload may have removed it
        child = None
        try:
            if route is not None and is_isolated:
                child = self._fork(self.template, is_shared=False)
            elif route is not None:
                child = self._choose(self.template, route.is_async)
        except OSError as error:
            log.error("cannot start a process: %s", error)
        if route is None or child is None:
            token = trio.lowlevel.current_trio_token()
            token.run_sync_soon(attempt.end, Postponed(RESTART_DELAY_MS))
        else:
            child.add(attempt, route.key)
        return child

    def _choose(self, template: Template, is_async: bool) -> Child:
        shared = []
        for child in self._general:
            if not child.attempts and child.takes_jobs:
                child.is_shared = is_async
                return child
            if is_async and child.is_shared and child.takes_jobs:
                shared.append(child)
        if len(shared) >= self._cores:
            return min(shared, key=lambda each: len(each.attempts))
        child = self._fork(template, is_shared=is_async)
        self._general.append(child)
        return child

    async def _isolate(self, attempt: Attempt) -> None:
        with self._waiting[attempt]:
            async with self._isolation:
                await trio.lowlevel.checkpoint_if_cancelled()
                del self._waiting[attempt]
                child = self._place(attempt, is_isolated=True)
                if child is not None:
                    child.retire()
                    await child.ended.wait()
                return
        del self._waiting[attempt]
        attempt.end(None)

    def _add_suspect(self, job_id: int) -> None:
        self._suspects[job_id] = None
        if len(self._suspects) > SUSPECTS_MAX:
            del self._suspects[next(iter(self._suspects))]

    def _fork(self, template: Template, *, is_shared: bool) -> Child:
        child = Child(template, self._settings, is_shared=is_shared, on_suspect=self._add_suspect)
        self._children.append(child)
        self._nursery.start_soon(self._serve, child, template)
        return child

    async def _serve(self, child: Child, template: Template) -> None:
        allowed_s = template.start_s_max
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child.run)
            await child.started.wait()
            if template is self.template and not child.was_dismissed:
                self.can_start = child.is_ready
                if not (child.is_ready or template.is_outdated):
                    log.error(
                        "a process did not start; see above, or look for an import or an"
                        " @on_startup function that takes more than %.0f s",
                        allowed_s,
                    )
                    template.start_s_max = min(2 * allowed_s, START_S_MAX)  # it may just be slow
        self._children.remove(child)
        if child in self._general:
            self._general.remove(child)
        if self._is_closing and not self._children:
            self._all_ended.set()

    async def _run_starters(self, template: Template) -> None:
        """Keep a process for the workflows' `on=`, because their `id` functions are user code."""
        while template is self.template and not self._is_closing:
            child = self._fork(template, is_shared=False)
            await child.started.wait()
            child.send(protocol.START_RUNS)
            await child.ended.wait()
            await trio.sleep(RESTART_DELAY_MS / 1000)

    async def _check_children(self) -> None:
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            now = trio.current_time()
            for child in self._children:
                child.check(now)

"""The supervisor: load the code, work on its queues and hooks, reload, report health and drain.

This is the main process of `tremula-worker`. Each load starts a *template*, which forks the
processes that import and run the user's code. Its `routes` list the job functions by queue.
Each queue gets a `Work` loop, which claims jobs for the pool of processes, and `HookVersions` runs
the hooks.

SIGHUP loads the code again. The first SIGTERM or Ctrl-C *drains*: running work finishes, and no
more is taken. A second one returns the running jobs to their queues.
"""

import os
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from hashlib import blake2b
from math import inf
from typing import Final

import trio

from tremula.client import open_trio_client
from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.jobs.registration import Deployment
from tremula.client.api.jobs.work.async_slots import AsyncLimit
from tremula.client.api.jobs.work.worker import Work
from tremula.errors import TremulaError
from tremula.jobs.definition import with_keep
from tremula.net import http
from tremula.runtime import project
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.plans import describe_plans
from tremula.runtime.loading.program import WorkerError, check_project
from tremula.runtime.processes.end_proof import WorkerRecord
from tremula.runtime.processes.resources import resident_bytes
from tremula.runtime.runner.signals import SUPERVISORS_SIGNALS
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.settings import WorkerSettings
from tremula.runtime.supervisor.template import Template, linked_working_directory, start_template
from tremula.runtime.tasks.callables import errors_in
from tremula.runtime.tasks.tracing import has_sdk
from tremula.tracing.export import exporting
from tremula.worker.executor import ProcessExecutor, WorkerPool
from tremula.worker.hook_versions import HookVersions
from tremula.worker.log_thread import log_in_thread
from tremula.worker.program import CodeDetails, WorkerProgram
from tremula.worker.restarts import JOBS, end_dead_workers, open_record
from tremula.worker.source_watch import SourceWatch

HEALTH_REQUEST_S_MAX: Final = 2.0
WATCH_INTERVAL_S: Final = 0.5
REAP_DELAY_S: Final = 0.05  # in which a task that waits for the process gets its status
SLOW_LOAD_S: Final = 10.0
EXIT_S_MIN: Final = 1.0  # for the shut-down callbacks, even if `drain_s` has elapsed
ECHO_S: Final = 0.25  # a wrapper script may pass on a signal that this process has received too


def supervise(
    program: WorkerProgram, settings: WorkerSettings, environment: Mapping[str, str]
) -> None:
    """Work until SIGTERM or Ctrl-C, and drain. Raises WorkerError or TremulaError.

    The program's command must call `take_role` before this. `environment` configures tracing, and
    the directory of the worker's record.
    """

    async def main() -> None:
        with trio.open_signal_receiver(*SUPERVISORS_SIGNALS) as signals:
            async with trio.open_nursery() as nursery:
                await _Supervisor(program, settings, nursery, record).run(signals)
                nursery.cancel_scope.cancel()

    check_project()
    if settings.kill_memory and not resident_bytes(os.getpid()):
        log.error("--kill-memory has no effect: it needs /proc or ps. Use --max-memory instead")
    record = open_record(program, environment)
    try:
        with log_in_thread(), _exporting_spans(environment):
            trio.run(main)
    except ExceptionGroup as group:  # several queues may fail for one reason
        raise next(errors_in(group)) from None
    if record is not None:
        record.delete()


def _exporting_spans(environment: Mapping[str, str]) -> AbstractContextManager[object]:
    if has_sdk():  # from Django's settings, for example, which the other processes import too
        return nullcontext()
    return exporting(environment, {"tremula.process": "worker"}, partial(log.warning, "%s"))


async def _warn_of_slow_load(scope: trio.CancelScope) -> None:
    with scope:
        await trio.sleep(SLOW_LOAD_S)
        log.warning("still waiting for the import of the code, an @on_startup function or a node")


async def _reap_orphans() -> None:
    """Do the duty of a container's first process, which inherits the keepers of old templates."""
    if sys.platform == "linux":
        only_look = os.WEXITED | os.WNOHANG | os.WNOWAIT  # neither wait below blocks
        while True:
            await trio.sleep(WATCH_INTERVAL_S)
            with suppress(ChildProcessError):
                while ended := os.waitid(os.P_ALL, 0, only_look):  # noqa: ASYNC222
                    await trio.sleep(REAP_DELAY_S)
                    with suppress(ChildProcessError):
                        os.waitpid(ended.si_pid, os.WNOHANG)  # noqa: ASYNC222


class _Supervisor:
    def __init__(
        self,
        program: WorkerProgram,
        settings: WorkerSettings,
        nursery: trio.Nursery,
        record: WorkerRecord | None,
    ) -> None:
        self._program = program
        self._record = record
        self._folder = linked_working_directory()
        self._settings = settings
        self._nursery = nursery
        self._pool = WorkerPool(settings, nursery)
        self._hooks = HookVersions(program, settings, nursery, self._fail)
        self._workers: dict[str, Work] = {}
        self._stop = trio.Event()
        self._error: TremulaError | WorkerError | None = None  # the first one that stops it
        self._loading = trio.CancelScope()
        self._closing = trio.CancelScope()  # the shut-down callbacks
        self._closing_by = inf
        self._is_reload_requested = False
        self._sources = SourceWatch()

    async def run(self, signals: AsyncIterator[int]) -> None:
        self._nursery.start_soon(self._obey, signals)
        if os.getpid() == 1:
            self._nursery.start_soon(_reap_orphans)
        if self._record is not None:
            self._nursery.start_soon(end_dead_workers, self._record, self._program)
        if self._settings.health is not None:
            await self._start_health_check(*self._settings.health)
        try:
            async with trio.open_nursery() as working:
                with self._loading:
                    await self._keep_loaded(working)
            await self._hooks.wait_drained()
            # The hooks are last, so that a job's process cannot overwrite what they save.
            await self._close([self._pool])
            await self._close([each.pool for each in self._hooks.workers])
        finally:
            for worker in list(self._hooks.workers):
                await worker.template.aclose()
        if self._error is not None:
            raise self._error

    async def _close(self, pools: Sequence[Pool]) -> None:
        deadline = max(self._closing_by, trio.current_time() + EXIT_S_MIN)
        with trio.move_on_at(deadline) as self._closing:
            for pool in pools:
                if pool.template is not None:
                    await pool.template.dismiss_spares()
            async with trio.open_nursery() as nursery:
                for pool in pools:
                    nursery.start_soon(pool.close)
        for pool in pools:
            pool.kill()
            await pool.close()

    def _fail(self, error: TremulaError | WorkerError) -> None:
        self._error = self._error or error
        self._drain()

    def _drain(self) -> None:
        if not self._stop.is_set():
            self._closing_by = trio.current_time() + self._settings.drain_s
            self._stop.set()
            self._hooks.drain(self._closing_by)
            self._loading.cancel()

    async def _obey(self, signals: AsyncIterator[int]) -> None:
        stopped_at: float | None = None
        async for number in signals:
            now = trio.current_time()
            if number == signal.SIGHUP:
                self._is_reload_requested = True
            elif stopped_at is None:
                log.info("waiting for the running jobs and hooks; a second signal returns them")
                stopped_at = now
                self._drain()
            elif now > stopped_at + ECHO_S:
                log.info("returning the running jobs to their queues")
                self._closing_by = now
                self._hooks.drain(now)
                self._closing.deadline = min(self._closing.deadline, now + EXIT_S_MIN)
                for worker in self._workers.values():
                    worker.drain_s = 0

    async def _keep_loaded(self, working: trio.Nursery) -> None:
        """Load the code, and again whenever needed. A newer change abandons a load that hangs."""
        with self._sources.loading():
            await self._load(working)
        while True:
            await trio.sleep(WATCH_INTERVAL_S)
            template = self._pool.template
            assert template is not None, "it was loaded"
            if self._has_new_code() or not template.is_alive:
                async with trio.open_nursery() as reloading:
                    reloading.start_soon(self._reload, working, reloading.cancel_scope)
                    while not reloading.cancel_scope.cancel_called:
                        await trio.sleep(WATCH_INTERVAL_S)
                        if self._has_new_code():
                            reloading.cancel_scope.cancel()

    async def _reload(self, working: trio.Nursery, reloading: trio.CancelScope) -> None:
        """Load the code on disk if that was requested, or else replace a template that has died."""
        old = self._pool.template
        assert old is not None, "it was loaded"
        try:
            if self._has_new_code():
                log.info("loading the code again")
                self._is_reload_requested = False
                with self._sources.loading():
                    await self._load(working)
            else:
                log.warning("the process that starts the others has died, and is replaced")
                await self._load(working, old.code)
        except (WorkerError, OSError) as error:
            old.prepare_spare()
            log.error("%s", error)
        reloading.cancel()

    def _has_new_code(self) -> bool:
        return self._is_reload_requested or self._sources.has_changed()

    async def _load(self, working: trio.Nursery, code: int | None = None) -> None:
        template = await start_template(self._program.command, self._folder, code=code)
        template.record = self._record
        warning = trio.CancelScope()
        self._nursery.start_soon(_warn_of_slow_load, warning)
        try:
            await template.load()
            if self._pool.template is not None:
                await self._pool.template.dismiss_spares()
            async with self._hooks.switch_to(template):
                if template.routes:
                    await self._pool.switch_to(template)
                else:
                    self._pool.use(template)
        except BaseException:
            await template.aclose()
            raise
        finally:
            warning.cancel()
        if self._settings.reload and code is None:
            self._sources.watch(template.files)
        for line in describe_plans(template.plans):
            log.info("%s", line)
        for text in template.warnings:
            log.warning("%s", text)
        for queue, worker in self._workers.items():
            self._define(worker, queue, template)
        for queue in template.routes.keys() - self._workers.keys():
            await self._hooks.wait_started()
            await working.start(self._work, queue, template)
        if queues := ", ".join(template.routes):
            log.info("running up to %d jobs in each of: %s", self._settings.concurrency, queues)
            if jobs_max := self._pool.async_concurrency:
                log.info("async jobs and runs have their own limit of %d in each queue", jobs_max)

    async def _work(
        self, queue: str, template: Template, task_status: trio.TaskStatus[None]
    ) -> None:
        settings = self._settings
        endpoints, tls, options = self._program.connection_of(queue)
        async with open_trio_client(endpoints, tls=tls, options=options) as client:
            jobs = Jobs(client, queue, concurrency=settings.concurrency)
            if self._record is not None:
                self._record.add_session(JOBS, queue, jobs.worker)
            executor = ProcessExecutor(self._pool, settings)
            worker = Work(jobs, executor, grace_s=settings.grace_s, drain_s=settings.drain_s)
            self._define(worker, queue, template)
            self._workers[queue] = worker
            task_status.started()
            try:
                await worker.run(self._stop)
            except TremulaError as error:  # the jobs of the other queues can still finish
                log.error("the worker stops, because it cannot work on %s: %s", queue, error)
                self._pool.kill_jobs_of(queue)
                self._fail(error)

    def _define(self, worker: Work, queue: str, template: Template) -> None:
        routes = template.routes[queue].by_name if queue in template.routes else {}
        policies = {name: route.policy for name, route in routes.items()}
        async_limit = None
        if jobs_max := self._pool.async_concurrency:
            is_async = {name: route.is_async for name, route in routes.items()}
            async_limit = AsyncLimit(jobs_max, is_async)
        keep = project.keep(CodeDetails(*template.details).variables)
        worker.define(with_keep(policies, keep), self._deployment(template), async_limit)

    def _deployment(self, template: Template) -> Deployment:
        name = blake2b(repr(self._program.identity).encode(), digest_size=8).hexdigest()
        return Deployment(name, sorted(template.routes))

    async def _start_health_check(self, host: str, port: int) -> None:
        """Serve the health check in the supervisor's own loop, so that a hang shows too."""

        async def respond(method: str, path: str) -> http.Response:
            return http.probe_response(None if path == "/live" else self._problem())

        try:
            listeners = await trio.open_tcp_listeners(port, host=host)
        except OSError as error:
            raise WorkerError(f"cannot serve the health check at {host}:{port}: {error}") from None
        self._nursery.start_soon(http.serve, listeners, respond, HEALTH_REQUEST_S_MAX)

    def _problem(self) -> str | None:
        """Return why the worker cannot take jobs or events, or None."""
        template = self._pool.template
        if self._stop.is_set():
            return "draining"
        if template is None or not template.is_alive or template.routes.keys() - self._workers:
            return "loading the code"
        if not self._pool.can_start:
            return "a process did not start"
        if not all(worker.is_claiming for worker in self._workers.values()):
            return "no contact with the cluster"
        return self._hooks.problem()

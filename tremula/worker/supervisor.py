"""The supervisor: load the code, work on its queues, reload, report health and drain."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

import trio

from tremula.client import open_trio_client
from tremula.client.jobs.consumer import Jobs
from tremula.client.jobs.worker import Work
from tremula.runtime.logs import log
from tremula.tasks.callables import errors_in
from tremula.worker.health import serve_health
from tremula.worker.pool import Pool
from tremula.worker.settings import Program, WorkerError, WorkerSettings
from tremula.worker.template import Template

WATCH_INTERVAL_S: Final = 0.5
ECHO_S: Final = 0.25  # a wrapper script may pass on a signal that this process has received too


def supervise(program: Program, settings: WorkerSettings) -> None:
    """Work until SIGTERM or Ctrl-C, and drain. Raises WorkerError or TremulaError.

    The program's command must call `take_role` before this.
    """

    async def main() -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            async with trio.open_nursery() as nursery:
                await _Supervisor(program, settings, nursery).run(signals)
                nursery.cancel_scope.cancel()

    try:
        trio.run(main)
    except ExceptionGroup as group:  # several queues may fail for one reason
        raise next(errors_in(group)) from None


class _Supervisor:
    def __init__(self, program: Program, settings: WorkerSettings, nursery: trio.Nursery) -> None:
        self._program = program
        self._settings = settings
        self._nursery = nursery
        self._pool = Pool(settings, nursery)
        self._workers: dict[str, Work] = {}
        self._stop = trio.Event()
        self._loading = trio.CancelScope()

    async def run(self, signals: AsyncIterator[int]) -> None:
        self._nursery.start_soon(self._obey, signals)
        if self._settings.health is not None:
            await self._nursery.start(serve_health, self._settings.health, self._problem)
        try:
            async with trio.open_nursery() as working:
                with self._loading:
                    await self._keep_loaded(working)
            await self._pool.close()
        finally:
            if self._pool.template is not None:
                self._pool.template.close()

    async def _obey(self, signals: AsyncIterator[int]) -> None:
        await anext(signals)
        log.info("waiting for the running jobs; a second signal returns them to their queues")
        self._stop.set()
        self._loading.cancel()
        first_at = trio.current_time()
        async for _ in signals:
            if trio.current_time() > first_at + ECHO_S:
                log.info("returning the running jobs to their queues")
                for worker in self._workers.values():
                    worker.drain_s = 0

    async def _keep_loaded(self, working: trio.Nursery) -> None:
        """Load the code, and again if the template dies or, with `reload`, a file changes."""
        template = await self._load(working)
        known = self._source_times(template.folders)
        while True:
            await trio.sleep(WATCH_INTERVAL_S)
            current = self._source_times(template.folders)
            if current == known and template.is_alive:
                continue
            for path, _ in current.items() - known.items():
                with suppress(OSError):  # Python would miss a second change within one second
                    os.unlink(cache_from_source(path))
            try:
                template = await self._load(working)
            except (WorkerError, OSError) as error:
                log.error("%s", error)
            known = self._source_times(template.folders) | current

    def _source_times(self, folders: Iterable[bytes]) -> dict[Path, int]:
        """Cover whole folders, because a function may import its neighbours only when it runs."""
        times = {}
        for folder in folders if self._settings.reload else ():
            for path in Path(os.fsdecode(folder)).glob("*.py"):
                with suppress(OSError):  # an editor is replacing it
                    times[path] = path.stat().st_mtime_ns
        return times

    async def _load(self, working: trio.Nursery) -> Template:
        template = Template(self._program.command)
        try:
            await template.load()
            await self._pool.switch_to(template)
        except BaseException:
            template.close()
            raise
        for queue in template.routes.keys() - self._workers.keys():
            await working.start(self._work, queue)
        queues = ", ".join(template.routes)
        log.info("running up to %d jobs at once in each of: %s", self._settings.concurrency, queues)
        return template

    async def _work(self, queue: str, task_status: trio.TaskStatus[None]) -> None:
        settings = self._settings
        endpoints, tls, options = self._program.connection_of(queue)
        async with open_trio_client(endpoints, tls=tls, options=options) as client:
            jobs = Jobs(client, queue, concurrency=settings.concurrency)
            worker = Work(jobs, self._pool, grace_s=settings.grace_s, drain_s=settings.drain_s)
            self._workers[queue] = worker
            task_status.started()
            await worker.run(self._stop)

    def _problem(self) -> str | None:
        """Return why the worker cannot take jobs, or None."""
        template = self._pool.template
        if self._stop.is_set():
            return "draining"
        if template is None or not template.is_alive or not self._workers:
            return "loading the code"
        if not self._pool.can_start:
            return "a process did not start"
        if not all(worker.is_claiming for worker in self._workers.values()):
            return "no contact with the cluster"
        return None

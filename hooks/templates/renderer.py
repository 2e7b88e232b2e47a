"""Render templates in worker processes, which bound their time and memory.

A render starts with the data that the template read last time, all from one revision. If the
template reads anything else, that is fetched on demand and the render is repeated, so the final
output always comes from one revision.

A *view* maps each query of the template (a key, a prefix or the members) to its rows. `worker_main`
describes the messages.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

import trio

from hooks.limits import TEMPLATE_WORKERS_MAX, HookLimits
from hooks.system_ports import Spawn
from hooks.templates.store import Query, RenderError, Store, TooMuchData, View
from hooks.worker_process import WorkerProcess
from tremula.runtime.processes.process_tree import describe_status

_WORKER: Final = "hooks.templates.worker_main"
_PASSES_MAX: Final = 5
_START_S: Final = 30.0  # for a new worker to load Python and Jinja2; not part of the timeout


class TemplateRenderer:
    """A pool of worker processes. Call `aclose` to stop the idle one."""

    def __init__(self, spawn: Spawn, environment: Mapping[str, str], limits: HookLimits) -> None:
        self._spawn = spawn
        # With a fixed seed, a set has the same order in every worker.
        self._environment = {**environment, "PYTHONHASHSEED": "0"}
        self._limits = limits
        self._slots = trio.CapacityLimiter(TEMPLATE_WORKERS_MAX)
        self._idle: WorkerProcess | None = None
        self._last_used: dict[Store, list[Query]] = {}

    async def render(
        self, path: str, store: Store, timeout_ms: int, source: bytes | None = None
    ) -> bytes:
        """Render the template at `path`, or `source` in its place. Raises RenderError.

        The time that `store` takes does not count towards the timeout.
        """
        for _ in range(_PASSES_MAX):
            view = await self._read_last_used(store)
            known = len(view)
            async with self._worker() as worker:
                kind, result, used = await self._run(worker, path, source, view, store, timeout_ms)
            self._last_used[store] = [Query(*query) for query in used]
            # The data is from one revision if nothing was read on demand, or there was only one
            # read.
            if len(view) in (known, 1):
                store.follow_only(self._last_used[store])
                if kind == "failed":
                    raise RenderError(result)
                return bytes(result)
        raise RenderError(f"{path} reads different keys at every attempt")

    async def aclose(self) -> None:
        """Stop the idle worker."""
        worker, self._idle = self._idle, None
        if worker is not None:
            await worker.stop()

    @asynccontextmanager
    async def _worker(self) -> AsyncIterator[WorkerProcess]:
        """Lend a worker. After an error it may be in the middle of a render, so it is stopped."""
        async with self._slots:
            spare: WorkerProcess | None
            spare = worker = await self._take_worker()
            try:
                yield worker
                spare, self._idle = self._idle, worker
            finally:
                if spare is not None:
                    await spare.stop()

    async def _take_worker(self) -> WorkerProcess:
        if self._idle is not None and self._idle.process.poll() is None:
            worker, self._idle = self._idle, None
            return worker
        await self.aclose()
        try:
            return await WorkerProcess.start(_WORKER, self._spawn, self._environment)
        except OSError as error:
            raise RenderError(f"cannot start the template worker: {error}") from None

    async def _read_last_used(self, store: Store) -> View:
        try:
            return await store.read(self._last_used.get(store, ()))
        except RenderError:
            return {}  # If the template still needs that data, reading it on demand fails again.

    async def _run(
        self,
        worker: WorkerProcess,
        path: str,
        source: bytes | None,
        view: View,
        store: Store,
        timeout_ms: int,
    ) -> list[Any]:
        """Run the template once, and add the data that it reads on demand to `view`."""
        keys_max, bytes_max = self._limits.rendered_keys_max, self._limits.rendered_bytes_max
        left_s = timeout_ms / 1000
        message: object = (path, source, [*view.items()], bytes_max, left_s + 1)
        keys = size = 0
        try:
            if not worker.has_responded:
                with trio.fail_after(_START_S):
                    await worker.receive()  # ["ready"]
            while True:
                started_at = trio.current_time()
                with trio.fail_after(max(left_s, 0)):
                    response = await worker.exchange(message)
                left_s -= trio.current_time() - started_at
                if response[0] != "read":
                    return response
                query = Query(*response[1])
                view |= await store.read([query])
                message = rows = view[query]
                keys, size = keys + len(rows), size + sum(len(value) for _, value in rows)
                if keys > keys_max or size > bytes_max:
                    raise TooMuchData(view, keys_max, bytes_max)
        except trio.TooSlowError:
            raise RenderError(f"{path} was not rendered within {timeout_ms} ms") from None
        except trio.BrokenResourceError:
            status = describe_status(await worker.process.wait())
            raise RenderError(f"{path}: the template worker exited: {status}") from None

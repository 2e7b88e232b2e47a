"""`current_step().store`: the transaction of one attempt of a step (docs/adr/0081).

Its writes commit together with the step's result. A `Store` needs a client for its reads, and the
two readers here offer just those methods, over the workflow's own connection. A sync step of an
async workflow runs in another thread, so it gets a blocking client instead.
"""

from functools import partial
from typing import Any

from tremula.effects import Effect
from tremula.protocol import LINEARIZABLE
from tremula.runtime.api import store
from tremula.runtime.api.client_reads import ClientReads
from tremula.runtime.api.context import ClientUnavailable, HookContext
from tremula.runtime.api.postponement import PutPostponed
from tremula.runtime.api.store import Store
from tremula.runtime.tasks import causes
from tremula.runtime.tasks.coroutines import finish
from tremula.values.hazards import Hazard, HazardError
from tremula.values.read_sets import Read
from tremula.workflows.runtimes.base import LoopRuntime, RunningStep, Runtime


class _StepHook:
    """Stands for the job in `causes.CURRENT`, so that each step has its own reads and hazards."""

    def __init__(self, job: Any, function: object, *, is_interruptible: bool) -> None:
        self._function = function
        self._may_call = not is_interruptible
        self.client_reads = ClientReads()
        self._job = job

    def _note_key_read(self, key: str | None) -> None:
        self.client_reads.add(key)

    def _report_hazard(self, hazard: Hazard) -> None:
        """Name the step's function, because the step's own name may contain data."""
        function = self._function.func if isinstance(self._function, partial) else self._function
        handler = self._job.handler
        name = f"{handler}/{getattr(function, '__name__', 'step')}"
        self._job.on_hazard(hazard._replace(handler=handler, function=name))

    def _note_refusal(self, error: HazardError) -> None:
        """Leave it to the step, which may handle it, because no replay runs a step again."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._job, name)


class StepTransaction:
    """Opens the store on first use, when it is known whether the step is async."""

    def __init__(
        self,
        context: HookContext,
        runtime: Runtime,
        running: RunningStep,
        *,
        is_interruptible: bool,
    ) -> None:
        self._context = context
        self._runtime = runtime
        self._running = running
        self._store: Store | None = None
        self._has_ended = False
        hook = causes.CURRENT.get()
        self.hook: _StepHook | None = None
        if hook is not None:
            self.hook = _StepHook(hook, running.function, is_interruptible=is_interruptible)

    def open(self) -> Store:
        """Return the store. It refuses a thread that has outlasted the attempt."""
        if self._store is None:
            self._store = self._new_store()
            if self._has_ended:
                store.close(self._store)
        return self._store

    def prepare(self, returned: list[Effect]) -> None:
        """Check the transaction for hazards. Raises HazardError or PutPostponed."""
        if self._store is not None:
            if self.hook is not None:
                self.hook.client_reads.forget_guarded(returned)
            store.prepare(self._store, returned)

    @property
    def postponement(self) -> PutPostponed | None:
        return store.postponement(self._store)

    def close(self, returned: list[Effect]) -> list[Effect]:
        """End the transaction, and return its effects, which end with those in `returned`."""
        self._has_ended = True
        return returned if self._store is None else [*store.close(self._store, tuple(returned))]

    @property
    def reads(self) -> list[Read]:
        return [] if self._store is None else store.reads_of(self._store)

    def _check_client_reads(self) -> None:
        if self.hook is not None:
            self.hook.client_reads.check()

    def _new_store(self) -> Store:
        new_store = partial(Store, on_writes=self._check_client_reads)
        if self._running.is_async:
            return new_store(lambda: _AsyncReader(self._runtime), {}, is_async=True)
        if not isinstance(self._runtime, LoopRuntime):
            reader = _BlockingReader(self._runtime)
            return new_store(lambda: reader, {}, is_async=False, clock=self._runtime.now)
        context = self._context
        if context.clients is None:
            raise ClientUnavailable("only a worker has a store for sync steps: make this one async")
        client = partial(context.clients.of_sync, context.origin)
        # Only a node that has no thread for the step supplies values, which are always current.
        known = context.earlier.values
        return new_store(client, {} if known is None else known, is_async=False)


class _AsyncReader:
    """Reads keys over the connection that records the steps."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    async def get(self, key: str) -> Any:
        return await self._runtime.request("get", [key, LINEARIZABLE])

    async def request(self, name: str, args: list[Any]) -> Any:
        return await self._runtime.request(name, args)

    async def _request_all(self, name: str, arguments: list[list[Any]]) -> list[Any]:
        return [await self.request(name, args) for args in arguments]


class _BlockingReader:
    """The same in a sync workflow, whose coroutines never yield."""

    def __init__(self, runtime: Runtime) -> None:
        self._reader = _AsyncReader(runtime)

    def get(self, key: str) -> Any:
        return finish(self._reader.get(key))

    def request(self, name: str, args: list[Any]) -> Any:
        return finish(self._reader.request(name, args))

    def _request_all(self, name: str, arguments: list[list[Any]]) -> list[Any]:
        return finish(self._reader._request_all(name, arguments))

"""`client.hook_worker`: keep a worker's session in a thread that runs none of the user's code.

That thread has its own connection, on which it gets attempts from a node and renews its lease. So a
hook that blocks, or stops at a breakpoint, does not lose the session. The program and the thread
meet at three futures: `_started` (the block may begin, or must fail), `_stop` (the block has
ended), and `_ended` (the running attempts have finished).
"""

import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack
from functools import partial
from math import inf
from types import ModuleType
from typing import ClassVar, Final

import trio

from tremula.client.api.hook_worker.attachment import HookAttachment
from tremula.client.api.hook_worker.executor import HookExecutor
from tremula.client.api.hook_worker.loops import HookLoops
from tremula.client.api.hook_worker.session import HookSession
from tremula.client.api.jobs.options import HookSource, HookWorking
from tremula.client.api.jobs.work.callbacks import set_startup_variables, started_up
from tremula.client.api.jobs.work.threads import FINAL_WAIT_S, AsyncioAccess
from tremula.client.api.jobs.work.worker import GRACE
from tremula.client.api.requesting import Requesting, in_ms
from tremula.client.connection.call import is_permanent
from tremula.client.connection.dispatcher import Dispatcher
from tremula.errors import Malformed, unwrap_single
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.declarations import is_marked
from tremula.runtime.loading.plans import OF_HOOKS, FunctionPlan, plan_function, plan_of_group
from tremula.runtime.loading.program import Handler
from tremula.runtime.loading.worker_hooks import find_hooks
from tremula.runtime.project import Loop, check_settings
from tremula.runtime.tasks.callables import await_future, running_future

_NOT_SUSPENDED: Final = {"pydev_do_not_trace": True, "is_pydev_daemon_thread": True}
"""At a breakpoint, the debuggers of IDEs suspend all threads that lack these attributes."""


class _AwaitedAttachment(HookAttachment):
    """Raises an error that keeps it from starting, because the program waits for that."""

    async def _run_session(self, dispatcher: Dispatcher) -> HookSession:
        session = await super()._run_session(dispatcher)
        if not self.started.is_set() and session.error and is_permanent(session.error):
            raise session.error
        return session


class _BackgroundAttachment(HookAttachment):
    """Outlasts a refusal, because no supervisor restarts it after the cause is removed."""

    def _gives_up(self) -> bool:
        return False


class ProgramHookWorker:
    """An async context manager on the client's loop. Another task may exit it."""

    stand_in: ClassVar[Callable[..., AbstractContextManager[None]] | None] = None
    """Set by an open `FakeCluster`, which runs the functions itself."""

    def __init__(
        self,
        client: Requesting,
        sources: Sequence[HookSource],
        how: HookWorking,
        own_loop: Loop | None,
        asyncio_loop: AbstractEventLoop | None = None,
    ) -> None:
        if client.open_another is None:
            raise Malformed("hook_worker: a simulated cluster runs the hooks in its own `hooks`")
        if unknown := how.keys() - HookWorking.__annotations__.keys():
            raise Malformed(f'hook_worker: there is no option "{min(unknown)}"')
        check_settings()
        self._hooks = _find(sources)
        self._handlers = [each for hook in self._hooks.values() for each in hook]
        self._grace_s = (in_ms("grace", how.get("grace", GRACE)) or 0) / 1000
        self._background_after_ms = in_ms("background_after", how.get("background_after"))
        self._runs_callbacks = how.get("callbacks", True)
        self._client = client
        self._open_client = client.open_another
        self._own_loop = own_loop
        self._asyncio_loop = asyncio_loop
        self._stack = AsyncExitStack()
        self._started = running_future()
        self._stop = running_future()
        self._ended = running_future()

    async def __aenter__(self) -> None:
        async with AsyncExitStack() as stack:
            if self._runs_callbacks:
                access = AsyncioAccess(self._asyncio_loop) if self._own_loop != "trio" else None
                await stack.enter_async_context(started_up(access))
            if stand_in := ProgramHookWorker.stand_in:
                hooks = [hook[0].function for hook in self._hooks.values()]
                stack.enter_context(stand_in(hooks, self._asyncio_loop))
            else:
                self._start_thread()
                stack.push_async_callback(self._drain)
                await await_future(self._started)
            self._client.hook_workers[self] = None
            self._stack = stack.pop_all()

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        self._client.hook_workers.pop(self, None)
        await self._stack.aclose()

    def _start_thread(self) -> None:
        run = partial(self._run_thread, HookLoops(self._own_loop, self._asyncio_loop))
        thread = threading.Thread(target=run, name="tremula-hooks", daemon=True)
        vars(thread).update(_NOT_SUSPENDED)
        thread.start()

    async def _drain(self) -> None:
        self._stop.set_result(None)
        with trio.CancelScope(shield=True):
            await await_future(self._ended)

    # --- in the session's thread ---

    def _run_thread(self, loops: HookLoops) -> None:
        set_startup_variables()  # each attempt gets a copy of this context
        try:
            trio.run(self._serve, loops, clock=self._client._load_worker_support().real_clock())
        except BaseException as error:
            if self._started.done():
                log.exception("the hook worker has failed")
                return self._ended.set_exception(unwrap_single(error))
            self._started.set_exception(unwrap_single(error))
        self._ended.set_result(None)

    async def _serve(self, loops: HookLoops) -> None:
        forms = self._client._load_worker_support()
        declarations = {name: hook[0].declaration for name, hook in self._hooks.items()}
        plans = {name: _plan_of(name, hook, loops) for name, hook in self._hooks.items()}
        async with AsyncExitStack() as stack:
            clients = forms.WorkerClients(self._client.settings, lambda: self._client)
            stack.callback(clients.close)
            client = await stack.enter_async_context(self._open_client())
            kind: type[HookAttachment] = _BackgroundAttachment
            if self._background_after_ms is None:
                kind = _AwaitedAttachment
                await client.request("ping")  # fails if the cluster is unreachable
            nursery = await stack.enter_async_context(trio.open_nursery())
            executor = HookExecutor(self._handlers, loops, clients, nursery)
            stack.callback(executor.close)
            attachment = kind(declarations, plans.__getitem__, executor, keeps_trying=True)
            nursery.start_soon(self._report_start, attachment, client.dispatcher)
            nursery.start_soon(self._obey_stop, attachment, nursery.cancel_scope)
            await attachment.keep_attached(client.dispatcher)
            self._end_start(attachment)
            nursery.cancel_scope.cancel()

    async def _report_start(self, attachment: HookAttachment, dispatcher: Dispatcher) -> None:
        wait_ms = self._background_after_ms
        with trio.move_on_after(inf if wait_ms is None else wait_ms / 1000) as wait:
            await attachment.started.wait()
        if wait.cancelled_caught and wait_ms and not attachment.refusals:
            reason = "the cluster is not ready" if dispatcher.link else dispatcher.connector.problem
            log.warning("the hooks keep connecting in the background: %s", reason)
        self._end_start(attachment)

    def _end_start(self, attachment: HookAttachment) -> None:
        if self._started.done():
            return
        problems = {name: each.text for name, each in attachment.refusals.items()}
        if problems and self._background_after_ms is None:
            self._started.set_exception(_refusal(problems))
        else:
            self._started.set_result(None)

    async def _obey_stop(self, attachment: HookAttachment, serving: trio.CancelScope) -> None:
        await await_future(self._stop)
        stop_at = trio.current_time() + self._grace_s
        attachment.drain(stop_at)
        serving.deadline = stop_at + FINAL_WAIT_S


def _find(sources: Sequence[HookSource]) -> dict[str, list[Handler]]:
    expected = "hook_worker: expected functions with @hook, groups, or modules that have them"
    if not sources:
        raise Malformed(expected)
    for each in sources:
        if not (isinstance(each, ModuleType) or is_marked(each)) or not find_hooks([each]):
            raise Malformed(f"{expected}, got {each!r}")
    hooks = find_hooks(sources)
    declared = {
        name: hook[0].declaration if hook else "it has no functions" for name, hook in hooks.items()
    }
    if problems := {name: each for name, each in declared.items() if isinstance(each, str)}:
        raise _refusal(problems)
    return hooks


def _refusal(problems: dict[str, str]) -> Malformed:
    texts = (f'the hook "{name}" cannot run here: {text}' for name, text in problems.items())
    return Malformed("; ".join(texts))


def _plan_of(name: str, handlers: Sequence[Handler], loops: HookLoops) -> FunctionPlan:
    plans = [plan_function(name, None, each.function, OF_HOOKS, loops.decide) for each in handlers]
    return plan_of_group(name, plans)

"""Run tasks as jobs, each as Django runs a request.

`Worker.run_task` is the one job function of a queue. It imports the task that the job names, checks
that it may run in this queue, and rebuilds Django's `TaskResult`. `_attempt` then calls the task
between Django's signals, and decides whether an exception is retried. `program_of` and
`run_in_threads` are the two ways to run workers: in supervised processes, or in this one.

Async tasks use one asyncio loop in each process, and each has its own thread for the ORM, as under
ASGI. A supervisor gives each a process, unless `async_concurrency` applies: their job function is
then `run_async_task`, so that they are placed like other async jobs.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from threading import Thread
from typing import Any, Final, cast

import trio
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django import db
from django.apps import apps
from django.conf import settings
from django.utils import timezone

from tremula.client import open_trio_client
from tremula.client.api.jobs.options import Working
from tremula.client.api.jobs.work.async_slots import async_concurrency
from tremula.client.api.jobs.work.attempt import WorkerChannel
from tremula.client.api.jobs.work.worker import (
    POLL_INTERVAL_S,
    UNKNOWN_NAME_DELAY_MS,
    on_stop_signal,
    work,
)
from tremula.client.connection.environment import ConnectionSettings
from tremula.django import overrides, results
from tremula.django.adoption import adopt_tasks, move_task
from tremula.django.backend import ATTEMPTS, TremulaBackend, tremula_backends
from tremula.django.connections import (
    check_connections_in_threads,
    checked_connections,
    close_after_import,
)
from tremula.django.definitions import async_task_names, task_policies
from tremula.django.framework import signals
from tremula.django.loading import import_task_modules, is_allowed, load_task
from tremula.django.middleware import close_old_connections
from tremula.django.options import TaskContext, options_of, retry_on_of
from tremula.django.project_hooks import imported_hooks
from tremula.django.savepoints import savepoints
from tremula.errors import TremulaError
from tremula.jobs.definition import JobDispatcher, Policy, parse_policy
from tremula.jobs.states import NO_TASK_NOTE
from tremula.runtime.api import store
from tremula.runtime.api.decorators import LOOP, on_shutdown
from tremula.runtime.api.exceptions import GiveUp, Retry, Snooze, Stopped, retry_delay_ms
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.middleware import HOOK_MIDDLEWARE, add_outermost
from tremula.runtime.calls.outcomes import POLICY_PREFIX, Failed
from tremula.runtime.loading.import_failures import raise_if_port_taken
from tremula.runtime.loading.program import Handler
from tremula.runtime.loading.worker_hooks import select_hooks
from tremula.runtime.project import current_variables
from tremula.runtime.tasks.asyncio_thread import AsyncioTask
from tremula.runtime.tasks.callables import ON_ASYNCIO, errors_in
from tremula.values.hazards import refusal_behind
from tremula.worker.program import WorkerProgram

HAND_OVER_S: Final = 2
NO_SIGNAL_NOTE: Final = "task_finished is not sent, even if this attempt was the last"
_IMPORT_ADVICE: Final = "import its module in an app's tasks.py, so that its options are registered"
_movers: Final = ThreadPoolExecutor(thread_name_prefix="tremula-mover")


class Worker:
    """Runs the tasks in one queue of one backend. `allowed` has the patterns of `--task`."""

    def __init__(
        self,
        worker_id: str,
        backend: TremulaBackend,
        queue: str,
        allowed: Collection[str],
        *,
        is_inline: bool = False,
    ) -> None:
        """An inline worker shares its caller's thread, database connections and transaction."""
        self._is_inline = is_inline
        self.id = worker_id
        self.queue = queue
        self.job_queue = backend.job_queue(queue)
        self.connection_settings = backend.connection_settings
        self._backend = backend
        self._allowed = allowed
        self._policies: dict[str | None, Policy] = {}

    def start_adopting(self, *, unprefixed: bool) -> None:
        adopt = partial(adopt_tasks, self._backend, self.queue, unprefixed=unprefixed)
        Thread(target=adopt, daemon=True).start()  # a long search must not delay the work

    def policies(self) -> dict[str | None, Policy]:
        """Return the policies of the imported tasks, and under None that of all others."""
        self._policies = {**task_policies(self._backend, self.queue, self._allowed), None: Policy()}
        return self._policies

    def run_task(self, job: JobContext) -> object:
        """The job function of this queue."""
        result = self._prepare(job)
        is_async = inspect.iscoroutinefunction(result.task.func)
        if is_async and not self._is_inline:
            return self._attempt_on_asyncio(result, job)
        token = ON_ASYNCIO.set(is_async)  # it selects the form of `job.client` and `job.store`
        try:
            return self._attempt(result, job, db.close_old_connections)
        finally:
            ON_ASYNCIO.reset(token)

    async def run_async_task(self, job: JobContext) -> object:
        """The job function of an async task that shares its process with others."""

        def run() -> object:
            try:
                result = self._prepare(job)
            finally:
                db.connections.close_all()  # this thread ends with the attempt
            return self._attempt(result, job, db.connections.close_all)

        return await _in_own_thread(run)

    setattr(run_async_task, LOOP, "asyncio")

    def _prepare(self, job: JobContext) -> Any:
        """Load and check a job's task, and return its `TaskResult`."""
        payload = results.decode_payload(job.data)
        alias = str(payload.get("backend", self._backend.alias))
        if alias != self._backend.alias and alias in tremula_backends():
            _movers.submit(self._hand_over, job, tremula_backends()[alias])
            raise Snooze(f"{HAND_OVER_S}s")
        is_enqueued = "enqueued_ms" in payload
        task = self._load(job, is_from_project=is_enqueued or "periodic" in payload)
        self._check_declared_queue(task, job, payload)
        if not is_enqueued:  # a schedule or another program does not know the task's options
            policy = parse_policy(self._backend.job_options_of(task))
            cast(WorkerChannel, job.job).set_policy(policy)
            if self._policies and job.name not in self._policies and options_of(task):
                log.warning("%s gets only its time limit and retries: %s", job.name, _IMPORT_ADVICE)
        result = results.initial_result(task, alias, self.queue, job.id, payload)
        if job.attempt > 1:
            results.add_attempts(result, self._backend.job_info(job.queue, job.id))
        result.worker_ids[-1:] = [self.id]
        return result

    def _load(self, job: JobContext, *, is_from_project: bool) -> Any:
        try:
            return load_task(job.name, self._allowed)
        except ImportError as error:
            if not (is_from_project and is_allowed(job.name, self._allowed)):
                raise
            # Another process of the project has the task, so a deployment is probably in progress.
            job.log.warning(f"{NO_TASK_NOTE}: {error}")
            raise Snooze(delay=f"{UNKNOWN_NAME_DELAY_MS}ms") from None

    def _hand_over(self, job: JobContext, owner: TremulaBackend) -> None:
        """Pass on a task that was stored while its backend shared this queue."""
        if owner.queue_prefix != self._backend.queue_prefix:
            log.warning("%r waits for --backend %s --adopt-unprefixed", job, owner.alias)
            return
        target = owner.job_queue(self.queue)
        deadline = time.monotonic() + HAND_OVER_S
        try:
            while time.monotonic() < deadline:  # it cannot move until its snooze is committed
                time.sleep(POLL_INTERVAL_S)
                if move_task(self._backend.client, job.queue, job.id, target):
                    return
        except TremulaError as error:
            log.warning("cannot move %r to the backend %s: %s", job, owner.alias, error)

    def _check_declared_queue(self, task: Any, job: JobContext, payload: dict[str, Any]) -> None:
        """Only `using(...).enqueue()` and `--task` override the queue or backend of a task."""
        alias = self._backend.alias
        database = self._backend.options.get("OUTBOX") or "default"
        if not (
            overrides.is_declared_for(task, alias, self.queue)
            or job.name in self._allowed
            or overrides.is_authentic(task, alias, self.queue, payload)
            or overrides.predates_signatures(job.event.wall_ms, database)
        ):
            owner = tremula_backends().get(task.backend, self._backend)
            raise GiveUp(
                f"{task.module_path} is declared for the queue {owner.job_queue(task.queue_name)}"
                f" of the backend {task.backend}; submit it there, enqueue it with this worker's"
                f" SECRET_KEY, or allow it here with --task {task.module_path}"
            )

    def _attempt_on_asyncio(self, result: Any, job: JobContext) -> object:
        attempt = partial(self._attempt, result, job, db.connections.close_all)
        task = AsyncioTask(partial(_in_own_thread, attempt))
        try:
            while not task.ended.done():
                wait([task.ended], POLL_INTERVAL_S)  # a thread gets `Stopped` only between waits
        except Stopped:
            task.cancel()
            wait([task.ended])
            raise
        return task.result()

    def _attempt(self, result: Any, job: JobContext, close: Callable[[], None]) -> object:
        """Call the task between its signals, and then `close` this thread's connections."""
        task, sender, now = result.task, type(self._backend), timezone.now()
        results.update(
            result, "RUNNING", started_at=result.started_at or now, last_attempted_at=now
        )
        context = [TaskContext(task_result=result, job=job)] if task.takes_context else []
        has_returned = False
        try:
            with savepoints() if self._is_inline else checked_connections():
                signals.task_started.send(sender, task_result=result)
                returned = task.call(*context, *result.args, **result.kwargs)
            if postponed := store.postponement(job.usage.store):  # the task has caught it
                raise postponed
            has_returned = True  # its work is done, and must not be repeated
            value = results.encode_value(returned)
        except (Stopped, asyncio.CancelledError, Snooze) as error:  # the job worker settles these
            _start_traceback_in_task(error, task)
            close = db.connections.close_all  # a stopped thread is not used again
            if not isinstance(error, Snooze):
                log.warning("task %s was stopped: %s", result.id, NO_SIGNAL_NOTE)
            raise
        except BaseException as error:
            _start_traceback_in_task(error, task)
            if store.postponement(job.usage.store):  # the task has not failed
                raise
            failure = results.format_failure(error, self.id)
            if not has_returned and job.attempt < _attempts_allowed(task, job, error):
                log.warning("task %s failed, and will be retried", result.id, exc_info=True)
                return Failed(
                    failure, retry_in_ms=retry_delay_ms(error), cause=error, is_logged=True
                )
            results.add_error(result, failure)
            results.update(result, "FAILED", finished_at=timezone.now())
            signals.task_finished.send_robust(sender, task_result=result)
            return Failed(failure, final=True, cause=error, is_logged=True)
        else:
            results.update(result, "SUCCESSFUL", finished_at=timezone.now(), _return_value=value)
            signals.task_finished.send_robust(sender, task_result=result)
            return {"value": value, "worker": self.id}
        finally:
            if not self._is_inline:
                close()


async def _in_own_thread(attempt: Callable[[], object]) -> object:
    """Run an attempt in a new thread. Its task runs on this loop, and its queries there."""
    check_connections_in_threads(asyncio.get_running_loop())
    async with ThreadSensitiveContext():
        return await sync_to_async(attempt)()


def program_of(
    workers: Sequence[Worker],
    command: Sequence[str],
    allowed: Collection[str],
    hooks: Collection[str],
    *,
    selects_tasks: bool,
    identity: Sequence[object],
    concurrency: int,
) -> WorkerProgram:
    """Describe the workers to a supervisor. `hooks` has the patterns of `--hook`."""

    def load() -> list[Handler]:
        # Otherwise each new process would import them, within the timeout of a task.
        import_task_modules(() if hooks else allowed)
        raise_if_port_taken()
        close_after_import()
        on_shutdown(db.connections.close_all, overlap=True)
        on_shutdown(_movers.shutdown, overlap=True)
        add_outermost(HOOK_MIDDLEWARE, close_old_connections)
        handlers = select_hooks(imported_hooks(), hooks, selects_jobs=selects_tasks)
        if hooks and not selects_tasks:
            return handlers
        has_limit = async_concurrency(concurrency, current_variables()) is not None
        shared = async_task_names() if has_limit else ()
        for worker in workers:
            for name, policy in worker.policies().items():
                function = worker.run_async_task if name in shared else worker.run_task
                handlers.append(Handler(worker.job_queue, name, function, policy))
        return handlers

    by_queue: dict[str | None, Worker] = {each.job_queue: each for each in workers}

    def connection_of(queue: str | None) -> ConnectionSettings:
        """The hooks use the first queue's, and so does a queue that only a dead worker had."""
        return by_queue.get(queue, workers[0]).connection_settings()

    modules = [settings.SETTINGS_MODULE or "", *(app.name for app in apps.get_app_configs())]
    own = [each for each in modules if each.partition(".")[0] != "django"]
    return WorkerProgram(command, load, connection_of, identity, own)


async def run_in_threads(workers: Sequence[Worker], how: Working) -> None:
    """Work in this process until SIGTERM or Ctrl-C, and then drain."""
    stop = trio.Event()
    token = trio.lowlevel.current_trio_token()

    async def run(worker: Worker) -> None:
        endpoints, tls, options = worker.connection_settings()
        async with open_trio_client(endpoints, tls=tls, options=options) as client:
            await work(
                client,
                worker.job_queue,
                JobDispatcher(worker.run_task, worker.policies(), async_task_names()),
                stop,
                how,
            )

    with on_stop_signal(lambda: token.run_sync_soon(stop.set)):
        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(run, worker)


def _start_traceback_in_task(error: BaseException, task: Any) -> None:
    code = getattr(inspect.unwrap(task.func), "__code__", None)
    entry = error.__traceback__
    while entry is not None and entry.tb_frame.f_code is not code:
        entry = entry.tb_next
    error.with_traceback(entry or error.__traceback__)


def _attempts_allowed(task: Any, job: JobContext, error: BaseException) -> int:
    """Return how many attempts a task gets if it fails with this error.

    By default that is one, as in Django. It is more with `retry_on`, for `Retry`, and for a
    database outage, which would otherwise fail the whole backlog.
    """
    if refusal_behind(error):
        return 1
    is_requested = any(isinstance(each, Retry) for each in errors_in(error))
    retry_on = None if is_requested else retry_on_of(task)
    if isinstance(error, GiveUp) or (retry_on is not None and not isinstance(error, retry_on)):
        return 1
    is_outage = isinstance(error, db.OperationalError | db.InterfaceError)
    default = ATTEMPTS if retry_on or is_outage or is_requested else 1
    own = options_of(task).get("max_attempts")
    chosen = own or task.get_backend().options.get("MAX_ATTEMPTS")
    has_backoff = any(name.startswith(f"{POLICY_PREFIX}backoff") for name in job.event.headers)
    if has_backoff and not chosen and default == 1:
        log.warning("%s has a backoff, but needs max_attempts or retry_on to be retried", task.name)
    return chosen or default

"""Run tasks in the job worker, each as Django runs a request.

A sync task runs in one of the worker's threads. Async tasks share one asyncio loop, and each has
its own thread for the ORM, as under ASGI.
"""

import asyncio
import inspect
import os
import socket
from collections.abc import Callable, Collection, Iterable
from functools import partial
from threading import Thread
from typing import Any, Final, NamedTuple

import trio
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django import db
from django.utils import timezone

from tremula.client import open_client
from tremula.client.jobs.facade import BlockingJob
from tremula.client.jobs.handle import log
from tremula.client.jobs.options import Working
from tremula.client.jobs.worker import Stopped, on_stop_signal, work
from tremula.django import results
from tremula.django.adoption import adopt_tasks, move_task
from tremula.django.backend import ATTEMPTS, TremulaBackend, tremula_backends
from tremula.django.framework import base, signals
from tremula.django.loading import load_task
from tremula.errors import LimitExceeded, TremulaError
from tremula.handlers.exceptions import GiveUp, Snooze
from tremula.jobs.options import as_json
from tremula.limits.events import RESULT_BYTES_MAX
from tremula.tasks.asyncio_thread import run_in_asyncio
from tremula.tasks.callables import resolve

HAND_OVER_DELAY: Final = "2s"


class _Failure(NamedTuple):
    error: str
    is_final: bool


class Worker:
    """Runs the tasks in one queue of one backend. `allowed` has the patterns of `--task`."""

    def __init__(self, backend: TremulaBackend, queue: str, allowed: Collection[str]) -> None:
        self.id = f"{socket.gethostname()[:48]}-{os.getpid()}"
        self.queue = queue
        self.job_queue = backend.job_queue(queue)
        self._backend = backend
        self._allowed = allowed

    async def run(self, stop: trio.Event, how: Working, adopt_unprefixed: bool) -> None:
        adopt = partial(adopt_tasks, self._backend, self.queue, unprefixed=adopt_unprefixed)
        Thread(target=adopt, daemon=True).start()  # a long search must not delay the work
        endpoints, tls, options = self._backend.connection_settings()
        async with open_client(endpoints, tls=tls, options=options) as client:
            await work(client, self.job_queue, self._start, stop, how)

    def _start(self, job: BlockingJob) -> object:
        payload = results.decode_payload(job.data)
        alias = str(payload.get("backend", self._backend.alias))
        if alias != self._backend.alias and alias in tremula_backends():
            self._hand_over(job, tremula_backends()[alias])
            return None
        # An import error is retried: during a deployment, another worker may have the task.
        task = load_task(job.name, self._allowed)
        if "enqueued_ms" not in payload:
            self._check_declared_queue(task)
        result = results.initial_result(task, alias, self.queue, job.id, payload)
        if job.attempt > 1:
            results.add_attempts(result, self._backend.client.job(job.queue, job.id).info())
        earlier = result.worker_ids[:-1]  # a job keeps only its most recent attempts
        unknown = [results.UNKNOWN_WORKER] * (job.attempt - 1 - len(earlier))
        result.worker_ids[:] = [*unknown, *earlier, self.id]
        if inspect.iscoroutinefunction(result.task.func):
            return self._await_in_trio(result, job)
        return _settle(job, self._attempt(result, job.attempt, db.close_old_connections))

    def _hand_over(self, job: BlockingJob, owner: TremulaBackend) -> None:
        """Pass on a task that was stored while its backend shared this queue."""
        job.snooze(HAND_OVER_DELAY)  # a running job cannot move
        if owner.queue_prefix != self._backend.queue_prefix:
            log.warning("%r waits for --backend %s --adopt-unprefixed", job, owner.alias)
            return
        try:
            move_task(self._backend.client, job.queue, job.id, owner.job_queue(self.queue))
        except TremulaError as error:
            log.warning("cannot move %r to the backend %s: %s", job, owner.alias, error)

    def _check_declared_queue(self, task: Any) -> None:
        """Only `using(...).enqueue()` overrides the queue or backend that a task names."""
        is_own_backend = task.backend in ("default", self._backend.alias)
        if not (is_own_backend and task.queue_name in ("default", self.queue)):
            owner = tremula_backends().get(task.backend, self._backend)
            raise GiveUp(
                f"{task.module_path} is declared for the queue {owner.job_queue(task.queue_name)}"
                f" of the backend {task.backend}; submit it there"
            )

    async def _await_in_trio(self, result: Any, job: BlockingJob) -> object:
        async def in_asyncio() -> object:
            async with ThreadSensitiveContext():
                attempt = sync_to_async(self._attempt)
                return await attempt(result, job.attempt, db.connections.close_all)

        return await resolve(_settle(job, await run_in_asyncio(in_asyncio)))

    def _attempt(self, result: Any, number: int, close: Callable[[], None]) -> object:
        """Call the task between its signals, and then `close` this thread's connections."""
        task, sender, now = result.task, type(self._backend), timezone.now()
        results.update(
            result, "RUNNING", started_at=result.started_at or now, last_attempted_at=now
        )
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        try:
            db.reset_queries()
            db.close_old_connections()
            signals.task_started.send(sender, task_result=result)
            value = base.normalize_json(task.call(*context, *result.args, **result.kwargs))
            outcome = {"value": value, "worker": self.id}
            if (size := len(as_json(outcome).encode())) > RESULT_BYTES_MAX:
                raise LimitExceeded("result_bytes_max", size, RESULT_BYTES_MAX)
        except (Stopped, asyncio.CancelledError, Snooze):  # the job worker settles these
            close = db.connections.close_all  # a stopped thread is not used again
            raise
        except BaseException as error:
            failure = results.format_failure(error, self.id)
            if number < _attempts_allowed(task, error):
                log.warning("task %s failed, and will be retried", result.id, exc_info=True)
                return _Failure(failure, is_final=False)
            results.add_error(result, failure)
            results.update(result, "FAILED", finished_at=timezone.now())
            signals.task_finished.send_robust(sender, task_result=result)
            return _Failure(failure, is_final=True)
        else:
            results.update(result, "SUCCESSFUL", finished_at=timezone.now(), _return_value=value)
            signals.task_finished.send_robust(sender, task_result=result)
            return outcome
        finally:
            close()


async def run_workers(workers: Iterable[Worker], how: Working, adopt_unprefixed: bool) -> None:
    """Work until SIGTERM or Ctrl-C, and then drain."""
    for database in db.connections.settings.values():
        database["CONN_HEALTH_CHECKS"] = True  # the server may restart between two tasks
    stop, token = trio.Event(), trio.lowlevel.current_trio_token()
    with on_stop_signal(lambda: token.run_sync_soon(stop.set)):
        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(worker.run, stop, how, adopt_unprefixed)


def _settle(job: Any, outcome: object) -> object:
    """Return the job's result, or fail the job. In async code, its methods return awaitables."""
    if not isinstance(outcome, _Failure):
        return outcome
    return job.give_up(outcome.error) if outcome.is_final else job.fail(outcome.error)


def _attempts_allowed(task: Any, error: BaseException) -> int:
    """Django does not retry a task, but a database outage must not fail the whole backlog."""
    if isinstance(error, GiveUp):
        return 1
    default = ATTEMPTS if isinstance(error, db.OperationalError | db.InterfaceError) else 1
    return task.get_backend().options.get("MAX_ATTEMPTS") or default

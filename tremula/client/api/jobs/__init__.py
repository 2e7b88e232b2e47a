"""Client methods for jobs and queues.

    job = await client.submit("mail", "send", {"to": "ann@example.org"}, delay="10m")
    result = await job.wait(timeout="1h")

docs/reference/job-options.md lists the options. consumer.py iterates over jobs, and work/worker.py
runs functions for them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict, Unpack, cast, overload

from tremula.client.api import effects
from tremula.client.api.jobs.options import Functions, Working
from tremula.client.api.requesting import (
    Requesting,
    TimeoutOptions,
    delay_in_ms,
    in_ms,
    raises_malformed,
    wait_for,
)
from tremula.effects import Effect
from tremula.errors import JobFailed, Malformed, Rejected, Timeout, partly_applied_if
from tremula.groups.steps import REQUEST_STEPS_MAX, operation_steps
from tremula.jobs.functions import Submittable, shows_first_overload
from tremula.lazy_imports import trio
from tremula.protocol import LINEARIZABLE
from tremula.values.units import Duration

if TYPE_CHECKING:  # most programs and commands do not use jobs
    from tremula.client.api.jobs.consumer import Jobs
    from tremula.jobs.options import JobOptions, QueueOptions
    from tremula.jobs.updates import Update
    from tremula.workflows.targets import TargetWithoutInput, TypedTarget, UntypedTarget


COMPLETED: Final = "completed"
SUBMIT_BATCH_MAX: Final = 500

Details = dict[str, Any]
Rows = list[Details]
JobIds = list[int]  # `list` is a method below


class Filters(TypedDict, total=False):
    """Conditions that jobs must all meet."""

    state: str | None  # a state of docs/reference/jobs.md, such as "dead"
    name: str | None  # the job's name
    tag: str | None  # one of its tags
    key: str | None  # its ordering key
    concurrency_key: str | None  # the key of its concurrency limit
    unique_key: str | None  # the key that identifies its duplicates
    tenant: str | None  # the tenant that it was submitted for
    error: str | None  # a substring of an error
    search: str | None  # an ID, or a substring of a name, key, tenant, tag or error
    text: str | None  # the same, or a substring of the payload
    from_ms: int | None  # the earliest time of submission
    to_ms: int | None  # the latest time of submission
    runs: bool | None  # only workflow runs, or only other jobs


class Changes(TypedDict, total=False):
    """Options that can be changed on a waiting job."""

    priority: Literal["critical", "high", "normal", "low"] | int  # the new priority
    delay: Duration  # the time from now until it may start


class TrioJobHandle[Result = Any]:
    """A handle for a submitted job."""

    def __init__(
        self,
        requesting: Requesting,
        queue: str,
        identity: int,
        is_new: bool = False,
        result_type: Any = Any,
    ) -> None:
        self.queue = queue  # the name of the job's queue
        self.id = identity  # the job ID, for `client.job(queue, id)`
        self.is_new = is_new  # False if the submission matched an existing job
        self.result_type = result_type
        self._requesting = requesting

    def __repr__(self) -> str:
        return f"JobHandle({self.queue!r}, {self.id})"

    async def info(self, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the job's details. Raises Rejected("unknown_job") once it is no longer kept."""
        args = [self.queue, self.id, level]
        found = dict(await self._requesting.request("job.show", args, **wait))
        return {**found, "result": self._value(found["result"])}

    async def wait(self, **wait: Unpack[TimeoutOptions]) -> Result:
        """Wait for the job to finish and return its result. The default timeout is ten seconds.

        Raises JobFailed if the job is dead or cancelled, and Timeout. If its result could not be
        stored, that raises JobFailed too for an annotated function, and otherwise logs a warning.
        """
        try:
            found = await wait_for(
                self._requesting,
                "job.wait",
                [self.queue, self.id],
                lambda answer: answer is not None,
                wait,
            )
        except Timeout as error:
            error._awaited = f'job {self.id} of queue "{self.queue}"'
            raise
        if found["state"] != COMPLETED:
            raise JobFailed(self.queue, self.id, found["state"], found["error"])
        from tremula.jobs.states import dropped_result_note

        if found["result"] is None and dropped_result_note(found["error"] or ""):
            self._report_dropped_result(found["error"])
        result = self._value(found["result"])
        if self.result_type is not Any and result is not None:
            from tremula.values import typed_json

            result = raises_malformed(typed_json.decode_result)(result, self.result_type)
        return cast("Result", result)

    async def signal(self, name: str, value: object = None, **wait: Unpack[TimeoutOptions]) -> None:
        """Send a signal to a workflow's run. Raises Rejected("run_ended") if it is too late."""
        from tremula.workflows.starting import signal_job

        effect = raises_malformed(signal_job)(self.queue, self.id, name, value)
        await self._requesting.request(effect.name, effect.arguments, **wait)

    async def status(self, kind: Any = Any, **wait: Unpack[TimeoutOptions]) -> Any:
        """Return what a workflow's run has last passed to `run.set_status`, or None.

        The JSON data is converted to the type `kind`, if one is given.
        """
        from tremula.values import typed_json

        run = await self._requesting.request("workflow.show", [self.queue, self.id, 0, 1], **wait)
        if run.get("is_trimmed"):
            raise Rejected("job_trimmed", f"the status of run {self.id} was deleted to save space")
        status = self._value(run.get("status"))
        return None if status is None else raises_malformed(typed_json.decode)(status, kind)

    def follow(self) -> AsyncIterator[Update]:
        """Yield the job's output from its beginning, the changes of a run's status, and its end.

        `Transcript` adds the updates up. Raises Rejected("unknown_job") once the job is deleted.
        """
        from tremula.client.api.jobs.following import follow

        return follow(self._requesting, self.queue, self.id)

    async def create_ticket(
        self, *, expires: Duration | None = None, **wait: Unpack[TimeoutOptions]
    ) -> Details:
        """Return a ticket with which a browser can follow this job, and nothing else.

        Send it to the page as JSON. `expires` is at most "1h"; the default is ten minutes.
        """
        from tremula.client.api.jobs.following import create_ticket

        request = partial(self._requesting.request, **wait)
        return await create_ticket(request, self.queue, self.id, in_ms("expires", expires))

    async def timeline(self, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the state of a workflow's run, with its whole journal as `entries`."""
        entries: Rows = []
        while True:
            args = [self.queue, self.id, entries[-1]["number"] if entries else 0]
            page = await self._requesting.request("workflow.show", args, **wait)
            entries += [{**each, "result": self._value(each["result"])} for each in page["entries"]]
            if not page.pop("more"):
                return {**page, "status": self._value(page.get("status")), "entries": entries}

    async def cancel(
        self,
        grace: Duration | None = None,
        *,
        children: bool = False,
        **wait: Unpack[TimeoutOptions],
    ) -> bool:
        """Cancel the job. Return False if it had already finished.

        A running job's worker is asked to stop, and is ignored after `grace`, such as "30s". A
        workflow's run may clean up for as long as it needs, unless `grace` is "0s". The
        children and calls of a dead run continue, unless you pass `children=True`.
        """
        queue = Queue(self._requesting, self.queue)
        return bool(await queue.cancel([self.id], grace, children=children, **wait))

    async def retry(self, *, force: bool = False, **wait: Unpack[TimeoutOptions]) -> bool:
        """Run a dead or delayed job now. Return False if it is neither.

        A workflow's run that has compensated for its failed step repeats it only with `force`.
        """
        args = [self.queue, [self.id], force]
        return bool(await self._requesting.request("job.retry", args, **wait))

    async def change(self, **changes: Unpack[Changes]) -> bool:
        """Change the priority or start time. Return False if the job is not waiting."""
        args = [self.queue, [self.id], _changes(changes)]
        return bool(await self._requesting.request("job.change", args))

    async def move(self, to: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Move the job to another queue. Return False if it is running or finished.

        This handle stays valid.
        """
        return bool(await self._requesting.request("job.move", [self.queue, [self.id], to], **wait))

    def _report_dropped_result(self, note: str) -> None:
        if self.result_type is not Any:  # None would break the promise of its annotation
            raise JobFailed(self.queue, self.id, COMPLETED, note)
        from tremula.runtime.calls.logs import log  # slow to import

        log.warning("%r is completed, but %s", self, note)

    def _value(self, result: object) -> Any:
        """Decode a result. JSON values are stored as strings."""
        from tremula.values import zoned_json

        return zoned_json.loads(result) if isinstance(result, str) else result


class Queue:
    """A handle for a queue, which need not exist yet."""

    def __init__(self, requesting: Requesting, name: str) -> None:
        self.name = name  # the queue's name
        self._requesting = requesting

    async def define(self, **options: Unpack[QueueOptions]) -> None:
        """Set the given options, creating the queue if needed. None resets an option."""
        from tremula.jobs import options as job_options

        args = [self.name, raises_malformed(job_options.parse_queue_options)(options)]
        await self._requesting.request("queue.define", args)

    async def info(self, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the queue's options, workers and job counts. Raises Rejected("unknown_queue")."""
        return dict(await self._requesting.request("queue.show", [self.name], **wait))

    async def pause(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Pause the queue. Running jobs continue."""
        await self._requesting.request("group.pause", [f"job.{self.name}"], **wait)

    async def resume(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Resume the queue."""
        await self._requesting.request("group.resume", [f"job.{self.name}"], **wait)

    async def remove(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete the queue and its jobs, a thousand per request."""
        has_more = await self._requesting.request("queue.remove", [self.name], **wait)
        with partly_applied_if(True):
            while has_more:
                has_more = await self._requesting.request("queue.remove", [self.name], **wait)

    async def list(
        self, after: int = 0, limit: int | None = None, **filters: Unpack[Filters]
    ) -> Rows:
        """Return one page of jobs in ID order."""
        conditions = {name: value for name, value in filters.items() if value is not None}
        args = [self.name, conditions or None, after, limit]
        return list(await self._requesting.request("job.list", args))

    async def find(self, **filters: Unpack[Filters]) -> JobIds:
        """Return the IDs of all matching jobs."""
        return [job_id async for page in self.every_id(**filters) for job_id in page]

    async def every_id(self, **filters: Unpack[Filters]) -> AsyncIterator[JobIds]:
        """Yield the IDs of matching jobs page by page, for example to show progress."""
        conditions = {name: value for name, value in filters.items() if value is not None}
        after = 0
        while page := await self._requesting.request("job.find", [self.name, conditions, after]):
            yield page
            after = page[-1]

    async def every_job(self, **filters: Unpack[Filters]) -> AsyncIterator[Rows]:
        """Yield matching jobs page by page."""
        after = 0
        while page := await self.list(after, **filters):
            yield page
            after = page[-1]["id"]

    async def cancel(
        self,
        identities: Iterable[int],
        grace: Duration | None = None,
        *,
        children: bool = False,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Cancel up to a thousand jobs. Return how many had not finished.

        `children` also cancels the children and calls of dead runs.
        """
        args = [self.name, [*identities], in_ms("grace", grace), children]
        return int(await self._requesting.request("job.cancel", args, **wait))

    async def preview(self, identities: Iterable[int], **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the `states` of up to a thousand jobs, and what is `continuing` below dead runs.

        That explains why `cancel` or `retry` leaves a job as it is.
        """
        args = [self.name, [*identities]]
        return dict(await self._requesting.request("job.preview", args, **wait))

    async def retry(self, identities: Iterable[int], **wait: Unpack[TimeoutOptions]) -> int:
        """Run up to a thousand jobs now. Return how many were affected."""
        args = [self.name, [*identities]]
        return int(await self._requesting.request("job.retry", args, **wait))

    async def change(self, identities: Iterable[int], **changes: Unpack[Changes]) -> int:
        """Change the priority or start time of up to a thousand waiting jobs. Return how many."""
        args = [self.name, [*identities], _changes(changes)]
        return int(await self._requesting.request("job.change", args))

    async def move(self, identities: Iterable[int], to: str, **wait: Unpack[TimeoutOptions]) -> int:
        """Atomically move up to a thousand jobs to another queue, and return how many.

        Running and finished jobs are not moved.
        """
        args = [self.name, [*identities], to]
        return int(await self._requesting.request("job.move", args, **wait))


class Queueing(Requesting):
    """The client's methods for jobs."""

    @overload
    async def submit(
        self,
        /,
        queue: str,
        name: str,
        payload: object = None,
        *,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        **options: Unpack[JobOptions],
    ) -> TrioJobHandle[Any]: ...
    @overload
    async def submit[**P, T](
        self, function: Submittable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> TrioJobHandle[T]: ...
    @shows_first_overload
    async def submit(self, /, *args: Any, **kwargs: Any) -> TrioJobHandle:
        """Submit a job, as `submit(send, order)` or `submit("mail", "send", payload, delay="1m")`.

        After a function with `@job`, all arguments are its own, and `send.using(...)` sets options.
        A payload is a JSON value or bytes. The option `timeout` limits each attempt.
        """
        effect = effects.submit(*args, **kwargs)
        result_type = Any
        if args and not isinstance(args[0], str):
            from tremula.runtime.calls import results

            result_type = raises_malformed(results.result_type)(args[0])
        job_id, is_new = await self.request(*effect)
        return TrioJobHandle(self, str(effect.arguments[0]), job_id, is_new, result_type)

    async def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[TrioJobHandle]:
        """Submit many `submit(...)` effects, in atomic batches of 500.

        If a batch after the first is refused, this raises PartlyApplied.
        """
        waiting, handles = effects.items(jobs), list[TrioJobHandle]()
        if any(name != "job.submit" for name, *_ in waiting):
            raise Malformed("submit_many: expected only submit(...) effects")
        for part in _transactions(waiting):
            with partly_applied_if(bool(handles), done=(each.id for each in handles)):
                _, results = await self.request("txn", [[], part, []], **wait)
            handles += [
                TrioJobHandle(self, str(item[1]), job_id, is_new)
                for item, (job_id, is_new) in zip(part, results, strict=True)
            ]
        return handles

    @overload
    async def start_workflow[Input, T](
        self,
        target: TypedTarget[Input, T],
        input: Input,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> TrioJobHandle[T]: ...
    @overload
    async def start_workflow[T](
        self,
        target: TargetWithoutInput[T],
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> TrioJobHandle[T]: ...
    @overload
    async def start_workflow(
        self,
        target: UntypedTarget,
        input: object = ...,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> TrioJobHandle[Any]: ...
    async def start_workflow(
        self,
        target: Any,
        input: object = ...,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> TrioJobHandle:
        """Start a run of a workflow or of "QUEUE/NAME", or return the one that has this `id`."""
        from tremula.runtime.calls import results
        from tremula.workflows import starting

        effect = raises_malformed(starting.start_workflow)(target, input, id=id, **options)
        result_type = raises_malformed(results.result_type)(target)
        job_id, is_new = await self.request(*effect)
        return TrioJobHandle(self, str(effect.arguments[0]), job_id, is_new, result_type)

    @overload
    async def find_run[T](
        self, target: TypedTarget[Any, T], id: str, **wait: Unpack[TimeoutOptions]
    ) -> TrioJobHandle[T]: ...
    @overload
    async def find_run(
        self, target: UntypedTarget, id: str, **wait: Unpack[TimeoutOptions]
    ) -> TrioJobHandle[Any]: ...
    async def find_run(self, target: Any, id: str, **wait: Unpack[TimeoutOptions]) -> TrioJobHandle:
        """Return the run of a workflow that has this `id`. Raises Rejected("unknown_job")."""
        from tremula.runtime.calls import results
        from tremula.workflows import targets

        key = raises_malformed(targets.unique_key_of)(target, id)
        queue, _ = targets.address_of(target)
        found = await self.request("workflow.show", [queue, key, 0, 1], **wait)
        return TrioJobHandle(self, queue, found["id"], False, results.result_type(target))

    def job(self, queue: str, identity: int) -> TrioJobHandle:
        """Return a handle for a job."""
        return TrioJobHandle(self, queue, identity)

    def queue(self, name: str) -> Queue:
        """Return a handle for a queue."""
        return Queue(self, name)

    async def queues(self, after: str = "", **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return one page of queues in name order, each as `Queue.info` returns it."""
        return list(await self.request("queue.list", [after], **wait))

    def jobs(self, queue: str, worker: str | None = None, *, concurrency: int = 1) -> Jobs:
        """Iterate over the jobs of a queue. Requesting the next job completes the previous one.

        With a `concurrency` above 1, that many jobs may be in flight, and each must be settled
        explicitly. `worker` names this process.
        """
        from tremula.client.api.jobs.consumer import Jobs

        return Jobs(self, queue, worker, concurrency=concurrency)

    async def work(
        self,
        queue: str,
        functions: Functions,
        **how: Unpack[Working],
    ) -> None:
        """Run a function for each job of a queue, until SIGTERM or Ctrl-C.

        `functions` is a list of functions with `@job` or `@workflow`. Sync ones run in threads.
        Async ones run on the loop of an async client, or else on that of `loop=` or TREMULA_LOOP.
        docs/reference/workers.md compares this with the supervised worker.
        """
        from tremula.client.api.jobs.work import worker as job_worker

        stop, token = trio.Event(), trio.lowlevel.current_trio_token()
        with job_worker.on_stop_signal(lambda: token.run_sync_soon(stop.set)):
            await job_worker.work(self, queue, functions, stop, how)


def _transactions(jobs: list[list[object]]) -> Iterator[list[list[object]]]:
    """Split jobs into transactions that a node accepts. Many options or tags make them shorter."""
    first, steps = 0, 1
    for position, (name, *arguments) in enumerate(jobs):
        more = operation_steps(name, arguments)
        is_full = position - first == SUBMIT_BATCH_MAX or steps + more > REQUEST_STEPS_MAX
        if is_full and position > first:
            yield jobs[first:position]
            first, steps = position, 1
        steps += more
    if jobs:
        yield jobs[first:]


def _changes(changes: Mapping[str, Any]) -> dict[str, Any]:
    if unknown := changes.keys() - Changes.__optional_keys__:
        raise Malformed(f"a job has no option {', '.join(sorted(unknown))} that can be changed")
    given = dict(changes)
    if "delay" in given:
        given["delay_ms"] = delay_in_ms("delay", given.pop("delay"))
    return given

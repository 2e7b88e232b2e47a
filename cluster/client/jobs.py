"""Jobs and their queues, as a client sees them.

    job = await client.submit("mail", "send", {"to": "ann@example.org"}, delay="10m")
    result = await job.wait(timeout="1h")

docs/guides/jobs.md describes the options. Working on jobs has files of its own: job_consumer.py is
the loop, working.py runs functions.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict, Unpack

import trio

from cluster.client import effects
from cluster.client.requesting import Requesting, Waiting, in_ms, telling, wait_for
from cluster.errors import JobFailed, Malformed
from cluster.protocol import LINEARIZABLE
from hooks.effects import Effect, items
from pubsub.consumer_groups.steps import REQUEST_STEPS_MAX, operation_steps

if TYPE_CHECKING:  # most programs, and most commands, have nothing to do with jobs
    from cluster.client.job_consumer import Jobs
    from hooks.jobs.options import JobOptions, QueueOptions

COMPLETED: Final = "completed"
SUBMITTED_TOGETHER_MAX: Final = 500

Function = Callable[[Any], Any]
Facts = dict[str, Any]
Rows = list[Facts]
Identities = list[int]  # `list` is a method below


class Filters(TypedDict, total=False):
    """Which jobs of a queue; all that is named has to fit."""

    state: str | None
    name: str | None
    tag: str | None
    key: str | None
    concurrency_key: str | None
    unique_key: str | None
    tenant: str | None
    error: str | None  # a part of one


class Changes(TypedDict, total=False):
    """What can be said of a job that waits."""

    priority: Literal["critical", "high", "normal", "low"]
    delay: str  # from now
    delay_ms: int


class Working(TypedDict, total=False):
    """How a worker runs functions."""

    concurrency: int  # so many at a time, 1
    worker: str | None  # a name for this process
    grace: str  # for a job that is cancelled, and for all when the worker is to go: "5s"


class JobHandle:
    """A job that was submitted, wherever it is."""

    def __init__(
        self, requesting: Requesting, queue: str, identity: int, is_new: bool = False
    ) -> None:
        self.queue = queue
        self.id = identity
        self.is_new = is_new  # submitted just now, and not one that was there
        self._requesting = requesting

    def __repr__(self) -> str:
        return f"JobHandle({self.queue!r}, {self.id})"

    async def info(self, *, level: str = LINEARIZABLE, **wait: Unpack[Waiting]) -> Facts:
        """All that is known of it; raises Rejected("unknown_job") when it is forgotten."""
        args = [self.queue, self.id, level]
        found = dict(await self._requesting.request("job.show", args, **wait))
        return {**found, "result": _value(found["result"])}

    async def wait(self, **wait: Unpack[Waiting]) -> Any:
        """Wait until it is over, ten seconds if no `timeout` says otherwise; returns its result.
        Raises JobFailed when it is dead or cancelled, and Timeout."""
        found = await wait_for(
            self._requesting,
            "job.wait",
            [self.queue, self.id],
            lambda answer: answer is not None,
            wait,
        )
        if found["state"] != COMPLETED:
            raise JobFailed(self.queue, self.id, found["state"], found["error"])
        return _value(found["result"])

    async def cancel(
        self, grace: str | None = None, *, grace_ms: int | None = None, **wait: Unpack[Waiting]
    ) -> bool:
        """End it. If it runs, its worker is asked to stop, and after a `grace` like "30s" nobody
        listens to that any more. False: it was over."""
        args = [self.queue, [self.id], in_ms("grace", grace, grace_ms)]
        return bool(await self._requesting.request("job.cancel", args, **wait))

    async def retry(self, **wait: Unpack[Waiting]) -> bool:
        """Let it start now: a dead one anew, one that waits before its time. False: neither."""
        return bool(await self._requesting.request("job.retry", [self.queue, [self.id]], **wait))

    async def change(self, **changes: Unpack[Changes]) -> bool:
        """Give it another priority or time; False: it does not wait."""
        args = [self.queue, [self.id], _changes(changes)]
        return bool(await self._requesting.request("job.change", args))

    async def move(self, to: str, **wait: Unpack[Waiting]) -> bool:
        """Give it to another queue; False: it runs or is over. This handle still finds it."""
        return bool(await self._requesting.request("job.move", [self.queue, [self.id], to], **wait))


class Queue:
    """The queue of that name, whether or not it exists yet."""

    def __init__(self, requesting: Requesting, name: str) -> None:
        self.name = name
        self._requesting = requesting

    async def define(self, **options: Unpack[QueueOptions]) -> None:
        """Change the options that are named, None to the default. Without such a queue there is one
        from now on."""
        from hooks.jobs import options as job_options

        args = [self.name, telling(job_options.of_queue)(options)]
        await self._requesting.request("queue.define", args)

    async def info(self, **wait: Unpack[Waiting]) -> Facts:
        """Its options, its workers, and how many of its jobs wait, run, are dead or ended; raises
        Rejected("unknown_queue")."""
        return dict(await self._requesting.request("queue.show", [self.name], **wait))

    async def pause(self, **wait: Unpack[Waiting]) -> None:
        """Hand out no jobs until `resume`; what runs goes on."""
        await self._requesting.request("group.pause", [f"job.{self.name}"], **wait)

    async def resume(self, **wait: Unpack[Waiting]) -> None:
        """Hand out jobs again."""
        await self._requesting.request("group.resume", [f"job.{self.name}"], **wait)

    async def remove(self, **wait: Unpack[Waiting]) -> None:
        """Remove it with its jobs, a thousand at a time."""
        while await self._requesting.request("queue.remove", [self.name], **wait):
            pass

    async def list(
        self, after: int = 0, limit: int | None = None, **filters: Unpack[Filters]
    ) -> Rows:
        """A page of its jobs, by id."""
        fitting = {name: value for name, value in filters.items() if value is not None}
        args = [self.name, fitting or None, after, limit]
        return list(await self._requesting.request("job.list", args))

    async def find(self, **filters: Unpack[Filters]) -> Identities:
        """The ids of all of its jobs that fit."""
        return [identity async for page in self.every_id(**filters) for identity in page]

    async def every_id(self, **filters: Unpack[Filters]) -> AsyncIterator[Identities]:
        """The same, page by page: for a program that shows how far it is."""
        fitting = {name: value for name, value in filters.items() if value is not None}
        after = 0
        while page := await self._requesting.request("job.find", [self.name, fitting, after]):
            yield page
            after = page[-1]

    async def every_job(self, **filters: Unpack[Filters]) -> AsyncIterator[Rows]:
        """All of its jobs that fit, page by page."""
        after = 0
        while page := await self.list(after, **filters):
            yield page
            after = page[-1]["id"]

    async def cancel(
        self,
        identities: Iterable[int],
        grace: str | None = None,
        *,
        grace_ms: int | None = None,
        **wait: Unpack[Waiting],
    ) -> int:
        """End up to a thousand jobs; returns how many were not over."""
        args = [self.name, [*identities], in_ms("grace", grace, grace_ms)]
        return int(await self._requesting.request("job.cancel", args, **wait))

    async def retry(self, identities: Iterable[int], **wait: Unpack[Waiting]) -> int:
        """Let up to a thousand jobs start now; returns how many do."""
        args = [self.name, [*identities]]
        return int(await self._requesting.request("job.retry", args, **wait))

    async def change(self, identities: Iterable[int], **changes: Unpack[Changes]) -> int:
        """Give up to a thousand jobs that wait another priority or time; returns how many."""
        args = [self.name, [*identities], _changes(changes)]
        return int(await self._requesting.request("job.change", args))

    async def move(self, identities: Iterable[int], to: str, **wait: Unpack[Waiting]) -> int:
        """Give up to a thousand jobs to another queue, all or none; returns how many. Those that
        run or are over stay."""
        args = [self.name, [*identities], to]
        return int(await self._requesting.request("job.move", args, **wait))


class Queueing(Requesting):
    """The part of a client that has to do with jobs."""

    async def submit(
        self,
        queue: str,
        name: str,
        payload: object = None,
        *,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        **options: Unpack[JobOptions],
    ) -> JobHandle:
        """Give a job to a queue. The payload is a value that JSON can hold, or bytes. `timeout` is
        that of an attempt; docs/guides/jobs.md has the other options."""
        effect = effects.submit(
            queue, name, payload, content_type=content_type, headers=headers, **options
        )
        identity, is_new = await self.request(*effect)
        return JobHandle(self, queue, identity, is_new)

    async def submit_many(self, jobs: Iterable[Effect], **wait: Unpack[Waiting]) -> list[JobHandle]:
        """Many jobs, each an effect `submit(...)` of `tremula`: five hundred at a time, of which
        all or none are submitted."""
        waiting, handles = [*jobs], list[JobHandle]()
        if any(name != "job.submit" for name, *_ in waiting):
            raise Malformed("submit_many: effects submit(...) are needed, and no others")
        for part in _transactions(items(waiting)):
            _, results = await self.request("txn", [[], part, []], **wait)
            handles += [
                JobHandle(self, str(item[1]), identity, is_new)
                for item, (identity, is_new) in zip(part, results, strict=True)
            ]
        return handles

    def job(self, queue: str, identity: int) -> JobHandle:
        """The job of that id."""
        return JobHandle(self, queue, identity)

    def queue(self, name: str) -> Queue:
        """The queue of that name."""
        return Queue(self, name)

    async def queues(self, after: str = "", **wait: Unpack[Waiting]) -> Rows:
        """A page of the queues, each as `Queue.info` has it, by name."""
        return list(await self.request("queue.list", [after], **wait))

    def jobs(self, queue: str, worker: str | None = None, *, concurrency: int = 1) -> Jobs:
        """The jobs of a queue, one after the other: the one before is completed when the next is
        asked for. With a higher `concurrency` so many may be in hand, and each needs its own last
        word. `worker` names a running process."""
        from cluster.client.job_consumer import Jobs

        return Jobs(self, queue, worker, concurrency=concurrency)

    async def work(
        self,
        queue: str,
        functions: Function | Mapping[str, Function],
        **how: Unpack[Working],
    ) -> None:
        """Run a function for each job of a queue, or the one that has the job's name, until the
        program gets SIGTERM or Ctrl-C.

        A function gets the job. Async ones run under trio, others in threads. docs/guides/jobs.md
        says what follows from how they end.
        """
        from cluster.client import job_worker

        stop, token = trio.Event(), trio.lowlevel.current_trio_token()
        with job_worker.told_to_stop(lambda: token.run_sync_soon(stop.set)):
            await job_worker.work(self, queue, functions, stop, how)


def _transactions(jobs: list[list[object]]) -> Iterator[list[list[object]]]:
    """Split jobs into transactions that a node accepts. Many options or tags make them shorter."""
    first, steps = 0, 1
    for position, (name, *arguments) in enumerate(jobs):
        more = operation_steps(name, arguments)
        is_full = position - first == SUBMITTED_TOGETHER_MAX or steps + more > REQUEST_STEPS_MAX
        if is_full and position > first:
            yield jobs[first:position]
            first, steps = position, 1
        steps += more
    if jobs:
        yield jobs[first:]


def _value(result: object) -> Any:
    """What a worker returned: JSON is kept as text."""
    return json.loads(result) if isinstance(result, str) else result


def _changes(changes: Mapping[str, Any]) -> dict[str, Any]:
    given = dict(changes)
    if "delay" in given:
        given["delay_ms"] = in_ms("delay", given.pop("delay"), given.get("delay_ms"))
    return given

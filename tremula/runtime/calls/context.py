"""The first argument of a function with `@job`, wherever it runs.

`JobContext` extends `HookContext`, because a job is delivered as an event: its id is the revision,
and its name is the topic. Two fields lead to the worker:

- `job` is the channel for progress, log lines and cancellation.
- `worker_request` sends a request over the worker's own connection. It exists only in
  `client.work`, where the function runs in the process that holds the lease.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from tremula.jobs.options import JSON
from tremula.lazy_imports import trio
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.api.store import Store
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.calls.outcomes import POLICY_PREFIX
from tremula.runtime.calls.output import Output, Start
from tremula.runtime.tasks.callables import ON_ASYNCIO
from tremula.runtime.tasks.causes import Cause
from tremula.values import zoned_json


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False)
class JobContext(HookContext):
    """A job and its current attempt. It also has the members of `HookContext`.

    For a type checker, annotate it as `AsyncJobContext` in an async function.
    """

    queue: str  # the name of the job's queue
    worker_request: Callable[[str, list[Any]], Any] | None = None  # in `client.work`

    def __repr__(self) -> str:
        return f"Job({self.queue!r}, {self.id}, {self.name!r}, attempt={self.attempt})"

    def _cause(self) -> Cause:
        return Cause.of(self.cluster_id, self.handler, self.deliveries, self.queue)

    @property
    def id(self) -> int:
        """The job ID, for `client.job(queue, id)`."""
        return self.delivery.event.revision

    @property
    def name(self) -> str:
        """The job name."""
        return self.event.topic

    @property
    def idempotency_key(self) -> str:
        """A string that is the same for all attempts, for deduplication in other systems."""
        return self.event_id

    @property
    def headers(self) -> dict[str, str]:
        """The headers given at submission."""
        given = self.event.headers or {}
        return {name: text for name, text in given.items() if not name.startswith(POLICY_PREFIX)}

    @property
    def data(self) -> bytes:
        """The payload as it was sent, but with typed times as plain ISO 8601."""
        data = bytes(self.event.payload)
        return zoned_json.without_suffixes(data) if self.content_type == JSON else data

    @property
    def content_type(self) -> str | None:
        """The content type of the payload."""
        return self.event.content_type

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled.

        An async function is cancelled automatically. A sync one that continues is killed after the
        grace period. In a workflow's step, this is also true if `current_step().cancelled` is.
        """
        if self.job is not None and self.job.is_cancelled:
            return True
        step = CURRENT_STEP.get()
        return step is not None and step.cancelled

    @property
    def store(self) -> Store:
        """Reads and writes keys in a transaction, which commits with the job's completion.

        In a workflow it is `current_step().store`, and only a step may use it.
        """
        if not self.usage.in_workflow:
            return super(JobContext, self).store  # `slots` has replaced the class
        if (step := CURRENT_STEP.get()) is None:
            raise GiveUp(
                "a replay would not repeat what a workflow reads and writes through the store: use"
                " current_step().store inside a function that run.step calls"
            )
        return cast(Store, step.store)

    @property
    def output(self) -> Output:
        """Takes text and values for the job's followers, who keep them only if this start commits.

        In a workflow it is `current_step().output`, and only a step may use it.
        """
        if self.usage.in_workflow:
            if (step := CURRENT_STEP.get()) is None:
                raise GiveUp(
                    "a replay would repeat what a workflow writes: use current_step().output"
                    " inside a function that run.step calls, or run.set_status"
                )
            return cast(Output, step.output)
        if self.usage.output is None:
            start = Start(self.queue, self.id, self.fencing_token)
            # Threads may race to add one, and all use the first.
            vars(self.usage).setdefault("output", Output(start, self, lambda: self._is_async))
        return cast(Output, self.usage.output)

    def progress(self, percent: int | None = None, text: str = "") -> bool:
        """Report progress and add a line to the log, without waiting. Return False if cancelled.

        In a step of a sync workflow, this asks the cluster once a second, as `cancelled` does.
        """
        return HookContext.progress(self, percent, text)

    def request(self, name: str, args: list[Any]) -> Any:
        """Send any request of docs/reference/protocol.md. Await it in an async function."""
        return (self.worker_request or self.client.request)(name, args)

    @property
    def _is_async(self) -> bool:
        return self.scope is not None or ON_ASYNCIO.get()


def context_class(delivery: Delivery, queue: str | None) -> Callable[..., HookContext]:
    """Return the constructor of an attempt's context. Hot path."""
    return partial(JobContext, queue=queue) if delivery.is_job and queue else HookContext


def attach(
    context: HookContext,
    *,
    worker_request: Callable[[str, list[Any]], Any] | None = None,
    scope: trio.CancelScope | None = None,
) -> None:
    """Set the fields that depend on the event loop.

    This changes the frozen context in place, because a sync decorator may already have passed it to
    the async function.
    """
    object.__setattr__(context, "scope", scope)
    if isinstance(context, JobContext):
        object.__setattr__(context, "worker_request", worker_request)

"""The first argument of a function with `@job`, wherever it runs.

`JobContext` extends `HookContext`, because a job is delivered as an event: its id is the revision,
and its name is the topic. Two fields lead to the worker:

- `job` is the channel for progress, log lines and cancellation.
- `leased` is the client's own `Job` object. It exists only in `client.work`, where the function
  runs in the process that holds the lease.

With `leased`, methods such as `fail` send their request at once. Without it, they store the outcome
in `decided`, and the worker sends it when the function ends.

In release 0.4, `client.work` passed the `Job` itself. `__getattr__`, `LeasedJobType` and
`_set_own_attribute` let functions that rely on that keep working.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from dataclasses import FrozenInstanceError, dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast

from tremula.effects import Effect, WithEffects, as_list
from tremula.jobs.options import JSON, as_json
from tremula.lazy_imports import trio
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import GiveUp, Snooze
from tremula.runtime.api.store import Store
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.calls.outcomes import POLICY_PREFIX, Failed, Postponed
from tremula.runtime.calls.output import Output, Start
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.tasks.callables import ON_ASYNCIO
from tremula.runtime.tasks.causes import Cause
from tremula.values import typed_json, zoned_json
from tremula.values.units import Duration


class _Ready(int):
    """A truth value that may be awaited, as the methods of `AsyncioJob` and `TrioJob` are."""

    def __await__(self) -> Generator[None, None, bool]:
        yield from ()
        return bool(self)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False)
class JobContext(HookContext):
    """A job and its current attempt. It has the members of both `HookContext` and `Job`.

    For a type checker, annotate it as `AsyncJobContext` in an async function.
    """

    queue: str  # the name of the job's queue
    leased: Any = None  # in `client.work`: the `Job`, `AsyncioJob` or `TrioJob`
    # set by `complete`, `fail`, `snooze` or `give_up`; overrides the return value
    decided: list[object] = field(default_factory=list)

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
        is_active = HookContext.progress(self, percent, text)
        return cast(bool, _Ready(is_active)) if self._is_async else is_active

    def request(self, name: str, args: list[Any]) -> Any:
        """Send any request of docs/reference/protocol.md. Await it in an async function."""
        return (self.leased or self.client).request(name, args)

    def complete(self, result: object = None, effects: Iterable[Effect] = ()) -> Any:
        """Complete the job, at the latest when the function ends. Await it in an async one."""
        # With a store, the completion must wait for the transaction, which may conflict.
        # Output must be flushed first.
        if self.leased is None or self.usage.store is not None or self.usage.output is not None:
            given = [Effect(name, tuple(arguments)) for name, arguments in as_list(effects)]
            return self._decide(WithEffects(result, given))
        return self.leased.complete(_as_data(result), effects)

    def fail(
        self,
        error: str | BaseException,
        retry_in: Duration | None = None,
        *,
        retry_in_ms: int | None = None,
    ) -> Any:
        """Like `complete`, but fail this attempt, and retry after `retry_in` or the backoff."""
        if self.leased is not None:
            return self.leased.fail(error, retry_in, retry_in_ms=retry_in_ms)
        if retry_in is not None or retry_in_ms is not None:
            retry_in_ms = Snooze(retry_in, delay_ms=retry_in_ms).delay_ms
        return self._decide(Failed(error_text(error), retry_in_ms=retry_in_ms))

    def snooze(self, delay: Duration | None = None, *, delay_ms: int | None = None) -> Any:
        """Like `complete`, but run the job again after a delay. This attempt does not count."""
        if self.leased is not None:
            return self.leased.snooze(delay, delay_ms=delay_ms)
        return self._decide(Postponed(Snooze(delay, delay_ms=delay_ms).delay_ms))

    def give_up(self, error: str | BaseException) -> Any:
        """Like `complete`, but fail the job without further attempts."""
        if self.leased is not None:
            return self.leased.give_up(error)
        return self._decide(Failed(error_text(error), final=True))

    def __enter__(self) -> Self:
        """`with job:` is accepted, as for a `Job`. The end of the function settles it."""
        return self

    def __exit__(self, *error: object) -> None:
        pass

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        pass

    @property
    def _is_async(self) -> bool:
        return self.scope is not None or ON_ASYNCIO.get()

    def _decide(self, returned: object) -> object:
        self.decided.append(returned)
        return _Ready(True) if self._is_async else None

    if not TYPE_CHECKING:  # they would accept any name

        def __getattr__(self, name):
            """Offer the remaining members of a `TrioJob`, which `client.work` used to pass."""
            if name == "leased" or self.leased is None:
                raise AttributeError(f"a job has no attribute {name!r}")
            return getattr(self.leased, name)


class LeasedJobType(type):
    """Lets a context pass `isinstance(job, Job)`, as the argument of `client.work` did in 0.4."""

    def __instancecheck__(cls, instance: object) -> bool:
        job = instance.leased if isinstance(instance, JobContext) else instance
        return super().__instancecheck__(job)


def _set_own_attribute(job: JobContext, name: str, value: object) -> None:
    """Let a decorator add attributes, as it could to the `Job` of `client.work` in 0.4."""
    if job.leased is None or hasattr(JobContext, name):
        raise FrozenInstanceError(f"cannot assign to {name!r} of a job")
    setattr(job.leased, name, value)


# A frozen dataclass may not define this method itself.
JobContext.__setattr__ = _set_own_attribute  # type: ignore[method-assign,assignment]


def _as_data(result: object) -> object:
    """Convert a typed result for `Job.complete`, which takes JSON or bytes and refuses the rest."""
    if isinstance(result, bytes | bytearray | memoryview):
        return result
    try:
        as_json(result)
    except TypeError, ValueError:
        with suppress(TypeError, ValueError):
            return typed_json.encode_as_own_type(result)
    return result


def context_class(delivery: Delivery, queue: str | None) -> Callable[..., HookContext]:
    """Return the constructor of an attempt's context. Hot path."""
    return partial(JobContext, queue=queue) if delivery.is_job and queue else HookContext


def attach(
    context: HookContext, *, leased: object = None, scope: trio.CancelScope | None = None
) -> None:
    """Set the fields that depend on the event loop.

    This changes the frozen context in place, because a sync decorator may already have passed it to
    the async function.
    """
    object.__setattr__(context, "scope", scope)
    if isinstance(context, JobContext):
        object.__setattr__(context, "leased", leased)

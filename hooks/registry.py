"""The `@hook` decorator, and the context that a handler is called with.

    @hook("hooks.kv.*", priority=10)
    async def on_write(context: HookContext) -> list[Effect] | None: ...

The decorator only marks the function. There is no global registry, because one process may run many
nodes. The code that loads a module collects its marked functions.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, Final, Never, Protocol, TypeVar

import trio

from hooks.callables import validate_callable
from hooks.configuration.terms import RegisteredFunction
from hooks.delivery import Delivery
from hooks.execution.attempt import DRY_RUN_TOKEN, Exchange, Function
from hooks.ports import Clients, Log, Origin
from pubsub.durations import format_duration, in_ms
from pubsub.events import Event
from pubsub.history import event_id
from pubsub.limits import REDELIVERY_DELAY_MS_MAX

_MARK: Final = "__tremula_hook__"
_NON_OPTIONS: Final = ("pattern", "name")  # arguments of @hook that are not options
_F = TypeVar("_F", bound=Callable[..., Any])


class GiveUp(Exception):
    """Raise this in a handler to fail the event without retries. `on_failure` then applies."""


class Refused(GiveUp):
    """`GiveUp` for webhooks. It is reported without a traceback, which would show only our code."""

    def __init__(self, reason: str, response: str = "") -> None:
        super().__init__(reason)
        self.response = response  # the part of the receiver's response that `reason` quotes


class Veto(GiveUp):
    """Raise this in a veto rule's function to refuse the request. The client gets the message."""


class TryAgain(Exception):
    """Raised by built-in handlers to fail an attempt and delay the next by at least
    `retry_after_ms`.

    `hold_handler_ms` pauses the whole handler; 0 means for its circuit breaker's usual time.
    """

    def __init__(
        self, reason: str, retry_after_ms: int | None = None, hold_handler_ms: int | None = None
    ) -> None:
        super().__init__(reason)
        self.retry_after_ms = retry_after_ms
        self.hold_handler_ms = hold_handler_ms


class Snooze(Exception):
    """Raise this in a job to run it again after a delay like "10m". The attempt does not count."""

    def __init__(self, delay: str | None = None, *, delay_ms: int | None = None) -> None:
        found = in_ms("delay", delay, delay_ms) or 0
        if not (isinstance(found, int) and 0 <= found <= REDELIVERY_DELAY_MS_MAX):
            raise ValueError(f"delay: up to {REDELIVERY_DELAY_MS_MAX} ms, got {found!r}")
        super().__init__(f"not for {format_duration(found)}")
        self.delay_ms = found


class JobChannel(Protocol):
    """The channel between a running job function and its node."""

    @property
    def is_cancelled(self) -> bool: ...

    def report(self, text: str, percent: int | None) -> None:
        """Report the job's progress and log text."""


class BuiltIn(Protocol):
    """The implementation of a built-in handler type."""

    async def run(self, context: "HookContext", settings: Mapping[str, Any]) -> None:
        """Run one attempt with the handler's settings."""


class ClientUnavailable(Exception):
    """The handler runs in a place that provides no client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HookContext:
    """The argument of a handler: its events, and details of the current attempt."""

    deliveries: tuple[Delivery, ...]  # more than one only for a batch handler
    handler: str
    attempt: int  # from 1
    fencing_token: int  # higher than any earlier owner's, for external systems to compare
    cluster_id: str
    log: Log
    coalesced: int = 0  # how many earlier events of the key were skipped in favour of this one
    traceparent: str | None = None  # the W3C trace context for the work that the attempt causes
    scope: trio.CancelScope | None = None  # see `cancel_scope`
    clients: Clients | None = None  # see `client`
    job: JobChannel | None = None  # see `progress` and `cancelled`
    # request records that a webhook adds
    exchange: list[Exchange] = field(default_factory=list, repr=False)

    @property
    def delivery(self) -> Delivery:
        return self.deliveries[-1]

    @property
    def event(self) -> Event:
        """The event, or the newest event of a batch."""
        return self.deliveries[-1].event

    @property
    def events(self) -> tuple[Event, ...]:
        """All events of the batch in log order, or just the one event."""
        return tuple(delivery.event for delivery in self.deliveries)

    @property
    def cancel_scope(self) -> trio.CancelScope:
        """The cancel scope of an async handler, with the attempt's deadline.

        Extending the deadline has no effect, because the attempt is also stopped from outside. A
        sync handler has no scope.
        """
        if self.scope is None:
            raise RuntimeError("a sync handler has no cancel scope: nothing can cancel it")
        return self.scope

    @property
    def client(self) -> Any:
        """A client for this node: `tremula.TrioClient` if the handler is async, else
        `tremula.Client`.

        Its writes name the event as their cause, as effects do. Unlike effects, they are not
        committed with the event's completion: they are repeated on a retry, and remain if the
        attempt fails.
        """
        if self.clients is None:
            raise ClientUnavailable(
                "handlers have no client here: it comes with a node. Return effects, or give the"
                " InlineRunner some clients"
            )
        if self.scope is None:
            return self.clients.of_sync(self.origin)
        return self.clients.of_async(self.origin)

    def progress(self, percent: int | None = None, text: str = "") -> bool:
        """Report a job's progress and add a line to its log, without waiting.

        Return False if the job was cancelled. Outside a job this does nothing.
        """
        if percent is not None and not (isinstance(percent, int) and 0 <= percent <= 100):
            raise ValueError(f"percent: from 0 to 100, got {percent!r}")
        if self.job is not None:
            self.job.report(f"{text}\n" if text else "", percent)
        return not self.cancelled

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled.

        An async function is cancelled automatically. A sync one that continues is killed after the
        grace period.
        """
        return self.job is not None and self.job.is_cancelled

    @property
    def origin(self) -> Origin:
        """The cause to record in the events that this attempt produces."""
        event = self.event
        correlation_id = event.correlation_id
        return Origin(
            handler=self.handler,
            correlation_id=event.revision if correlation_id is None else correlation_id,
            causation_id=event.revision,
            hops=1 + max(delivery.event.hops for delivery in self.deliveries),
            traceparent=self.traceparent or event.traceparent,
        )

    @property
    def dry_run(self) -> bool:
        """Whether this is a test run (`cluster hook test --run`).

        Its effects are shown and discarded, but anything else that the handler does is real.
        """
        return self.fencing_token == DRY_RUN_TOKEN

    @property
    def topic(self) -> str:
        """The event's topic. For a triggered event, this is the topic that it imitates."""
        return self.delivery.topic

    @property
    def key(self) -> str | None:
        return self.delivery.event.key

    @property
    def revision(self) -> int:
        return self.delivery.event.revision

    @property
    def triggered(self) -> bool:
        """Whether the event was triggered manually, and not by a change."""
        return self.delivery.triggered

    @property
    def replayed(self) -> bool:
        """Whether the event is being delivered again, by a replay or a dead letter redrive."""
        return self.delivery.replayed

    @property
    def event_id(self) -> str:
        """An id that is the same for every attempt on every node, for deduplication elsewhere."""
        return event_id(self.cluster_id, self.revision)

    def content(self) -> Any:
        """Return the data that was submitted, published or written to the key.

        JSON is parsed, text is a string, and anything else is bytes. The result is None for a
        deleted or expired key and for erased data (`event.is_erased`), and the event's fields for
        any other system event.
        """
        return self.delivery.content()

    def contents(self) -> list[Any]:
        """Return the `content` of each event of a batch, in the order of `events`."""
        return [delivery.content() for delivery in self.deliveries]

    def payload(self) -> Any:
        """Return the (newest) event's fields as plain values; see docs/reference/events.md.

        For a job, return the submitted value or bytes.
        """
        return self.delivery.payload()

    def payloads(self) -> list[dict[str, Any]]:
        """Return the payloads of a batch, in the order of `events`."""
        return [delivery.payload() for delivery in self.deliveries]


@dataclass(frozen=True, slots=True)
class _Mark:
    pattern: object
    name: object
    options: dict[str, object]


def hook(
    pattern: str | None = None,
    *,
    name: str | None = None,
    version: int | None = None,
    filter: str | None = None,
    scope: str | None = None,
    selector: Mapping[str, str] | None = None,
    partitions: int | None = None,
    order_by: str | None = None,
    start: str | int | None = None,
    priority: int | None = None,
    after: str | Sequence[str] | None = None,
    concurrency: int | None = None,
    rate_limit: str | None = None,
    rate_limit_per_key: str | None = None,
    debounce: str | None = None,
    debounce_ms: int | None = None,
    debounce_max: str | None = None,
    debounce_ms_max: int | None = None,
    throttle: str | None = None,
    throttle_ms: int | None = None,
    batch_max: int | None = None,
    batch_wait: str | None = None,
    batch_wait_ms: int | None = None,
    timeout: str | None = None,
    timeout_ms: int | None = None,
    retry_count: int | None = None,
    on_failure: str | None = None,
    breaker_failures: int | None = None,
    breaker_open: str | None = None,
    breaker_open_ms: int | None = None,
    report_executions: bool | None = None,
    execution_mode: str | None = None,
    queue: str | None = None,
    job: str | None = None,
    job_priority: str | None = None,
    enabled: bool | None = None,
    required: bool | None = None,
    **unknown: Never,
) -> Callable[[_F], _F]:
    """Mark a sync or async function as a handler for topics that match `pattern`.

    Without a pattern, the function runs only if a `[[hooks.handlers]]` table names it. The
    arguments are the keys of that table (docs/guides/hooks.md), with the same defaults. They are
    validated when the node starts. Unknown arguments are reported then too, because raising here
    would keep the module's other handlers from loading.
    """
    given = dict(locals())
    if callable(pattern):
        raise TypeError("@hook needs its parentheses: @hook() or @hook(PATTERN)")
    options = {key: given[key] for key in _OPTIONS if given[key] is not None} | unknown

    def mark(function: _F) -> _F:
        setattr(function, _MARK, _Mark(pattern, name, options))
        return function

    return mark


def job(queue: str, names: str | None = None, **options: Any) -> Callable[[_F], _F]:
    """Mark a function as the worker for a queue's jobs.

    It gets the jobs whose names match the pattern `names`, or by default its own name. `options`
    are the arguments of `hook` that apply to jobs.
    """
    return hook(queue=queue, job=names, **options)


_OPTIONS: Final = tuple(
    name
    for name, parameter in inspect.signature(hook).parameters.items()
    if name not in _NON_OPTIONS and parameter.kind is not inspect.Parameter.VAR_KEYWORD
)


def is_marked(value: object) -> bool:
    """Return whether @hook marked the value. Avoids hasattr, which a lazy proxy always passes."""
    return isinstance(inspect.getattr_static(value, _MARK, None), _Mark)


def marked(module: ModuleType) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the name and function of each marked function, in source order."""
    for name, value in vars(module).items():
        if is_marked(value):
            yield name, value


def _takes_a_context(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function).bind(None)
    except TypeError:
        return False
    except ValueError:
        pass  # some callables have no signature
    return True


class Registry:
    """The discovered handler functions, by handler id."""

    def __init__(self) -> None:
        self.functions: dict[str, Function] = {}
        self.built_in: dict[str, BuiltIn] = {}  # by type; a handler host brings its own
        self._found: dict[str, RegisteredFunction] = {}

    @property
    def found(self) -> list[RegisteredFunction]:
        """The decorator arguments of each function, in the order of registration."""
        return list(self._found.values())

    def add(self, function: Callable[..., Any], where: str = "") -> None:
        """Register a marked function.

        Raises ValueError if its name is taken or it cannot be called.
        """
        mark: _Mark = getattr(function, _MARK)
        handler_id = str(getattr(function, "__name__", type(function).__name__))
        pattern, options = None, mark.options
        if isinstance(mark.name, str):
            handler_id = mark.name
        elif mark.name is not None:
            options = {**options, "name": mark.name}  # invalid; reported with the options
        if isinstance(mark.pattern, str):
            pattern = mark.pattern
        elif mark.pattern is not None:
            options = {**options, "pattern": mark.pattern}
        if self.functions.get(handler_id) is function:
            return
        where = where or f"{function.__module__}:{handler_id}"
        if handler_id in self.functions:
            other = self._found[handler_id].where
            raise ValueError(f'{where} and {other} both register a handler "{handler_id}"')
        if problem := validate_callable(function):
            raise ValueError(f"{where} {problem}")
        if not _takes_a_context(function):
            raise ValueError(f"{where} takes no event: a handler has one argument, the context")
        self.functions[handler_id] = function
        self._found[handler_id] = RegisteredFunction(
            handler_id=handler_id, where=where, pattern=pattern, options=options
        )

    def collect(self, modules: Iterable[ModuleType]) -> "Registry":
        """Register every marked function of the modules, in source order."""
        for module in modules:
            for name, function in marked(module):
                self.add(function, f"{module.__name__}:{name}")
        return self

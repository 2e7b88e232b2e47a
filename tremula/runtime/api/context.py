"""The context that a handler is called with.

A context belongs to one attempt, which is one call of the function. The function changes the
cluster in three ways: it returns effects (writes that commit together with the event's completion),
it uses `store` (a transaction that becomes such effects), or it uses `client` (immediate requests).

An attempt may start before the effects of the previous event of its key have committed. `earlier`
describes those effects. The store reads their values from there if it can, and otherwise the client
waits at a `Barrier` until they have committed.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from tremula.effects import Effect
from tremula.events.ancestry import event_id
from tremula.events.decoded import Event
from tremula.groups.barrier import Barrier
from tremula.runtime.api import write_back
from tremula.runtime.api.client_reads import ClientReads
from tremula.runtime.api.client_types import Client
from tremula.runtime.api.delivery import Delivery, Exchange
from tremula.runtime.api.earlier import NOTHING_EARLIER, Earlier
from tremula.runtime.api.key_reader import KeyReader, Values, read_keys
from tremula.runtime.api.store import Store
from tremula.runtime.tasks.callables import ON_ASYNCIO
from tremula.runtime.tasks.causes import Cause, child_environment
from tremula.values import hazards
from tremula.values.hazards import Hazard, HazardError

if TYPE_CHECKING:
    import trio

DRY_RUN_TOKEN: Final = 0  # a dry run's effects are discarded; real tokens start at 1


class Log(Protocol):
    """A structured log: a fixed message with fields."""

    def debug(self, message: str, /, **fields: object) -> None: ...
    def info(self, message: str, /, **fields: object) -> None: ...
    def warning(self, message: str, /, **fields: object) -> None: ...
    def error(self, message: str, /, **fields: object) -> None: ...


class Origin(NamedTuple):
    """The cause of a handler's request, which is recorded in the resulting events."""

    handler: str
    correlation_id: int | str
    causation_id: int  # the revision of the event being handled
    hops: int  # the length of the chain of effects and requests that led here
    traceparent: str | None
    cause: Cause | None = None  # for a client that is used outside of the attempt's task or thread


class Clients(Protocol):
    """Provides handlers with clients for their own node.

    The `cluster` package defines the types.
    """

    def of_async(self, origin: Origin) -> Any:
        """Return a trio client for the calling event loop."""

    def of_asyncio(self, origin: Origin) -> Any:
        """Return an asyncio client."""

    def of_sync(self, origin: Origin) -> Any:
        """Return a blocking client for a thread."""


class JobChannel(Protocol):
    """The channel between a running job function and its node or worker."""

    @property
    def is_cancelled(self) -> bool: ...

    def report(self, text: str, percent: int | None) -> None:
        """Report the job's progress and log text."""


class ClientUnavailable(Exception):
    """The handler runs in a place that provides no client."""


class Usage:
    """What an attempt has used of its context. This is the mutable part of a frozen context."""

    store: Store | None = None
    output: Any = None  # of a job, once it has used it
    barrier: Barrier | None = None
    key_reader: KeyReader | None = None  # of a hook
    has_client = False
    client_reads: ClientReads | None = None
    in_workflow = False  # the store belongs to its steps
    refusal: HazardError | None = None  # of the function itself, and not of a step
    changes: tuple[Any, ...] = ()  # the arguments of a hook on keys
    continues_reset = False
    check_id: str | None = None  # the `event_id` of a veto rule
    function: object = None  # the user's function, for reports
    is_strict: str | None = None  # the setting `strict`, where one process has several nodes


@dataclass(frozen=True, slots=True, kw_only=True)
class HookContext:
    """The argument of a handler: its events, and details of the current attempt.

    For a type checker, annotate it as `AsyncHookContext` in an async function.
    """

    deliveries: tuple[Delivery, ...]  # more than one only for a batch handler
    handler: str  # the handler's name
    attempt: int  # the number of this attempt, from 1
    fencing_token: int  # never decreases for a key, for external systems to compare
    cluster_id: str  # the ID of the cluster
    log: Log  # a logger with fields, as in `log.info("reserving", order=7)`
    coalesced: int = 0  # how many earlier events of the key were skipped in favour of this one
    is_batch: bool = False  # whether the handler has `batch_max`, even if it gets one event
    traceparent: str | None = None  # the W3C trace context for the work that the attempt causes
    scope: trio.CancelScope | None = None  # see `cancel_scope`
    clients: Clients | None = None  # see `client`
    job: JobChannel | None = None  # gets log records and `progress`, and knows `cancelled`
    earlier: Earlier = NOTHING_EARLIER  # the uncommitted effects that this attempt must see
    on_hazard: Callable[[Hazard], None] = field(default=hazards.log_once, repr=False)  # reports it
    # request records that a webhook adds
    exchange: list[Exchange] = field(default_factory=list, repr=False)
    usage: Usage = field(default_factory=Usage, repr=False, compare=False)  # see `store`

    @property
    def delivery(self) -> Delivery:
        return self.deliveries[-1]

    @property
    def event(self) -> Event:
        """The event, or the newest event of a batch."""
        return tuple.__new__(Event, self.deliveries[-1].event)  # faster than `_make`

    @property
    def events(self) -> tuple[Event, ...]:
        """All events of the batch in log order, or just the one event."""
        return tuple(Event._make(delivery.event) for delivery in self.deliveries)

    @property
    def cancel_scope(self) -> trio.CancelScope:
        """The cancel scope of a trio handler, with the attempt's deadline.

        Extending the deadline has no effect, because the attempt is also stopped from outside. A
        sync handler has no scope.
        """
        if ON_ASYNCIO.get():
            raise RuntimeError('only trio has cancel scopes: use asyncio.timeout, or loop="trio"')
        if self.scope is None:
            raise RuntimeError("a sync handler has no cancel scope: nothing can cancel it")
        return self.scope

    @property
    def client(self) -> Client:
        """A client for this node: `tremula.AsyncioClient` or `tremula.TrioClient` if the handler is
        async, else `tremula.Client`.

        Its writes name the event as their cause, as effects do. Unlike effects, they are not
        committed with the event's completion: they are repeated on a retry, and remain if the
        attempt fails. Its reads see the effects of the earlier events of the same key.
        """
        self.usage.has_client = True
        client: Client = self._ordered_client()
        return client

    @property
    def store(self) -> Store:
        """Reads and writes keys in a transaction, which commits with the event's completion."""
        if self.usage.store is None:
            values = self.earlier.values
            # Only the client can wait for earlier effects whose values are unknown.
            has_reader = self.usage.key_reader and not (values is None and self.earlier.follows)
            self.usage.store = Store(
                self._ordered_client if values is None else self._plain_client,
                {} if values is None else values,
                is_async=self.scope is not None or ON_ASYNCIO.get(),
                expiring=self.earlier.expiring,
                is_for_rule=self.delivery.is_proposed,
                on_writes=self._check_client_reads,
                reader=self._read_keys if has_reader else None,
            )
        return self.usage.store

    def continue_reset(self) -> None:
        """In `on_reset`: run the function again after this transaction, and before the pass."""
        if not self.delivery.is_reset:
            raise RuntimeError("only the on_reset function of a hook on keys can continue a reset")
        self.usage.continues_reset = True

    @property
    def _may_call(self) -> bool:
        """Whether `client.call` is no hazard here. Only a plain job has no better form."""
        return self.delivery.is_job and not self.usage.in_workflow

    def _read_keys(self, keys: Sequence[str]) -> Awaitable[Values]:
        """A write of the client may have gone to another node, so reads after it need a quorum."""
        usage = self.usage
        assert usage.key_reader is not None, "the store has checked it"
        assert usage.store is not None, "it is the caller"
        is_async = usage.store._is_async
        return read_keys(usage.key_reader, keys, not usage.has_client, is_async=is_async)

    def _note_key_read(self, key: str | None) -> None:
        if self.usage.client_reads is None:
            self.usage.client_reads = ClientReads()
        self.usage.client_reads.add(key)

    def _check_client_reads(self) -> None:
        if self.usage.client_reads is not None:
            self.usage.client_reads.check()

    def _check_request(self, name: str, arguments: Sequence[Any]) -> None:
        # A client's write commits at once, so the store's reads do not protect it.
        write_back.check_writes(self.deliveries, [Effect(name, tuple(arguments))], None)

    def _report_hazard(self, hazard: Hazard) -> None:
        function = self.handler  # one function may run many jobs, as it does for Django
        if not self.delivery.is_job:
            function = getattr(self.usage.function, "__name__", function)
        self.on_hazard(hazard._replace(handler=self.handler, function=function))

    def _note_refusal(self, error: HazardError) -> None:
        self.usage.refusal = error

    def _ordered_client(self) -> Any:
        """Return a client that first waits for the effects of the earlier events."""
        if not self.earlier.follows:
            return self._plain_client()
        if self.usage.barrier is None:
            self.usage.barrier = Barrier(self.handler, self.earlier.follows)
        return self._plain_client()._after(self.usage.barrier)

    def _plain_client(self) -> Any:
        if self.clients is None:
            raise ClientUnavailable(
                "handlers have no client here: it comes with a node. Return effects, or give the"
                " InlineRunner some clients"
            )
        if ON_ASYNCIO.get():
            return self.clients.of_asyncio(self.origin)
        if self.scope is None:
            return self.clients.of_sync(self.origin)
        return self.clients.of_async(self.origin)

    def progress(self, percent: int | None = None, text: str = "") -> bool:
        """Report a job's progress and add a line to its log, without waiting.

        Return False if the job was cancelled. A hook has no percentage.
        """
        if percent is not None and not (isinstance(percent, int) and 0 <= percent <= 100):
            raise ValueError(f"percent: an integer from 0 to 100, got {percent!r}")
        if self.job is None:
            return True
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
            cause=self._cause(),
        )

    def subprocess_env(self) -> dict[str, str]:
        """Return `os.environ` with this attempt's cause, for the `env` of `subprocess.run`.

        The clients in that process then continue the event's chain, so that a loop is stopped.
        """
        return child_environment(self._cause())

    def _cause(self) -> Cause:
        return Cause.of(self.cluster_id, self.handler, self.deliveries)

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
        """The event's key."""
        return self.delivery.event.key

    @property
    def revision(self) -> int:
        """The event's position in the log."""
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
        """An id that is the same for every attempt on every node, for deduplication elsewhere.

        A write that a veto rule checks has no event yet, so each check has an id of its own.
        """
        if self.delivery.is_proposed:
            if self.usage.check_id is None:
                self.usage.check_id = f"{self.cluster_id}-check-{os.urandom(16).hex()}"
            return self.usage.check_id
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

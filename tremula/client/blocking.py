"""The blocking client, for programs without an event loop.

    with open_client("127.0.0.1:7470") as client:
        client.put("greeting", b"hello")
        with client.group("billing").consume() as deliveries:
            for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_client(...)` stays open until `client.close()`.

The methods are those of `TrioClient`, with the same arguments, results and errors. The
client is thread-safe, and makes requests in the calling thread (drivers/blocking.py). Use a
consumer as a context manager: on exit its acks are committed, and unacknowledged events go to other
members immediately.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Self, Unpack, overload

from tremula.client.api.client import TrioClient
from tremula.client.api.events.request_reply import BlockingCallTypes
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.jobs import TrioJobHandle
from tremula.client.api.jobs.options import Functions, HookSource, HookWorking, Working
from tremula.client.api.leases.lease import TrioLease
from tremula.client.api.leases.requests import LeaseOrId
from tremula.client.api.requesting import TimeoutOptions
from tremula.client.api.results import Entry, Event
from tremula.client.facades.admin import (
    ErasuresFacade,
    HooksFacade,
    LeasesFacade,
    SchedulesFacade,
    TokensFacade,
    VetoesFacade,
    WebhooksFacade,
)
from tremula.client.facades.base import (
    ClientFacade,
    ClientPart,
    ConsumerFacade,
    DeliveryFacade,
    GroupFacade,
    JobHandleFacade,
    LeaseFacade,
    QueueFacade,
    SubscriptionFacade,
)
from tremula.client.facades.locks import BlockingLock, ElectionFacade, LockingFacade
from tremula.client.facades.proxy import BlockingForm, blocking, wait_for_result
from tremula.effects import Effect
from tremula.errors import Closed
from tremula.lazy_imports import trio
from tremula.values.units import Duration

if TYPE_CHECKING:  # most programs never need them
    from tremula.client.api.jobs.handle import TrioJob
    from tremula.client.facades.deferred import BlockingCollection as BlockingCollection
    from tremula.client.facades.deferred import BlockingJob as BlockingJob
    from tremula.client.facades.deferred import BlockingJobs as BlockingJobs
    from tremula.jobs.functions import Submittable
    from tremula.jobs.options import JobOptions
    from tremula.records.indexes import Codec, Index
    from tremula.records.tuples import Key, Subspace
    from tremula.workflows.targets import TargetWithoutInput, TypedTarget, UntypedTarget


def _load(name: str) -> Any:
    if name not in ("BlockingCollection", "BlockingJob", "BlockingJobs"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("tremula.client.facades.deferred"), name)


if not TYPE_CHECKING:
    __getattr__ = _load  # hidden from type checkers, which would accept any name


class BlockingDelivery(DeliveryFacade, BlockingForm):
    """A delivered event; see `tremula.client.api.groups.delivery.Delivery`."""


class _Closing:
    """A context manager that calls `close` on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        self.close()

    def close(self) -> None:
        raise NotImplementedError


class BlockingSubscription(SubscriptionFacade, _Closing):
    """An iterator of events. Close it with `with` or `close`."""

    def __enter__(self) -> Self:
        wait_for_result(self._portal.call(self._wait_started))
        return self

    def __iter__(self) -> Iterator[Event]:
        return self

    def __next__(self) -> Event:
        """Wait for the next event."""
        while (event := self._arrivals.pop()) is None:
            wait_for_result(self._arrivals.refill())
        return event


class BlockingConsumer(ConsumerFacade[BlockingDelivery], _Closing, BlockingForm):
    """An iterator of deliveries; see `tremula.client.api.groups.consumer.Consumer`."""

    _delivery = BlockingDelivery

    def __iter__(self) -> Iterator[BlockingDelivery]:
        return self

    def __next__(self) -> BlockingDelivery:
        """Ack the previous delivery unless it is settled, and wait for the next."""
        self._ack_last()
        while (delivery := self._pop()) is None:
            wait_for_result(self._arrivals.refill())
        return delivery

    def __enter__(self) -> Self:
        wait_for_result(self._begin(Consumer.__aenter__))
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._note_end(error)
        super().__exit__(kind, error, traceback)

    close = blocking(Consumer.aclose)


class BlockingGroup(GroupFacade[BlockingConsumer], BlockingForm):
    """One consumer group; see `tremula.client.api.groups.group.Group`."""

    _consumer = BlockingConsumer


class BlockingHooks(HooksFacade, BlockingForm):
    """The handlers of the cluster; see `tremula.client.api.admin.hooks.Hooks`."""


class BlockingSchedules(SchedulesFacade, BlockingForm):
    """The cluster's schedules; see `tremula.client.api.admin.schedules.Schedules`."""


class BlockingWebhooks(WebhooksFacade, BlockingForm):
    """The cluster's webhooks; see `tremula.client.api.admin.webhooks.Webhooks`."""


class BlockingVetoes(VetoesFacade, BlockingForm):
    """The cluster's veto rules; see `tremula.client.api.admin.vetoes.Vetoes`."""


class BlockingLease(LeaseFacade, BlockingForm):
    """A lease that is renewed during `with`; see `TrioLease`."""

    def __enter__(self) -> Self:
        entering, is_new = None, self._target._term is None
        try:
            entering = self._begin(TrioLease.__aenter__)
            wait_for_result(entering)
        except BaseException:
            if entering is not None:
                entering.cancel()
            if is_new:
                self._begin(TrioLease._abandon)  # it may have been granted just now
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            wait_for_result(self._exit(error))
        except BaseException as problem:
            self._exit(problem)  # an interrupt may have come before the revocation
            raise


class BlockingLeases(LeasesFacade, BlockingForm):
    """The cluster's leases; see `tremula.client.api.leases.requests.Leases`."""

    def keep_alive(self, lease: LeaseOrId) -> BlockingLease:
        """Return an existing lease that `with` renews, but does not revoke."""
        portal, leases = self._resolve()
        return BlockingLease(self._lifetime, portal, leases.keep_alive(lease))


class BlockingElection(ElectionFacade[BlockingLock], BlockingForm):
    """An election; see `tremula.client.api.locks.Election`."""

    _lock_class = BlockingLock


class BlockingTokens(TokensFacade, BlockingForm):
    """Tokens and roles; see `tremula.client.api.admin.tokens.Tokens`."""


class BlockingJobHandle[Result = Any](JobHandleFacade, BlockingForm):
    """A job that was submitted; see `TrioJobHandle`."""

    if TYPE_CHECKING:

        def wait(self, **wait: Unpack[TimeoutOptions]) -> Result: ...


class BlockingQueue(QueueFacade, BlockingForm):
    """A queue; see `tremula.client.api.jobs.Queue`."""


def _submit_method[**P](
    method: Callable[Concatenate[TrioClient, P], Awaitable[TrioJobHandle]],
) -> Callable[Concatenate[BlockingClient, P], BlockingJobHandle]:
    """Wrap a method that returns a job handle."""
    submit = blocking(method)

    @wraps(method)
    def call(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJobHandle:
        return self._submitted(submit(self, *args, **kwargs))

    return call


class BlockingErasures(ErasuresFacade, BlockingForm):
    """The cluster's erasures; see `tremula.client.api.admin.erasure.Erasures`."""


class BlockingClient(
    BlockingCallTypes,
    ClientFacade[
        BlockingGroup, BlockingSubscription, BlockingJobHandle, BlockingQueue, "BlockingJobs"
    ],
    LockingFacade[BlockingLock, BlockingElection],
    _Closing,
    BlockingForm,
):
    """A blocking cluster client. Every method may raise a `TremulaError`."""

    _group = BlockingGroup
    _subscription = BlockingSubscription
    _handle = BlockingJobHandle
    _queue = BlockingQueue
    _jobs = staticmethod(lambda: _load("BlockingJobs"))
    _lock_class = BlockingLock
    _election_class = BlockingElection

    hooks = ClientPart(BlockingHooks)
    schedules = ClientPart(BlockingSchedules)
    webhooks = ClientPart(BlockingWebhooks)
    tokens = ClientPart(BlockingTokens)
    vetoes = ClientPart(BlockingVetoes)
    erasures = ClientPart(BlockingErasures)
    leases = ClientPart(BlockingLeases)

    if TYPE_CHECKING:  # a wrapper would lose the overloads

        @overload
        def get(
            self, key: str, *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> Entry | None: ...
        @overload
        def get[T](
            self, key: str, type: type[T], *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> T | None: ...
        @overload
        def get(
            self, key: str, type: object, *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> Any: ...
        def get(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        def submit(
            self,
            /,
            queue: str,
            name: str,
            payload: object = None,
            *,
            content_type: str | None = None,
            headers: dict[str, str] | None = None,
            **options: Unpack[JobOptions],
        ) -> BlockingJobHandle[Any]: ...
        @overload
        def submit[**P, T](
            self, function: Submittable[P, T], /, *args: P.args, **kwargs: P.kwargs
        ) -> BlockingJobHandle[T]: ...
        def submit(self, /, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        def start_workflow[Input, T](
            self,
            target: TypedTarget[Input, T],
            input: Input,
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> BlockingJobHandle[T]: ...
        @overload
        def start_workflow[T](
            self,
            target: TargetWithoutInput[T],
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> BlockingJobHandle[T]: ...
        @overload
        def start_workflow(
            self,
            target: UntypedTarget,
            input: object = ...,
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> BlockingJobHandle[Any]: ...
        def start_workflow(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        def find_run[T](
            self, target: TypedTarget[Any, T], id: str, **wait: Unpack[TimeoutOptions]
        ) -> BlockingJobHandle[T]: ...
        @overload
        def find_run(
            self, target: UntypedTarget, id: str, **wait: Unpack[TimeoutOptions]
        ) -> BlockingJobHandle[Any]: ...
        def find_run(self, *args: Any, **kwargs: Any) -> Any: ...

    else:
        get = blocking(TrioClient.get)
        submit = _submit_method(TrioClient.submit)
        start_workflow = _submit_method(TrioClient.start_workflow)
        find_run = _submit_method(TrioClient.find_run)

    def lease(self, ttl: Duration | None = None) -> BlockingLease:
        """Return a lease that is granted, renewed and revoked by `with`."""
        portal, client = self._resolve()
        return BlockingLease(self._lifetime, portal, client.lease(ttl))

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> BlockingCollection:
        """Return a handle for the records in a subspace, with their secondary indexes."""
        from tremula.client.api.records.collection import Collection
        from tremula.client.facades.deferred import BlockingCollection
        from tremula.records.indexes import Layout

        make = partial(Collection, layout=Layout(space, indexes, codec))
        return BlockingCollection(self._lifetime, lambda client: make(self._find(client)))

    def work(
        self,
        queue: str,
        functions: Functions,
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `TrioClient.work`.

        Async functions run on the event loop that they declare, and others in threads.
        """
        from tremula.client.api.jobs.stop_signals import SIGNAL_POLL_S
        from tremula.client.api.jobs.work import worker as job_worker
        from tremula.client.api.jobs.work.threads import AsyncioAccess

        portal, client = self._resolve()
        stop = trio.Event()

        def for_asyncio(job: TrioJob) -> object:
            from tremula.client.asyncio import AsyncioJob  # slow to import

            return AsyncioJob(self._lifetime, portal, job)

        access = AsyncioAccess(None, for_asyncio)
        with job_worker.on_stop_signal(lambda: portal.call_soon(stop.set)):
            run_worker = partial(job_worker.work, client, queue, functions, stop, how, access)
            wait_for_result(portal.call(run_worker), SIGNAL_POLL_S)

    @contextmanager
    def hook_worker(self, *hooks: HookSource, **how: Unpack[HookWorking]) -> Iterator[None]:
        """Run hooks during a `with` block; see `TrioClient.hook_worker`."""
        portal, client = self._resolve()  # first, because it explains a failure under gevent
        from tremula.client.api.hook_worker.worker import ProgramHookWorker

        worker = ProgramHookWorker(client, hooks, how, None)
        try:
            wait_for_result(portal.call(worker.__aenter__))
            yield
        finally:
            with suppress(Closed):  # then the client has closed it
                wait_for_result(portal.call(worker.aclose))

    def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[BlockingJobHandle]:
        """Submit many jobs; see `TrioClient.submit_many`."""
        submitted = blocking(TrioClient.submit_many)(self, jobs, **wait)
        return [self._submitted(each) for each in submitted]

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._lifetime.close(error)

    def close(self) -> None:
        """Close all consumers, and then the client."""
        self._lifetime.close()


open_client = BlockingClient.open

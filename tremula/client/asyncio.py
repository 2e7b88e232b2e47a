"""The asyncio client.

    async with open_asyncio_client("127.0.0.1:7470") as client:
        await client.put("greeting", b"hello")
        async with client.group("billing").consume() as deliveries:
            async for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_asyncio_client(...)` stays open until `await client.aclose()`.

The methods are those of `TrioClient`, with the same arguments, results and errors. The
client makes requests on the caller's event loop (drivers/asyncio.py). Cancelling a coroutine stops
the wait, but does not undo a request that was sent.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Self, Unpack, overload

from tremula.client.api.client import TrioClient
from tremula.client.api.events.request_reply import AsyncCallTypes
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.jobs import TrioJobHandle
from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.jobs.options import Functions, HookSource, HookWorking, Working
from tremula.client.api.jobs.stop_signals import SIGNAL_POLL_S
from tremula.client.api.records.collection import Collection
from tremula.client.api.requesting import TimeoutOptions
from tremula.client.api.results import Entry, Event
from tremula.client.connection.drivers.asyncio import AsyncioDriver
from tremula.client.connection.link import Link
from tremula.client.facades.admin import (
    ErasuresFacade,
    HooksFacade,
    SchedulesFacade,
    TokensFacade,
    VetoesFacade,
    WebhooksFacade,
)
from tremula.client.facades.asyncio_coordination import (
    AsyncioElection,
    AsyncioLease,
    AsyncioLeases,
    AsyncioLock,
)
from tremula.client.facades.asyncio_methods import AsyncioForm, async_method
from tremula.client.facades.base import (
    ClientFacade,
    ClientPart,
    ConsumerFacade,
    DeliveryFacade,
    GroupFacade,
    JobHandleFacade,
    QueueFacade,
    SubscriptionFacade,
)
from tremula.client.facades.deferred import CollectionFacade, JobsFacade
from tremula.client.facades.jobs import JobFacade
from tremula.client.facades.locks import LockingFacade
from tremula.effects import Effect
from tremula.errors import Closed
from tremula.lazy_imports import trio
from tremula.records.indexes import Codec, Index, Layout
from tremula.records.tuples import Key, Subspace
from tremula.values.units import Duration

if TYPE_CHECKING:
    from tremula.jobs.functions import Submittable
    from tremula.jobs.options import JobOptions
    from tremula.workflows.targets import TargetWithoutInput, TypedTarget, UntypedTarget


async def _wake_periodically() -> None:
    while True:  # noqa: ASYNC110 - only wakes the loop
        await asyncio.sleep(SIGNAL_POLL_S)


class AsyncioDelivery(DeliveryFacade, AsyncioForm):
    """A delivered event; see `tremula.client.api.groups.delivery.Delivery`."""


class _AsyncClosing:
    """An async context manager that calls `aclose` on exit."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        raise NotImplementedError


class AsyncioSubscription(SubscriptionFacade, _AsyncClosing):
    """An iterator of events. Close it with `async with` or `aclose`."""

    async def __aenter__(self) -> Self:
        try:
            await asyncio.wrap_future(self._portal.call(self._wait_started))
        except asyncio.CancelledError:
            self.close()
            raise
        return self

    def __aiter__(self) -> AsyncIterator[Event]:
        return self

    async def __anext__(self) -> Event:
        """Wait for the next event."""
        while (event := self._arrivals.pop()) is None:
            await asyncio.wrap_future(self._arrivals.refill())
        return event

    async def position(self) -> int | None:
        """Return the revision up to which the log was read, or None while events are buffered."""
        return await asyncio.wrap_future(self._portal.call(self._current_position))

    async def aclose(self) -> None:
        """Close the subscription."""
        self.close()


class AsyncioConsumer(ConsumerFacade[AsyncioDelivery], _AsyncClosing, AsyncioForm):
    """An iterator of deliveries; see `tremula.client.api.groups.consumer.Consumer`."""

    _delivery = AsyncioDelivery

    def __aiter__(self) -> AsyncIterator[AsyncioDelivery]:
        return self

    async def __anext__(self) -> AsyncioDelivery:
        """Ack the previous delivery unless it is settled, and wait for the next."""
        self._ack_last()
        while (delivery := self._pop()) is None:
            await asyncio.wrap_future(self._arrivals.refill())
        return delivery

    async def __aenter__(self) -> Self:
        await asyncio.wrap_future(self._begin(Consumer.__aenter__))
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._note_end(error)
        await super().__aexit__(kind, error, traceback)

    aclose = async_method(Consumer.aclose)


class AsyncioGroup(GroupFacade[AsyncioConsumer], AsyncioForm):
    """One consumer group; see `tremula.client.api.groups.group.Group`."""

    _consumer = AsyncioConsumer


class AsyncioCollection(CollectionFacade, AsyncioForm):
    """Records with secondary indexes; see `tremula.client.api.records.collection.Collection`."""


class AsyncioHooks(HooksFacade, AsyncioForm):
    """The handlers of the cluster; see `tremula.client.api.admin.hooks.Hooks`."""


class AsyncioSchedules(SchedulesFacade, AsyncioForm):
    """The cluster's schedules; see `tremula.client.api.admin.schedules.Schedules`."""


class AsyncioWebhooks(WebhooksFacade, AsyncioForm):
    """The cluster's webhooks; see `tremula.client.api.admin.webhooks.Webhooks`."""


class AsyncioVetoes(VetoesFacade, AsyncioForm):
    """The cluster's veto rules; see `tremula.client.api.admin.vetoes.Vetoes`."""


class AsyncioTokens(TokensFacade, AsyncioForm):
    """Tokens and roles; see `tremula.client.api.admin.tokens.Tokens`."""


class AsyncioJob(JobFacade, AsyncioForm):
    """A job leased to this worker; see `TrioJob`."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return await asyncio.wrap_future(self._begin(TrioJob.__aexit__, kind, error, traceback))


class AsyncioJobs(JobsFacade[AsyncioJob]):
    """An iterator of jobs; see `tremula.client.api.jobs.consumer.Jobs`."""

    _job = AsyncioJob

    def __aiter__(self) -> AsyncIterator[AsyncioJob]:
        return self

    async def __anext__(self) -> AsyncioJob:
        """Complete the previous job unless it is settled, and wait for the next."""
        return self._wrap(await asyncio.wrap_future(self._begin(Jobs.__anext__)))

    async def __aenter__(self) -> Self:
        await asyncio.wrap_future(self._begin(Jobs.__aenter__))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await asyncio.wrap_future(self._begin(Jobs.__aexit__, kind, error, traceback))

    aclose = async_method(Jobs.aclose)


class AsyncioJobHandle[Result = Any](JobHandleFacade, AsyncioForm):
    """A job that was submitted; see `TrioJobHandle`."""

    if TYPE_CHECKING:

        async def wait(self, **wait: Unpack[TimeoutOptions]) -> Result: ...


class AsyncioQueue(QueueFacade, AsyncioForm):
    """A queue; see `tremula.client.api.jobs.Queue`."""


def _submit_method[**P](
    method: Callable[Concatenate[TrioClient, P], Awaitable[TrioJobHandle]],
) -> Callable[Concatenate[AsyncioClient, P], Coroutine[Any, Any, AsyncioJobHandle]]:
    """Wrap a method that returns a job handle."""
    submit = async_method(method)

    @wraps(method)
    async def call(self: AsyncioClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncioJobHandle:
        return self._submitted(await submit(self, *args, **kwargs))

    return call


class AsyncioErasures(ErasuresFacade, AsyncioForm):
    """The cluster's erasures; see `tremula.client.api.admin.erasure.Erasures`."""


class AsyncioClient(
    AsyncCallTypes,
    ClientFacade[AsyncioGroup, AsyncioSubscription, AsyncioJobHandle, AsyncioQueue, AsyncioJobs],
    LockingFacade[AsyncioLock, AsyncioElection],
    _AsyncClosing,
    AsyncioForm,
):
    """A cluster client for asyncio. Every method may raise a `TremulaError`."""

    _group = AsyncioGroup
    _subscription = AsyncioSubscription
    _handle = AsyncioJobHandle
    _queue = AsyncioQueue
    _jobs = staticmethod(lambda: AsyncioJobs)
    _lock_class = AsyncioLock
    _election_class = AsyncioElection

    hooks = ClientPart(AsyncioHooks)
    schedules = ClientPart(AsyncioSchedules)
    webhooks = ClientPart(AsyncioWebhooks)
    tokens = ClientPart(AsyncioTokens)
    vetoes = ClientPart(AsyncioVetoes)
    erasures = ClientPart(AsyncioErasures)
    leases = ClientPart(AsyncioLeases)

    if TYPE_CHECKING:  # a wrapper would lose the overloads

        @overload
        async def get(
            self, key: str, *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> Entry | None: ...
        @overload
        async def get[T](
            self, key: str, type: type[T], *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> T | None: ...
        @overload
        async def get(
            self, key: str, type: object, *, level: str = ..., **wait: Unpack[TimeoutOptions]
        ) -> Any: ...
        async def get(self, *args: Any, **kwargs: Any) -> Any: ...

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
        ) -> AsyncioJobHandle[Any]: ...
        @overload
        async def submit[**P, T](
            self, function: Submittable[P, T], /, *args: P.args, **kwargs: P.kwargs
        ) -> AsyncioJobHandle[T]: ...
        async def submit(self, /, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        async def start_workflow[Input, T](
            self,
            target: TypedTarget[Input, T],
            input: Input,
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> AsyncioJobHandle[T]: ...
        @overload
        async def start_workflow[T](
            self,
            target: TargetWithoutInput[T],
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> AsyncioJobHandle[T]: ...
        @overload
        async def start_workflow(
            self,
            target: UntypedTarget,
            input: object = ...,
            *,
            id: str | None = None,
            **options: Unpack[JobOptions],
        ) -> AsyncioJobHandle[Any]: ...
        async def start_workflow(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        async def find_run[T](
            self, target: TypedTarget[Any, T], id: str, **wait: Unpack[TimeoutOptions]
        ) -> AsyncioJobHandle[T]: ...
        @overload
        async def find_run(
            self, target: UntypedTarget, id: str, **wait: Unpack[TimeoutOptions]
        ) -> AsyncioJobHandle[Any]: ...
        async def find_run(self, *args: Any, **kwargs: Any) -> Any: ...

    else:
        get = async_method(TrioClient.get)
        submit = _submit_method(TrioClient.submit)
        start_workflow = _submit_method(TrioClient.start_workflow)
        find_run = _submit_method(TrioClient.find_run)

    def lease(self, ttl: Duration | None = None) -> AsyncioLease:
        """Return a lease that is granted, renewed and revoked by `async with`."""
        portal, client = self._resolve()
        return AsyncioLease(self._lifetime, portal, client.lease(ttl))

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> AsyncioCollection:
        """Return a handle for the records in a subspace, with their secondary indexes."""
        make = partial(Collection, layout=Layout(space, indexes, codec))
        return AsyncioCollection(self._lifetime, lambda client: make(self._find(client)))

    async def work(
        self,
        queue: str,
        functions: Functions,
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `TrioClient.work`.

        Async functions run in this event loop, and others in threads.
        """
        from tremula.client.api.jobs.work import worker as job_worker
        from tremula.client.api.jobs.work.threads import AsyncioAccess

        portal, client = self._resolve()
        stop = trio.Event()
        access = AsyncioAccess(
            asyncio.get_running_loop(), partial(AsyncioJob, self._lifetime, portal)
        )
        with job_worker.on_stop_signal(lambda: portal.call_soon(stop.set)):
            run_worker = partial(job_worker.work, client, queue, functions, stop, how, access)
            signal_polling = asyncio.ensure_future(_wake_periodically())
            try:
                await asyncio.wrap_future(portal.call(run_worker))
            finally:
                signal_polling.cancel()

    @asynccontextmanager
    async def hook_worker(
        self, *hooks: HookSource, **how: Unpack[HookWorking]
    ) -> AsyncIterator[None]:
        """Run hooks during an `async with` block; see `TrioClient.hook_worker`."""
        from tremula.client.api.hook_worker.worker import ProgramHookWorker

        portal, client = self._resolve()
        worker = ProgramHookWorker(client, hooks, how, "asyncio", asyncio.get_running_loop())
        try:
            await asyncio.wrap_future(portal.call(worker.__aenter__))
            yield
        finally:
            with suppress(Closed):  # then the client has closed it
                await asyncio.shield(asyncio.wrap_future(portal.call(worker.aclose)))

    async def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[AsyncioJobHandle]:
        """Submit many jobs; see `TrioClient.submit_many`."""
        submitted = await async_method(TrioClient.submit_many)(self, jobs, **wait)
        return [self._submitted(each) for each in submitted]

    def _any_link(self) -> Link | None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._lifetime.link
        return self._lifetime.link_nowait

    async def __aenter__(self) -> Self:
        """Connect, so that `node` and `cluster_id` are known although they cannot wait."""
        try:
            client = self._lifetime.direct(AsyncioDriver)
            if client is not None and isinstance(client.driver, AsyncioDriver):
                await client.driver.open()
        except Closed:
            pass  # The first call reports it.
        except BaseException as error:
            await self._close(error)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._close(error)

    async def aclose(self) -> None:
        """Close all consumers, and then the client."""
        await self._close(None)

    async def _close(self, error: BaseException | None) -> None:
        if self._lifetime.has_portal:
            await asyncio.to_thread(self._lifetime.close, error)
        else:
            self._lifetime.close(error)
        await asyncio.sleep(0)  # the driver closes its connection in a callback


open_asyncio_client = AsyncioClient.open

"""The asyncio client.

    async with open_client("127.0.0.1:7470") as client:
        await client.put("greeting", b"hello")
        async with client.group("billing").consume() as deliveries:
            async for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_client(...)` stays open until `await client.aclose()`.

The methods are those of `tremula.client.Client`, with the same arguments, results and errors. The
client runs under trio in its own thread (portal.py). Cancelling a coroutine stops the wait, but
does not undo a request that was sent.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

import trio

from tremula.client.asyncio_coordination import (
    AsyncioElection,
    AsyncioLease,
    AsyncioLeases,
    AsyncioLock,
)
from tremula.client.asyncio_methods import async_iterator_method, async_method
from tremula.client.client import Client
from tremula.client.collection import Collection
from tremula.client.consumer import Consumer
from tremula.client.delivery import Delivery as TrioDelivery
from tremula.client.erasure import Erasures
from tremula.client.facade import (
    ClientFacade,
    CollectionFacade,
    ConsumerFacade,
    DeliveryFacade,
    Facade,
    GroupFacade,
    JobHandleFacade,
    JobsFacade,
    QueueFacade,
    SubscriptionFacade,
)
from tremula.client.group import Group
from tremula.client.hooks import Hooks
from tremula.client.indexes import Codec, Index, Layout
from tremula.client.jobs import JobHandle, Queue
from tremula.client.jobs.consumer import Jobs
from tremula.client.jobs.facade import JobFacade
from tremula.client.jobs.handle import Job
from tremula.client.jobs.options import Function, Working
from tremula.client.locks.facade import LockingFacade
from tremula.client.requesting import TimeoutOptions
from tremula.client.results import Event
from tremula.client.schedules import Schedules
from tremula.client.stop_signals import SIGNAL_POLL_S
from tremula.client.tokens import Tokens
from tremula.client.tuples import Key, Subspace
from tremula.client.vetoes import Vetoes
from tremula.client.webhooks import Webhooks
from tremula.effects import Effect
from tremula.tasks.callables import await_future

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


async def _wake_periodically() -> None:
    while True:  # noqa: ASYNC110 - only wakes the loop
        await asyncio.sleep(SIGNAL_POLL_S)


class AsyncioDelivery(DeliveryFacade):
    """A delivered event; see `tremula.client.delivery.Delivery`."""

    ack = async_method(TrioDelivery.ack)
    nack = async_method(TrioDelivery.nack)
    dead_letter = async_method(TrioDelivery.dead_letter)
    extend = async_method(TrioDelivery.extend)


class _AsyncClosing:
    """An async context manager that calls `aclose` on exit."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        raise NotImplementedError


class AsyncioSubscription(SubscriptionFacade, _AsyncClosing):
    """An iterator of events. Close it with `async with` or `aclose`."""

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


class AsyncioConsumer(ConsumerFacade[AsyncioDelivery], _AsyncClosing):
    """An iterator of deliveries; see `tremula.client.consumer.Consumer`."""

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

    flush = async_method(Consumer.flush)
    aclose = async_method(Consumer.aclose)


class AsyncioGroup(GroupFacade[AsyncioConsumer]):
    """One consumer group; see `tremula.client.group.Group`."""

    _consumer = AsyncioConsumer

    create = async_method(Group.create)
    describe = async_method(Group.describe)
    pause = async_method(Group.pause)
    resume = async_method(Group.resume)
    seek = async_method(Group.seek)
    skip = async_method(Group.skip)
    delete = async_method(Group.delete)
    dead_letters = async_method(Group.dead_letters)
    redrive = async_method(Group.redrive)
    purge = async_method(Group.purge)


class AsyncioCollection(CollectionFacade):
    """Records with secondary indexes; see `tremula.client.collection.Collection`."""

    get = async_method(Collection.get)
    put = async_method(Collection.put)
    delete = async_method(Collection.delete)
    update = async_method(Collection.update)
    lookup = async_method(Collection.lookup)
    scan = async_iterator_method(Collection.scan)
    backfill = async_method(Collection.backfill)
    drop_index = async_method(Collection.drop_index)


class AsyncioHooks(Facade[Hooks]):
    """The handlers of the cluster; see `tremula.client.hooks.Hooks`."""

    list = async_method(Hooks.list)
    info = async_method(Hooks.info)
    metrics = async_method(Hooks.metrics)
    trigger = async_method(Hooks.trigger)
    enable = async_method(Hooks.enable)
    disable = async_method(Hooks.disable)
    forget = async_method(Hooks.forget)
    settings = async_method(Hooks.settings)
    set_publish_topics = async_method(Hooks.set_publish_topics)
    events = async_method(Hooks.events)
    explain = async_method(Hooks.explain)
    test = async_method(Hooks.test)
    history = async_method(Hooks.history)
    wait = async_method(Hooks.wait)


class AsyncioSchedules(Facade[Schedules]):
    """The cluster's schedules; see `tremula.client.schedules.Schedules`."""

    add = async_method(Schedules.add)
    list = async_method(Schedules.list)
    info = async_method(Schedules.info)
    next = async_method(Schedules.next)
    pause = async_method(Schedules.pause)
    resume = async_method(Schedules.resume)
    run = async_method(Schedules.run)
    backfill = async_method(Schedules.backfill)
    remove = async_method(Schedules.remove)


class AsyncioWebhooks(Facade[Webhooks]):
    """The cluster's webhooks; see `tremula.client.webhooks.Webhooks`."""

    create = async_method(Webhooks.create)
    list = async_method(Webhooks.list)
    info = async_method(Webhooks.info)
    update = async_method(Webhooks.update)
    delete = async_method(Webhooks.delete)
    rotate = async_method(Webhooks.rotate)
    enable = async_method(Webhooks.enable)
    disable = async_method(Webhooks.disable)
    test = async_method(Webhooks.test)
    deliveries = async_method(Webhooks.deliveries)
    answer = async_method(Webhooks.answer)
    resend = async_method(Webhooks.resend)
    recover = async_method(Webhooks.recover)


class AsyncioVetoes(Facade[Vetoes]):
    """The cluster's veto rules; see `tremula.client.vetoes.Vetoes`."""

    set = async_method(Vetoes.set)
    list = async_method(Vetoes.list)
    info = async_method(Vetoes.info)
    enable = async_method(Vetoes.enable)
    disable = async_method(Vetoes.disable)
    remove = async_method(Vetoes.remove)


class AsyncioTokens(Facade[Tokens]):
    """Tokens and roles; see `tremula.client.tokens.Tokens`."""

    create = async_method(Tokens.create)
    list = async_method(Tokens.list)
    info = async_method(Tokens.info)
    change = async_method(Tokens.change)
    rotate = async_method(Tokens.rotate)
    revoke = async_method(Tokens.revoke)
    roles = async_method(Tokens.roles)
    set_role = async_method(Tokens.set_role)
    remove_role = async_method(Tokens.remove_role)
    create_ticket = async_method(Tokens.create_ticket)
    certificate_role = async_method(Tokens.certificate_role)
    set_certificate_role = async_method(Tokens.set_certificate_role)
    revoke_certificate = async_method(Tokens.revoke_certificate)
    revoked_certificates = async_method(Tokens.revoked_certificates)


class AsyncioJob(JobFacade):
    """A job leased to this worker; see `tremula.client.jobs.handle.Job`."""

    complete = async_method(Job.complete)
    fail = async_method(Job.fail)
    snooze = async_method(Job.snooze)
    give_up = async_method(Job.give_up)
    progress = async_method(Job.progress)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return await asyncio.wrap_future(self._begin(Job.__aexit__, kind, error, traceback))


class AsyncioJobs(JobsFacade[AsyncioJob]):
    """An iterator of jobs; see `tremula.client.jobs.consumer.Jobs`."""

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


class AsyncioJobHandle(JobHandleFacade):
    """A job that was submitted; see `tremula.client.jobs.JobHandle`."""

    info = async_method(JobHandle.info)
    wait = async_method(JobHandle.wait)
    cancel = async_method(JobHandle.cancel)
    retry = async_method(JobHandle.retry)
    change = async_method(JobHandle.change)
    move = async_method(JobHandle.move)


class AsyncioQueue(QueueFacade):
    """A queue; see `tremula.client.jobs.Queue`."""

    define = async_method(Queue.define)
    info = async_method(Queue.info)
    pause = async_method(Queue.pause)
    resume = async_method(Queue.resume)
    remove = async_method(Queue.remove)
    list = async_method(Queue.list)
    find = async_method(Queue.find)
    every_id = async_iterator_method(Queue.every_id)
    every_job = async_iterator_method(Queue.every_job)
    cancel = async_method(Queue.cancel)
    retry = async_method(Queue.retry)
    change = async_method(Queue.change)
    move = async_method(Queue.move)


def _submit_method(
    method: Callable[Concatenate[Client, P], Awaitable[JobHandle]],
) -> Callable[Concatenate[AsyncioClient, P], Coroutine[Any, Any, AsyncioJobHandle]]:
    """Wrap a trio method that returns a job handle."""

    @wraps(method)
    async def call(self: AsyncioClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncioJobHandle:
        return self._submitted(await asyncio.wrap_future(self._begin(method, *args, **kwargs)))

    return call


class AsyncioErasures(Facade[Erasures]):
    """The cluster's erasures; see `tremula.client.erasure.Erasures`."""

    start = async_method(Erasures.start)
    get = async_method(Erasures.get)
    list = async_method(Erasures.list)
    wait = async_method(Erasures.wait)


class AsyncioClient(
    ClientFacade[
        AsyncioGroup,
        AsyncioHooks,
        AsyncioSchedules,
        AsyncioWebhooks,
        AsyncioTokens,
        AsyncioVetoes,
        AsyncioSubscription,
        AsyncioJobHandle,
        AsyncioQueue,
        AsyncioJobs,
    ],
    LockingFacade[AsyncioLock, AsyncioElection],
    _AsyncClosing,
):
    """A cluster client for asyncio. Every method may raise a `TremulaError`."""

    _group = AsyncioGroup
    _hooks = AsyncioHooks
    _schedules = AsyncioSchedules
    _webhooks = AsyncioWebhooks
    _tokens = AsyncioTokens
    _vetoes = AsyncioVetoes
    _subscription = AsyncioSubscription
    _handle = AsyncioJobHandle
    _queue = AsyncioQueue
    _jobs = AsyncioJobs
    _lock = AsyncioLock
    _election = AsyncioElection

    request = async_method(Client.request)
    put = async_method(Client.put)
    delete = async_method(Client.delete)
    batch = async_method(Client.batch)
    txn = async_method(Client.txn)
    get = async_method(Client.get)
    range = async_method(Client.range)
    every_key = async_iterator_method(Client.every_key)
    count = async_method(Client.count)
    publish = async_method(Client.publish)
    publish_batch = async_method(Client.publish_batch)
    publish_all = async_method(Client.publish_all)
    publish_later = async_method(Client.publish_later)
    emit = async_method(Client.emit)
    emit_and_wait = async_method(Client.emit_and_wait)
    reply = async_method(Client.reply)
    respond = async_method(Client.respond)
    cancel_delayed = async_method(Client.cancel_delayed)
    delayed_events = async_method(Client.delayed_events)
    topics = async_method(Client.topics)
    read_events = async_method(Client.read_events)
    event = async_method(Client.event)
    query_events = async_method(Client.query_events)
    every_event = async_iterator_method(Client.every_event)
    trace_events = async_method(Client.trace_events)
    status = async_method(Client.status)
    members = async_method(Client.members)
    groups = async_method(Client.groups)
    wait_handled = async_method(Client.wait_handled)
    queues = async_method(Client.queues)
    locks = async_method(Client.locks)
    contenders = async_method(Client.contenders)
    submit = _submit_method(Client.submit)

    @property
    def erasures(self) -> AsyncioErasures:
        """Erase past values on all nodes."""
        return AsyncioErasures(self._lifetime, lambda client: self._find(client).erasures)

    @property
    def leases(self) -> AsyncioLeases:
        """The leases of the cluster."""
        return AsyncioLeases(self._lifetime, lambda client: self._find(client).leases)

    def lease(self, ttl: str | None = None, *, ttl_ms: int | None = None) -> AsyncioLease:
        """Return a lease that is granted, renewed and revoked by `async with`."""
        portal, client = self._resolve()
        return AsyncioLease(self._lifetime, portal, client.lease(ttl, ttl_ms=ttl_ms))

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> AsyncioCollection:
        """Return a handle for the records in a subspace, with their secondary indexes."""
        make = partial(Collection, layout=Layout(space, indexes, codec))
        return AsyncioCollection(self._lifetime, lambda client: make(self._find(client)))

    async def work(
        self,
        queue: str,
        functions: Function | Mapping[str, Function],
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `tremula.client.Client.work`.

        Async functions run in this event loop, and others in threads.
        """
        from tremula.client.jobs import worker as job_worker

        portal, client = self._resolve()
        stop, loop = trio.Event(), asyncio.get_running_loop()

        async def call(function: Function, job: Job) -> object:
            made = function(AsyncioJob(self._lifetime, portal, job))
            return await await_future(asyncio.run_coroutine_threadsafe(made, loop))

        with job_worker.on_stop_signal(lambda: portal.call_soon(stop.set)):
            run_worker = partial(job_worker.work, client, queue, functions, stop, how, call)
            signal_polling = asyncio.ensure_future(_wake_periodically())
            try:
                await asyncio.wrap_future(portal.call(run_worker))
            finally:
                signal_polling.cancel()

    async def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[AsyncioJobHandle]:
        """Submit many jobs; see `tremula.client.Client.submit_many`."""
        submitted = await asyncio.wrap_future(self._begin(Client.submit_many, jobs, **wait))
        return [self._submitted(each) for each in submitted]

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await asyncio.to_thread(self._lifetime.close, error)

    async def aclose(self) -> None:
        """Close all consumers, and then the client."""
        await asyncio.to_thread(self._lifetime.close)


open_client = AsyncioClient.open

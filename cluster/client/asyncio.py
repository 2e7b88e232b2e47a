"""The asyncio client.

    async with open_client("127.0.0.1:7470") as client:
        await client.put("greeting", b"hello")
        async with client.group("billing").consume() as deliveries:
            async for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_client(...)` stays open until `await client.aclose()`.

The methods are those of `cluster.client.Client`, with the same arguments, results and errors. The
client runs under trio in its own thread (portal.py). Cancelling a coroutine stops the wait, but
does not undo a request that was sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

import trio

from cluster.client.client import Client
from cluster.client.consumer import Consumer
from cluster.client.delivery import Delivery as TrioDelivery
from cluster.client.facade import (
    ClientFacade,
    ConsumerFacade,
    DeliveryFacade,
    Facade,
    GroupFacade,
    JobHandleFacade,
    JobsFacade,
    QueueFacade,
    SubscriptionFacade,
)
from cluster.client.group import Group
from cluster.client.hooks import Hooks
from cluster.client.job_consumer import Jobs
from cluster.client.job_facade import JobFacade
from cluster.client.job_handle import Job
from cluster.client.jobs import JobHandle, Queue
from cluster.client.proxy import Proxy
from cluster.client.requesting import TimeoutOptions
from cluster.client.results import Event
from cluster.client.schedules import Schedules
from cluster.client.stop_signals import SIGNAL_POLL_S
from cluster.client.tokens import Tokens
from cluster.client.webhooks import Webhooks
from cluster.client.worker_options import Function, Working
from hooks.callables import in_trio
from hooks.effects import Effect

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


def _awaited(
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[Proxy[S], P], Coroutine[Any, Any, T]]:
    """Wrap a trio method as an asyncio coroutine."""

    @wraps(method)
    async def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._begin(method, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[S, P], AsyncIterator[T]],
) -> Callable[Concatenate[Facade[S], P], AsyncIterator[T]]:
    """Wrap a trio iterator method as an asyncio iterator."""

    @wraps(method)
    async def call(self: Facade[S], /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        portal, target = self._reach()
        iterator = method(target, *args, **kwargs)
        while True:
            try:
                item = await asyncio.wrap_future(portal.call(lambda: anext(iterator)))
            except StopAsyncIteration:
                return
            yield item

    return call


async def _wake_again() -> None:
    while True:  # noqa: ASYNC110 - only wakes the loop
        await asyncio.sleep(SIGNAL_POLL_S)


class AsyncioDelivery(DeliveryFacade):
    """A delivered event; see `cluster.client.delivery.Delivery`."""

    ack = _awaited(TrioDelivery.ack)
    nack = _awaited(TrioDelivery.nack)
    dead_letter = _awaited(TrioDelivery.dead_letter)
    extend = _awaited(TrioDelivery.extend)


class _Block:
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


class AsyncioSubscription(SubscriptionFacade, _Block):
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
        return await asyncio.wrap_future(self._portal.call(self._look))

    async def aclose(self) -> None:
        """Close the subscription."""
        self.close()


class AsyncioConsumer(ConsumerFacade[AsyncioDelivery], _Block):
    """An iterator of deliveries; see `cluster.client.consumer.Consumer`."""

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

    flush = _awaited(Consumer.flush)
    aclose = _awaited(Consumer.aclose)


class AsyncioGroup(GroupFacade[AsyncioConsumer]):
    """One consumer group; see `cluster.client.group.Group`."""

    _consumer = AsyncioConsumer

    create = _awaited(Group.create)
    describe = _awaited(Group.describe)
    pause = _awaited(Group.pause)
    resume = _awaited(Group.resume)
    seek = _awaited(Group.seek)
    skip = _awaited(Group.skip)
    delete = _awaited(Group.delete)
    dead_letters = _awaited(Group.dead_letters)
    redrive = _awaited(Group.redrive)
    purge = _awaited(Group.purge)


class AsyncioHooks(Facade[Hooks]):
    """The handlers of the cluster; see `cluster.client.hooks.Hooks`."""

    list = _awaited(Hooks.list)
    info = _awaited(Hooks.info)
    metrics = _awaited(Hooks.metrics)
    trigger = _awaited(Hooks.trigger)
    enable = _awaited(Hooks.enable)
    disable = _awaited(Hooks.disable)
    forget = _awaited(Hooks.forget)
    settings = _awaited(Hooks.settings)
    set_publish_topics = _awaited(Hooks.set_publish_topics)
    events = _awaited(Hooks.events)
    explain = _awaited(Hooks.explain)
    test = _awaited(Hooks.test)
    history = _awaited(Hooks.history)
    wait = _awaited(Hooks.wait)


class AsyncioSchedules(Facade[Schedules]):
    """The cluster's schedules; see `cluster.client.schedules.Schedules`."""

    add = _awaited(Schedules.add)
    list = _awaited(Schedules.list)
    info = _awaited(Schedules.info)
    next = _awaited(Schedules.next)
    pause = _awaited(Schedules.pause)
    resume = _awaited(Schedules.resume)
    run = _awaited(Schedules.run)
    backfill = _awaited(Schedules.backfill)
    remove = _awaited(Schedules.remove)


class AsyncioWebhooks(Facade[Webhooks]):
    """The cluster's webhooks; see `cluster.client.webhooks.Webhooks`."""

    create = _awaited(Webhooks.create)
    list = _awaited(Webhooks.list)
    info = _awaited(Webhooks.info)
    update = _awaited(Webhooks.update)
    delete = _awaited(Webhooks.delete)
    rotate = _awaited(Webhooks.rotate)
    enable = _awaited(Webhooks.enable)
    disable = _awaited(Webhooks.disable)
    test = _awaited(Webhooks.test)
    deliveries = _awaited(Webhooks.deliveries)
    answer = _awaited(Webhooks.answer)
    resend = _awaited(Webhooks.resend)
    recover = _awaited(Webhooks.recover)


class AsyncioTokens(Facade[Tokens]):
    """Tokens and roles; see `cluster.client.tokens.Tokens`."""

    create = _awaited(Tokens.create)
    list = _awaited(Tokens.list)
    info = _awaited(Tokens.info)
    change = _awaited(Tokens.change)
    rotate = _awaited(Tokens.rotate)
    revoke = _awaited(Tokens.revoke)
    roles = _awaited(Tokens.roles)
    set_role = _awaited(Tokens.set_role)
    remove_role = _awaited(Tokens.remove_role)
    certificate_role = _awaited(Tokens.certificate_role)
    set_certificate_role = _awaited(Tokens.set_certificate_role)


class AsyncioJob(JobFacade):
    """A job leased to this worker; see `cluster.client.job_handle.Job`."""

    complete = _awaited(Job.complete)
    fail = _awaited(Job.fail)
    snooze = _awaited(Job.snooze)
    give_up = _awaited(Job.give_up)
    progress = _awaited(Job.progress)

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
    """An iterator of jobs; see `cluster.client.job_consumer.Jobs`."""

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

    aclose = _awaited(Jobs.aclose)


class AsyncioJobHandle(JobHandleFacade):
    """A job that was submitted; see `cluster.client.jobs.JobHandle`."""

    info = _awaited(JobHandle.info)
    wait = _awaited(JobHandle.wait)
    cancel = _awaited(JobHandle.cancel)
    retry = _awaited(JobHandle.retry)
    change = _awaited(JobHandle.change)
    move = _awaited(JobHandle.move)


class AsyncioQueue(QueueFacade):
    """A queue; see `cluster.client.jobs.Queue`."""

    define = _awaited(Queue.define)
    info = _awaited(Queue.info)
    pause = _awaited(Queue.pause)
    resume = _awaited(Queue.resume)
    remove = _awaited(Queue.remove)
    list = _awaited(Queue.list)
    find = _awaited(Queue.find)
    every_id = _iterating(Queue.every_id)
    every_job = _iterating(Queue.every_job)
    cancel = _awaited(Queue.cancel)
    retry = _awaited(Queue.retry)
    change = _awaited(Queue.change)
    move = _awaited(Queue.move)


def _submitting(
    method: Callable[Concatenate[Client, P], Awaitable[JobHandle]],
) -> Callable[Concatenate[AsyncioClient, P], Coroutine[Any, Any, AsyncioJobHandle]]:
    """Wrap a trio method that returns a job handle."""

    @wraps(method)
    async def call(self: AsyncioClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncioJobHandle:
        return self._submitted(await asyncio.wrap_future(self._begin(method, *args, **kwargs)))

    return call


class AsyncioClient(
    ClientFacade[
        AsyncioGroup,
        AsyncioHooks,
        AsyncioSchedules,
        AsyncioWebhooks,
        AsyncioTokens,
        AsyncioSubscription,
        AsyncioJobHandle,
        AsyncioQueue,
        AsyncioJobs,
    ],
    _Block,
):
    """A cluster client for asyncio. Every method may raise a `TremulaError`."""

    _group = AsyncioGroup
    _hooks = AsyncioHooks
    _schedules = AsyncioSchedules
    _webhooks = AsyncioWebhooks
    _tokens = AsyncioTokens
    _subscription = AsyncioSubscription
    _handle = AsyncioJobHandle
    _queue = AsyncioQueue
    _jobs = AsyncioJobs

    request = _awaited(Client.request)
    put = _awaited(Client.put)
    delete = _awaited(Client.delete)
    batch = _awaited(Client.batch)
    txn = _awaited(Client.txn)
    get = _awaited(Client.get)
    range = _awaited(Client.range)
    every_key = _iterating(Client.every_key)
    count = _awaited(Client.count)
    publish = _awaited(Client.publish)
    publish_batch = _awaited(Client.publish_batch)
    publish_all = _awaited(Client.publish_all)
    publish_later = _awaited(Client.publish_later)
    emit = _awaited(Client.emit)
    emit_and_wait = _awaited(Client.emit_and_wait)
    reply = _awaited(Client.reply)
    respond = _awaited(Client.respond)
    cancel_delayed = _awaited(Client.cancel_delayed)
    delayed_events = _awaited(Client.delayed_events)
    topics = _awaited(Client.topics)
    read_events = _awaited(Client.read_events)
    event = _awaited(Client.event)
    query_events = _awaited(Client.query_events)
    every_event = _iterating(Client.every_event)
    trace_events = _awaited(Client.trace_events)
    status = _awaited(Client.status)
    members = _awaited(Client.members)
    groups = _awaited(Client.groups)
    wait_handled = _awaited(Client.wait_handled)
    queues = _awaited(Client.queues)
    submit = _submitting(Client.submit)

    async def work(
        self,
        queue: str,
        functions: Function | Mapping[str, Function],
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `cluster.client.Client.work`.

        Async functions run in this event loop, and others in threads.
        """
        from cluster.client import job_worker

        portal, client = self._reach()
        stop, loop = trio.Event(), asyncio.get_running_loop()

        async def call(function: Function, job: Job) -> object:
            made = function(AsyncioJob(self._lifetime, portal, job))
            return await in_trio(asyncio.run_coroutine_threadsafe(made, loop))

        with job_worker.on_stop_signal(lambda: portal.soon(stop.set)):
            begun = partial(job_worker.work, client, queue, functions, stop, how, call)
            hearing = asyncio.ensure_future(_wake_again())
            try:
                await asyncio.wrap_future(portal.call(begun))
            finally:
                hearing.cancel()

    async def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[AsyncioJobHandle]:
        """Submit many jobs; see `cluster.client.Client.submit_many`."""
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

"""The blocking client, for programs without an event loop.

    with open_client("127.0.0.1:7470") as client:
        client.put("greeting", b"hello")
        with client.group("billing").consume() as deliveries:
            for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_client(...)` stays open until `client.close()`.

The methods are those of `cluster.client.Client`, with the same arguments, results and errors. The
client is thread-safe and runs in its own thread (portal.py). Use a consumer as a context manager:
on exit its acks are committed, and unacknowledged events go to other members at once.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from functools import partial, wraps
from types import TracebackType
from typing import Concatenate, ParamSpec, Self, TypeVar, Unpack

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
    JobFacade,
    JobHandleFacade,
    JobsFacade,
    QueueFacade,
    SubscriptionFacade,
)
from cluster.client.group import Group
from cluster.client.hooks import Hooks
from cluster.client.job_consumer import Jobs
from cluster.client.job_handle import Job
from cluster.client.jobs import Function, JobHandle, Queue, Working
from cluster.client.requesting import TimeoutOptions
from cluster.client.results import Event
from cluster.client.schedules import Schedules
from cluster.client.stop_signals import HEAR_EVERY_S
from cluster.client.tokens import Tokens
from cluster.client.webhooks import Webhooks
from hooks.effects import Effect

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


def _wait(future: Future[T], look_every_s: float | None = None) -> T:
    try:
        while look_every_s is not None and not wait([future], look_every_s).done:
            pass
        return future.result()
    except BaseException:
        future.cancel()  # Interrupted, so the result is no longer needed.
        raise


def _blocking(
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[Facade[S], P], T]:
    """Wrap a trio method as a blocking method."""

    @wraps(method)
    def call(self: Facade[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _wait(self._begin(method, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[S, P], AsyncIterator[T]],
) -> Callable[Concatenate[Facade[S], P], Iterator[T]]:
    """Wrap a trio iterator method as a blocking iterator."""

    @wraps(method)
    def call(self: Facade[S], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        portal, target = self._reach()
        iterator = method(target, *args, **kwargs)
        while True:
            try:
                yield _wait(portal.call(lambda: anext(iterator)))
            except StopAsyncIteration:
                return

    return call


class BlockingDelivery(DeliveryFacade):
    """A delivered event; see `cluster.client.delivery.Delivery`."""

    ack = _blocking(TrioDelivery.ack)
    nack = _blocking(TrioDelivery.nack)
    dead_letter = _blocking(TrioDelivery.dead_letter)
    extend = _blocking(TrioDelivery.extend)


class _Block:
    """A context manager that calls `close` on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        raise NotImplementedError


class BlockingSubscription(SubscriptionFacade, _Block):
    """An iterator of events. Close it with `with` or `close`."""

    def __iter__(self) -> Iterator[Event]:
        return self

    def __next__(self) -> Event:
        """Wait for the next event."""
        while (event := self._arrivals.pop()) is None:
            _wait(self._arrivals.refill())
        return event


class BlockingConsumer(ConsumerFacade[BlockingDelivery], _Block):
    """An iterator of deliveries; see `cluster.client.consumer.Consumer`."""

    _delivery = BlockingDelivery

    def __iter__(self) -> Iterator[BlockingDelivery]:
        return self

    def __next__(self) -> BlockingDelivery:
        """Ack the previous delivery unless it is settled, and wait for the next."""
        self._ack_last()
        while (delivery := self._pop()) is None:
            _wait(self._arrivals.refill())
        return delivery

    def __enter__(self) -> Self:
        _wait(self._begin(Consumer.__aenter__))
        return self

    flush = _blocking(Consumer.flush)
    close = _blocking(Consumer.aclose)


class BlockingGroup(GroupFacade[BlockingConsumer]):
    """One consumer group; see `cluster.client.group.Group`."""

    _consumer = BlockingConsumer

    create = _blocking(Group.create)
    describe = _blocking(Group.describe)
    pause = _blocking(Group.pause)
    resume = _blocking(Group.resume)
    seek = _blocking(Group.seek)
    skip = _blocking(Group.skip)
    delete = _blocking(Group.delete)
    dead_letters = _blocking(Group.dead_letters)
    redrive = _blocking(Group.redrive)
    purge = _blocking(Group.purge)


class BlockingHooks(Facade[Hooks]):
    """The handlers of the cluster; see `cluster.client.hooks.Hooks`."""

    list = _blocking(Hooks.list)
    info = _blocking(Hooks.info)
    metrics = _blocking(Hooks.metrics)
    trigger = _blocking(Hooks.trigger)
    enable = _blocking(Hooks.enable)
    disable = _blocking(Hooks.disable)
    forget = _blocking(Hooks.forget)
    settings = _blocking(Hooks.settings)
    set_publish_topics = _blocking(Hooks.set_publish_topics)
    events = _blocking(Hooks.events)
    explain = _blocking(Hooks.explain)
    test = _blocking(Hooks.test)
    history = _blocking(Hooks.history)
    wait = _blocking(Hooks.wait)


class BlockingSchedules(Facade[Schedules]):
    """The cluster's schedules; see `cluster.client.schedules.Schedules`."""

    add = _blocking(Schedules.add)
    list = _blocking(Schedules.list)
    info = _blocking(Schedules.info)
    next = _blocking(Schedules.next)
    pause = _blocking(Schedules.pause)
    resume = _blocking(Schedules.resume)
    run = _blocking(Schedules.run)
    backfill = _blocking(Schedules.backfill)
    remove = _blocking(Schedules.remove)


class BlockingWebhooks(Facade[Webhooks]):
    """The cluster's webhooks; see `cluster.client.webhooks.Webhooks`."""

    create = _blocking(Webhooks.create)
    list = _blocking(Webhooks.list)
    info = _blocking(Webhooks.info)
    update = _blocking(Webhooks.update)
    delete = _blocking(Webhooks.delete)
    rotate = _blocking(Webhooks.rotate)
    enable = _blocking(Webhooks.enable)
    disable = _blocking(Webhooks.disable)
    test = _blocking(Webhooks.test)
    deliveries = _blocking(Webhooks.deliveries)
    answer = _blocking(Webhooks.answer)
    resend = _blocking(Webhooks.resend)
    recover = _blocking(Webhooks.recover)


class BlockingTokens(Facade[Tokens]):
    """Tokens and roles; see `cluster.client.tokens.Tokens`."""

    create = _blocking(Tokens.create)
    list = _blocking(Tokens.list)
    info = _blocking(Tokens.info)
    change = _blocking(Tokens.change)
    rotate = _blocking(Tokens.rotate)
    revoke = _blocking(Tokens.revoke)
    roles = _blocking(Tokens.roles)
    set_role = _blocking(Tokens.set_role)
    remove_role = _blocking(Tokens.remove_role)
    certificate_role = _blocking(Tokens.certificate_role)
    set_certificate_role = _blocking(Tokens.set_certificate_role)


class BlockingJob(JobFacade):
    """A job leased to this worker; see `cluster.client.job_handle.Job`."""

    complete = _blocking(Job.complete)
    fail = _blocking(Job.fail)
    snooze = _blocking(Job.snooze)
    give_up = _blocking(Job.give_up)
    progress = _blocking(Job.progress)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return _wait(self._begin(Job.__aexit__, kind, error, traceback))


class BlockingJobs(JobsFacade[BlockingJob]):
    """An iterator of jobs; see `cluster.client.job_consumer.Jobs`."""

    _job = BlockingJob

    def __iter__(self) -> Iterator[BlockingJob]:
        return self

    def __next__(self) -> BlockingJob:
        """Complete the previous job unless it is settled, and wait for the next."""
        return self._hand_out(_wait(self._begin(Jobs.__anext__)))

    def __enter__(self) -> Self:
        _wait(self._begin(Jobs.__aenter__))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        _wait(self._begin(Jobs.__aexit__, kind, error, traceback))

    close = _blocking(Jobs.aclose)


class BlockingJobHandle(JobHandleFacade):
    """A job that was submitted; see `cluster.client.jobs.JobHandle`."""

    info = _blocking(JobHandle.info)
    wait = _blocking(JobHandle.wait)
    cancel = _blocking(JobHandle.cancel)
    retry = _blocking(JobHandle.retry)
    change = _blocking(JobHandle.change)
    move = _blocking(JobHandle.move)


class BlockingQueue(QueueFacade):
    """A queue; see `cluster.client.jobs.Queue`."""

    define = _blocking(Queue.define)
    info = _blocking(Queue.info)
    pause = _blocking(Queue.pause)
    resume = _blocking(Queue.resume)
    remove = _blocking(Queue.remove)
    list = _blocking(Queue.list)
    find = _blocking(Queue.find)
    every_id = _iterating(Queue.every_id)
    every_job = _iterating(Queue.every_job)
    cancel = _blocking(Queue.cancel)
    retry = _blocking(Queue.retry)
    change = _blocking(Queue.change)
    move = _blocking(Queue.move)


def _submitting(
    method: Callable[Concatenate[Client, P], Awaitable[JobHandle]],
) -> Callable[Concatenate[BlockingClient, P], BlockingJobHandle]:
    """Wrap a trio method that returns a job handle."""

    @wraps(method)
    def call(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJobHandle:
        return self._submitted(_wait(self._begin(method, *args, **kwargs)))

    return call


class BlockingClient(
    ClientFacade[
        BlockingGroup,
        BlockingHooks,
        BlockingSchedules,
        BlockingWebhooks,
        BlockingTokens,
        BlockingSubscription,
        BlockingJobHandle,
        BlockingQueue,
        BlockingJobs,
    ],
    _Block,
):
    """A blocking cluster client. Every method may raise a `TremulaError`."""

    _group = BlockingGroup
    _hooks = BlockingHooks
    _schedules = BlockingSchedules
    _webhooks = BlockingWebhooks
    _tokens = BlockingTokens
    _subscription = BlockingSubscription
    _handle = BlockingJobHandle
    _queue = BlockingQueue
    _jobs = BlockingJobs

    request = _blocking(Client.request)
    put = _blocking(Client.put)
    delete = _blocking(Client.delete)
    batch = _blocking(Client.batch)
    txn = _blocking(Client.txn)
    get = _blocking(Client.get)
    range = _blocking(Client.range)
    every_key = _iterating(Client.every_key)
    count = _blocking(Client.count)
    publish = _blocking(Client.publish)
    publish_batch = _blocking(Client.publish_batch)
    publish_all = _blocking(Client.publish_all)
    publish_later = _blocking(Client.publish_later)
    emit = _blocking(Client.emit)
    emit_and_wait = _blocking(Client.emit_and_wait)
    reply = _blocking(Client.reply)
    respond = _blocking(Client.respond)
    cancel_delayed = _blocking(Client.cancel_delayed)
    delayed_events = _blocking(Client.delayed_events)
    topics = _blocking(Client.topics)
    read_events = _blocking(Client.read_events)
    event = _blocking(Client.event)
    query_events = _blocking(Client.query_events)
    every_event = _iterating(Client.every_event)
    trace_events = _blocking(Client.trace_events)
    status = _blocking(Client.status)
    members = _blocking(Client.members)
    groups = _blocking(Client.groups)
    wait_handled = _blocking(Client.wait_handled)
    queues = _blocking(Client.queues)
    submit = _submitting(Client.submit)

    def work(
        self,
        queue: str,
        functions: Function | Mapping[str, Function],
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `cluster.client.Client.work`.

        Async functions run under trio, and others in threads.
        """
        from cluster.client import job_worker

        portal, client = self._reach()
        stop = trio.Event()
        with job_worker.told_to_stop(lambda: portal.soon(stop.set)):
            begun = portal.call(partial(job_worker.work, client, queue, functions, stop, how))
            _wait(begun, HEAR_EVERY_S)

    def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[BlockingJobHandle]:
        """Submit many jobs; see `cluster.client.Client.submit_many`."""
        submitted = _wait(self._begin(Client.submit_many, jobs, **wait))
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

"""The blocking client, for programs without an event loop.

    with open_client("127.0.0.1:7470") as client:
        client.put("greeting", b"hello")
        with client.group("billing").consume() as deliveries:
            for delivery in deliveries:  # acks the previous one
                print(delivery.event.payload)

`client = open_client(...)` stays open until `client.close()`.

The methods are those of `tremula.client.Client`, with the same arguments, results and errors. The
client is thread-safe and runs in its own thread (portal.py). Use a consumer as a context manager:
on exit its acks are committed, and unacknowledged events go to other members at once.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial, wraps
from types import TracebackType
from typing import Concatenate, ParamSpec, Self, TypeVar, Unpack

import trio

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
    LeaseFacade,
    QueueFacade,
    SubscriptionFacade,
)
from tremula.client.group import Group
from tremula.client.hooks import Hooks
from tremula.client.indexes import Codec, Index, Layout
from tremula.client.jobs import JobHandle, Queue
from tremula.client.jobs.consumer import Jobs
from tremula.client.jobs.facade import BlockingJob as BlockingJob
from tremula.client.jobs.options import Function, Working
from tremula.client.leases.lease import Lease
from tremula.client.leases.requests import LeaseOrId, Leases
from tremula.client.locks import Election
from tremula.client.locks.facade import BlockingLock, ElectionFacade, LockingFacade
from tremula.client.proxy import blocking, wait_for_result
from tremula.client.requesting import TimeoutOptions
from tremula.client.results import Event
from tremula.client.schedules import Schedules
from tremula.client.stop_signals import SIGNAL_POLL_S
from tremula.client.tokens import Tokens
from tremula.client.tuples import Key, Subspace
from tremula.client.vetoes import Vetoes
from tremula.client.webhooks import Webhooks
from tremula.effects import Effect

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


def _iterator_method(
    method: Callable[Concatenate[S, P], AsyncIterator[T]],
) -> Callable[Concatenate[Facade[S], P], Iterator[T]]:
    """Wrap a trio iterator method as a blocking iterator."""

    @wraps(method)
    def call(self: Facade[S], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        portal, target = self._resolve()
        iterator = method(target, *args, **kwargs)
        while True:
            try:
                yield wait_for_result(portal.call(lambda: anext(iterator)))
            except StopAsyncIteration:
                return

    return call


class BlockingDelivery(DeliveryFacade):
    """A delivered event; see `tremula.client.delivery.Delivery`."""

    ack = blocking(TrioDelivery.ack)
    nack = blocking(TrioDelivery.nack)
    dead_letter = blocking(TrioDelivery.dead_letter)
    extend = blocking(TrioDelivery.extend)


class _Closing:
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


class BlockingSubscription(SubscriptionFacade, _Closing):
    """An iterator of events. Close it with `with` or `close`."""

    def __iter__(self) -> Iterator[Event]:
        return self

    def __next__(self) -> Event:
        """Wait for the next event."""
        while (event := self._arrivals.pop()) is None:
            wait_for_result(self._arrivals.refill())
        return event


class BlockingConsumer(ConsumerFacade[BlockingDelivery], _Closing):
    """An iterator of deliveries; see `tremula.client.consumer.Consumer`."""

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

    flush = blocking(Consumer.flush)
    close = blocking(Consumer.aclose)


class BlockingGroup(GroupFacade[BlockingConsumer]):
    """One consumer group; see `tremula.client.group.Group`."""

    _consumer = BlockingConsumer

    create = blocking(Group.create)
    describe = blocking(Group.describe)
    pause = blocking(Group.pause)
    resume = blocking(Group.resume)
    seek = blocking(Group.seek)
    skip = blocking(Group.skip)
    delete = blocking(Group.delete)
    dead_letters = blocking(Group.dead_letters)
    redrive = blocking(Group.redrive)
    purge = blocking(Group.purge)


class BlockingCollection(CollectionFacade):
    """Records with secondary indexes; see `tremula.client.collection.Collection`."""

    get = blocking(Collection.get)
    put = blocking(Collection.put)
    delete = blocking(Collection.delete)
    update = blocking(Collection.update)
    lookup = blocking(Collection.lookup)
    scan = _iterator_method(Collection.scan)
    backfill = blocking(Collection.backfill)
    drop_index = blocking(Collection.drop_index)


class BlockingHooks(Facade[Hooks]):
    """The handlers of the cluster; see `tremula.client.hooks.Hooks`."""

    list = blocking(Hooks.list)
    info = blocking(Hooks.info)
    metrics = blocking(Hooks.metrics)
    trigger = blocking(Hooks.trigger)
    enable = blocking(Hooks.enable)
    disable = blocking(Hooks.disable)
    forget = blocking(Hooks.forget)
    settings = blocking(Hooks.settings)
    set_publish_topics = blocking(Hooks.set_publish_topics)
    events = blocking(Hooks.events)
    explain = blocking(Hooks.explain)
    test = blocking(Hooks.test)
    history = blocking(Hooks.history)
    wait = blocking(Hooks.wait)


class BlockingSchedules(Facade[Schedules]):
    """The cluster's schedules; see `tremula.client.schedules.Schedules`."""

    add = blocking(Schedules.add)
    list = blocking(Schedules.list)
    info = blocking(Schedules.info)
    next = blocking(Schedules.next)
    pause = blocking(Schedules.pause)
    resume = blocking(Schedules.resume)
    run = blocking(Schedules.run)
    backfill = blocking(Schedules.backfill)
    remove = blocking(Schedules.remove)


class BlockingWebhooks(Facade[Webhooks]):
    """The cluster's webhooks; see `tremula.client.webhooks.Webhooks`."""

    create = blocking(Webhooks.create)
    list = blocking(Webhooks.list)
    info = blocking(Webhooks.info)
    update = blocking(Webhooks.update)
    delete = blocking(Webhooks.delete)
    rotate = blocking(Webhooks.rotate)
    enable = blocking(Webhooks.enable)
    disable = blocking(Webhooks.disable)
    test = blocking(Webhooks.test)
    deliveries = blocking(Webhooks.deliveries)
    answer = blocking(Webhooks.answer)
    resend = blocking(Webhooks.resend)
    recover = blocking(Webhooks.recover)


class BlockingVetoes(Facade[Vetoes]):
    """The cluster's veto rules; see `tremula.client.vetoes.Vetoes`."""

    set = blocking(Vetoes.set)
    list = blocking(Vetoes.list)
    info = blocking(Vetoes.info)
    enable = blocking(Vetoes.enable)
    disable = blocking(Vetoes.disable)
    remove = blocking(Vetoes.remove)


class BlockingLease(LeaseFacade):
    """A lease that is renewed during `with`; see `tremula.client.leases.lease.Lease`."""

    wait_lost = blocking(Lease.wait_lost)

    def __enter__(self) -> Self:
        try:
            wait_for_result(self._begin(Lease.__aenter__))
        except KeyboardInterrupt:
            self._begin(Lease.aclose)  # it may have been granted just now
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        wait_for_result(self._exit(error))


class BlockingLeases(Facade[Leases]):
    """The cluster's leases; see `tremula.client.leases.requests.Leases`."""

    grant = blocking(Leases.grant)
    renew = blocking(Leases.renew)
    revoke = blocking(Leases.revoke)
    info = blocking(Leases.info)
    list = blocking(Leases.list)

    def keep_alive(self, lease: LeaseOrId) -> BlockingLease:
        """Return an existing lease that `with` renews, but does not revoke."""
        portal, leases = self._resolve()
        return BlockingLease(self._lifetime, portal, leases.keep_alive(lease))


class BlockingElection(ElectionFacade[BlockingLock]):
    """An election; see `tremula.client.locks.Election`."""

    _lock = BlockingLock

    leader = blocking(Election.leader)
    observe = _iterator_method(Election.observe)


class BlockingTokens(Facade[Tokens]):
    """Tokens and roles; see `tremula.client.tokens.Tokens`."""

    create = blocking(Tokens.create)
    list = blocking(Tokens.list)
    info = blocking(Tokens.info)
    change = blocking(Tokens.change)
    rotate = blocking(Tokens.rotate)
    revoke = blocking(Tokens.revoke)
    roles = blocking(Tokens.roles)
    set_role = blocking(Tokens.set_role)
    remove_role = blocking(Tokens.remove_role)
    create_ticket = blocking(Tokens.create_ticket)
    certificate_role = blocking(Tokens.certificate_role)
    set_certificate_role = blocking(Tokens.set_certificate_role)
    revoke_certificate = blocking(Tokens.revoke_certificate)
    revoked_certificates = blocking(Tokens.revoked_certificates)


class BlockingJobs(JobsFacade[BlockingJob]):
    """An iterator of jobs; see `tremula.client.jobs.consumer.Jobs`."""

    _job = BlockingJob

    def __iter__(self) -> Iterator[BlockingJob]:
        return self

    def __next__(self) -> BlockingJob:
        """Complete the previous job unless it is settled, and wait for the next."""
        return self._wrap(wait_for_result(self._begin(Jobs.__anext__)))

    def __enter__(self) -> Self:
        wait_for_result(self._begin(Jobs.__aenter__))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        wait_for_result(self._begin(Jobs.__aexit__, kind, error, traceback))

    close = blocking(Jobs.aclose)


class BlockingJobHandle(JobHandleFacade):
    """A job that was submitted; see `tremula.client.jobs.JobHandle`."""

    info = blocking(JobHandle.info)
    wait = blocking(JobHandle.wait)
    cancel = blocking(JobHandle.cancel)
    retry = blocking(JobHandle.retry)
    change = blocking(JobHandle.change)
    move = blocking(JobHandle.move)


class BlockingQueue(QueueFacade):
    """A queue; see `tremula.client.jobs.Queue`."""

    define = blocking(Queue.define)
    info = blocking(Queue.info)
    pause = blocking(Queue.pause)
    resume = blocking(Queue.resume)
    remove = blocking(Queue.remove)
    list = blocking(Queue.list)
    find = blocking(Queue.find)
    every_id = _iterator_method(Queue.every_id)
    every_job = _iterator_method(Queue.every_job)
    cancel = blocking(Queue.cancel)
    retry = blocking(Queue.retry)
    change = blocking(Queue.change)
    move = blocking(Queue.move)


def _submit_method(
    method: Callable[Concatenate[Client, P], Awaitable[JobHandle]],
) -> Callable[Concatenate[BlockingClient, P], BlockingJobHandle]:
    """Wrap a trio method that returns a job handle."""

    @wraps(method)
    def call(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJobHandle:
        return self._submitted(wait_for_result(self._begin(method, *args, **kwargs)))

    return call


class BlockingErasures(Facade[Erasures]):
    """The cluster's erasures; see `tremula.client.erasure.Erasures`."""

    start = blocking(Erasures.start)
    get = blocking(Erasures.get)
    list = blocking(Erasures.list)
    wait = blocking(Erasures.wait)


class BlockingClient(
    ClientFacade[
        BlockingGroup,
        BlockingHooks,
        BlockingSchedules,
        BlockingWebhooks,
        BlockingTokens,
        BlockingVetoes,
        BlockingSubscription,
        BlockingJobHandle,
        BlockingQueue,
        BlockingJobs,
    ],
    LockingFacade[BlockingLock, BlockingElection],
    _Closing,
):
    """A blocking cluster client. Every method may raise a `TremulaError`."""

    _group = BlockingGroup
    _hooks = BlockingHooks
    _schedules = BlockingSchedules
    _webhooks = BlockingWebhooks
    _tokens = BlockingTokens
    _vetoes = BlockingVetoes
    _subscription = BlockingSubscription
    _handle = BlockingJobHandle
    _queue = BlockingQueue
    _jobs = BlockingJobs
    _lock = BlockingLock
    _election = BlockingElection

    request = blocking(Client.request)
    put = blocking(Client.put)
    delete = blocking(Client.delete)
    batch = blocking(Client.batch)
    txn = blocking(Client.txn)
    get = blocking(Client.get)
    range = blocking(Client.range)
    every_key = _iterator_method(Client.every_key)
    count = blocking(Client.count)
    publish = blocking(Client.publish)
    publish_batch = blocking(Client.publish_batch)
    publish_all = blocking(Client.publish_all)
    publish_later = blocking(Client.publish_later)
    emit = blocking(Client.emit)
    emit_and_wait = blocking(Client.emit_and_wait)
    reply = blocking(Client.reply)
    respond = blocking(Client.respond)
    cancel_delayed = blocking(Client.cancel_delayed)
    delayed_events = blocking(Client.delayed_events)
    topics = blocking(Client.topics)
    read_events = blocking(Client.read_events)
    event = blocking(Client.event)
    query_events = blocking(Client.query_events)
    every_event = _iterator_method(Client.every_event)
    trace_events = blocking(Client.trace_events)
    status = blocking(Client.status)
    members = blocking(Client.members)
    groups = blocking(Client.groups)
    wait_handled = blocking(Client.wait_handled)
    queues = blocking(Client.queues)
    locks = blocking(Client.locks)
    contenders = blocking(Client.contenders)
    submit = _submit_method(Client.submit)

    @property
    def erasures(self) -> BlockingErasures:
        """Erase past values on all nodes."""
        return BlockingErasures(self._lifetime, lambda client: self._find(client).erasures)

    @property
    def leases(self) -> BlockingLeases:
        """The leases of the cluster."""
        return BlockingLeases(self._lifetime, lambda client: self._find(client).leases)

    def lease(self, ttl: str | None = None, *, ttl_ms: int | None = None) -> BlockingLease:
        """Return a lease that is granted, renewed and revoked by `with`."""
        portal, client = self._resolve()
        return BlockingLease(self._lifetime, portal, client.lease(ttl, ttl_ms=ttl_ms))

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> BlockingCollection:
        """Return a handle for the records in a subspace, with their secondary indexes."""
        make = partial(Collection, layout=Layout(space, indexes, codec))
        return BlockingCollection(self._lifetime, lambda client: make(self._find(client)))

    def work(
        self,
        queue: str,
        functions: Function | Mapping[str, Function],
        **how: Unpack[Working],
    ) -> None:
        """Run functions for the jobs of a queue; see `tremula.client.Client.work`.

        Async functions run under trio, and others in threads.
        """
        from tremula.client.jobs import worker as job_worker

        portal, client = self._resolve()
        stop = trio.Event()
        with job_worker.on_stop_signal(lambda: portal.call_soon(stop.set)):
            run_worker = portal.call(partial(job_worker.work, client, queue, functions, stop, how))
            wait_for_result(run_worker, SIGNAL_POLL_S)

    def submit_many(
        self, jobs: Iterable[Effect], **wait: Unpack[TimeoutOptions]
    ) -> list[BlockingJobHandle]:
        """Submit many jobs; see `tremula.client.Client.submit_many`."""
        submitted = wait_for_result(self._begin(Client.submit_many, jobs, **wait))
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

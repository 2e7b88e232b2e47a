"""Base classes shared by the blocking client (blocking.py) and the asyncio client (asyncio.py).

The two differ only in whether a method returns a value or a coroutine.

The API is written once, as the coroutines of the trio client. A *facade* is a proxy for one of its
objects, and lists the members to offer as `SharedMethod` and `SharedAttribute`; proxy.py turns
those into methods of either style.

Plain requests run in the caller's thread or loop. Objects with background work, such as consumers
and leases, live in a trio thread, the *portal*. `Lifetime` owns both kinds of connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

from tremula.client.api.client import TrioClient
from tremula.client.api.events.publishing import Meta, trace_of
from tremula.client.api.events.subscription import Start, Subscription
from tremula.client.api.groups.consumer import Consumer, Consuming
from tremula.client.api.groups.delivery import Delivery, Effect
from tremula.client.api.groups.group import Group
from tremula.client.api.jobs import Queue, TrioJobHandle
from tremula.client.api.leases.lease import TrioLease
from tremula.client.api.results import Event
from tremula.client.connection.connector import Endpoints
from tremula.client.connection.drivers import CallerDriver
from tremula.client.connection.environment import (
    DEFAULT_ENDPOINTS,
    ConnectionSettings,
    resolve_settings,
)
from tremula.client.connection.link import Link
from tremula.client.connection.options import ClientOptions
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.portal import CrossThreadBuffer, Portal
from tremula.client.facades.proxy import (
    Proxy,
    SharedAttribute,
    SharedIterator,
    SharedMethod,
    SharedStream,
)

if TYPE_CHECKING:
    from ssl import SSLContext

    from tremula.groups.barrier import Barrier


class Facade[S](Proxy[S]):
    """A proxy for a handle that any of the client's connections can serve."""

    def __init__(self, lifetime: Lifetime, find: Callable[[TrioClient], S]) -> None:
        """`find` returns the object from the client of the current process."""
        self._lifetime = lifetime
        self._find = find

    def _direct(self, driver: type[CallerDriver]) -> S | None:
        client = self._lifetime.direct(driver)
        return None if client is None else self._find(client)

    def _resolve(self) -> tuple[Portal, S]:
        portal = self._lifetime.portal
        return portal, self._find(portal.client)


class ClientPart[F: Facade[Any]](property):
    """Declares a property that wraps the trio client's property of the same name in a facade."""

    def __init__(self, facade: type[F]) -> None:
        self.facade = facade

    def __set_name__(self, owner: type, name: str) -> None:
        def get(proxy: Facade[TrioClient]) -> F:
            return self.facade(proxy._lifetime, lambda client: getattr(proxy._find(client), name))

        get.__doc__ = self.facade.__doc__
        super().__init__(get)

    if TYPE_CHECKING:

        def __get__(self, proxy: Any, owner: type | None = None) -> F: ...  # type: ignore[override]


class ProcessBoundFacade[S](Facade[S]):
    """A proxy for an object in the portal's thread. A forked child does not inherit it."""

    def __init__(self, lifetime: Lifetime, portal: Portal, target: S) -> None:
        super().__init__(lifetime, lambda _: target)
        self._portal = portal
        self._target = target

    def _direct(self, driver: type[CallerDriver]) -> None:
        return None

    def _resolve(self) -> tuple[Portal, S]:
        return self._portal, self._target


class DeliveryFacade(ProcessBoundFacade[Delivery]):
    """A delivered event; see `tremula.client.api.groups.delivery.Delivery`."""

    ack = SharedMethod(Delivery.ack)
    nack = SharedMethod(Delivery.nack)
    dead_letter = SharedMethod(Delivery.dead_letter)
    extend = SharedMethod(Delivery.extend)
    event = SharedAttribute[Event]()
    revision = SharedAttribute[int]()
    """The position of the delivery in the group."""
    attempt = SharedAttribute[int]()
    """1 for the first delivery, as far as is known."""
    replayed = SharedAttribute[bool]()
    """Whether the event is delivered again by a replay or a redrive."""
    is_valid = SharedAttribute[bool]()
    """False once it was settled or lost."""

    def ack_nowait(self, effects: Iterable[Effect] = ()) -> None:
        """Acknowledge the event with the next batch, without waiting."""
        self._portal.settle_soon(self._target, list(effects))


class SubscriptionFacade:
    """A subscription whose events are read from another thread."""

    def __init__(self, lifetime: Lifetime, make: Callable[[TrioClient], Subscription]) -> None:
        self._lifetime = lifetime
        self._portal = lifetime.portal
        self._created: list[Subscription] = []
        client = self._portal.client
        self._arrivals: CrossThreadBuffer[Event] = CrossThreadBuffer(
            self._portal, lambda: self._keep(make(client))
        )
        self._portal.add_barrier()

    def close(self) -> None:
        """End the subscription."""
        self._portal.call_soon(lambda: self._created[0].close())

    async def _wait_started(self) -> None:
        if self._created:  # otherwise its arguments were invalid, which iterating reports
            await self._created[0].__aenter__()

    async def _current_position(self) -> int | None:
        return self._created[0].position if self._arrivals.is_empty else None

    def _keep(self, subscription: Subscription) -> Subscription:
        self._created.append(subscription)
        return subscription


class ConsumerFacade[D: DeliveryFacade](ProcessBoundFacade[Consumer]):
    """A consumer used from another thread; see `tremula.client.api.groups.consumer.Consumer`."""

    _delivery: type[D]

    flush = SharedMethod(Consumer.flush)
    member = SharedAttribute[str]()
    """The member name in the group."""
    problem = SharedAttribute[str | None]()
    lost_events = SharedAttribute[int]()
    """How many of the group's events retention has deleted before they were acknowledged."""

    def __init__(
        self, lifetime: Lifetime, portal: Portal, target: Consumer, auto_ack: bool
    ) -> None:
        super().__init__(lifetime, portal, target)
        self._auto_ack = auto_ack
        self._last: D | None = None
        self._arrivals: CrossThreadBuffer[Delivery] = CrossThreadBuffer(portal, lambda: target)
        target._recall = self._arrivals.take_all

    def _ack_last(self) -> None:
        """Ack the previous delivery unless it is settled."""
        last, self._last = self._last, None
        if last is not None and self._auto_ack:
            last.ack_nowait()

    def _note_end(self, error: BaseException | None) -> None:
        """Pass on the exception that has ended the program's loop, before closing."""
        if error is not None:
            self._portal.call_soon(lambda: self._target._note_end(error))

    def _pop(self) -> D | None:
        """Return the next buffered delivery that is still valid. Invalid ones are redelivered."""
        while (delivery := self._arrivals.pop()) is not None:
            if delivery.is_valid:
                self._last = self._delivery(self._lifetime, self._portal, delivery)
                return self._last
        return None


class GroupFacade[C: ConsumerFacade[Any]](Facade[Group]):
    """One consumer group; see `tremula.client.api.groups.group.Group`."""

    _consumer: type[C]

    create = SharedMethod(Group.create)
    describe = SharedMethod(Group.describe)
    pause = SharedMethod(Group.pause)
    resume = SharedMethod(Group.resume)
    seek = SharedMethod(Group.seek)
    skip = SharedMethod(Group.skip)
    delete = SharedMethod(Group.delete)
    dead_letters = SharedMethod(Group.dead_letters)
    redrive = SharedMethod(Group.redrive)
    purge = SharedMethod(Group.purge)
    name = SharedAttribute[str]()

    def consume(
        self, member: str | None = None, *, auto_ack: bool = True, **how: Unpack[Consuming]
    ) -> C:
        """Join the group as a consumer; see `tremula.client.api.groups.group.Group.consume`."""
        portal, group = self._resolve()
        consumer = group.consume(member, auto_ack=False, **how)
        return self._consumer(self._lifetime, portal, consumer, auto_ack)


class JobHandleFacade(Facade[TrioJobHandle]):
    """A job that was submitted; see `TrioJobHandle`."""

    info = SharedMethod(TrioJobHandle.info)
    wait = SharedMethod(TrioJobHandle.wait)
    cancel = SharedMethod(TrioJobHandle.cancel)
    retry = SharedMethod(TrioJobHandle.retry)
    change = SharedMethod(TrioJobHandle.change)
    move = SharedMethod(TrioJobHandle.move)
    signal = SharedMethod(TrioJobHandle.signal)
    status = SharedMethod(TrioJobHandle.status)
    follow = SharedStream(TrioJobHandle.follow)
    create_ticket = SharedMethod(TrioJobHandle.create_ticket)
    timeline = SharedMethod(TrioJobHandle.timeline)

    def __init__(
        self,
        lifetime: Lifetime,
        find: Callable[[TrioClient], TrioClient],
        queue: str,
        identity: int,
        result_type: Any = Any,
    ) -> None:
        super().__init__(
            lifetime,
            lambda client: TrioJobHandle(find(client), queue, identity, False, result_type),
        )
        self.queue = queue
        self.id = identity
        self.is_new = False  # False if the submission matched an existing job

    def __repr__(self) -> str:
        return f"JobHandle({self.queue!r}, {self.id})"


class QueueFacade(Facade[Queue]):
    """A queue; see `tremula.client.api.jobs.Queue`."""

    define = SharedMethod(Queue.define)
    info = SharedMethod(Queue.info)
    pause = SharedMethod(Queue.pause)
    resume = SharedMethod(Queue.resume)
    remove = SharedMethod(Queue.remove)
    list = SharedMethod(Queue.list)
    find = SharedMethod(Queue.find)
    every_id = SharedIterator(Queue.every_id)
    every_job = SharedIterator(Queue.every_job)
    cancel = SharedMethod(Queue.cancel)
    preview = SharedMethod(Queue.preview)
    retry = SharedMethod(Queue.retry)
    change = SharedMethod(Queue.change)
    move = SharedMethod(Queue.move)
    name = SharedAttribute[str]()


class LeaseFacade(ProcessBoundFacade[TrioLease]):
    """A lease that the client's thread renews; see `TrioLease`."""

    wait_lost = SharedMethod(TrioLease.wait_lost)
    id = SharedAttribute[int]()
    ttl = SharedAttribute[str]()
    lost = SharedAttribute[bool]()
    """Whether the lease may be gone. Once true, this stays true."""

    def __index__(self) -> int:
        return self._target.id

    def __repr__(self) -> str:
        return repr(self._target)

    def check(self) -> None:
        """Raise `LeaseLost` if the lease may be gone."""
        self._target.check()

    def _exit(self, error: BaseException | None) -> Future[None]:
        """Start to leave the block. A forked child leaves the lease to its parent."""
        if self._portal.is_open:
            return self._begin(TrioLease.__aexit__, None, error, None)
        finished: Future[None] = Future()
        finished.set_result(None)
        return finished


class ClientFacade[
    G: GroupFacade[Any],
    U: SubscriptionFacade,
    A: JobHandleFacade,
    Q: QueueFacade,
    W: ProcessBoundFacade[Any],
](Facade[TrioClient]):
    """A cluster client. Every method may raise a `TremulaError`."""

    _group: type[G]
    _subscription: type[U]
    _handle: type[A]
    _queue: type[Q]
    _jobs: Callable[[], type[W]]  # so that it can be imported late

    request = SharedMethod(TrioClient.request)
    _request_all = SharedMethod(TrioClient._request_all)
    put = SharedMethod(TrioClient.put)
    delete = SharedMethod(TrioClient.delete)
    increment = SharedMethod(TrioClient.increment)
    batch = SharedMethod(TrioClient.batch)
    txn = SharedMethod(TrioClient.txn)
    range = SharedMethod(TrioClient.range)
    every_key = SharedIterator(TrioClient.every_key)
    count = SharedMethod(TrioClient.count)
    publish = SharedMethod(TrioClient.publish)
    publish_batch = SharedMethod(TrioClient.publish_batch)
    publish_all = SharedMethod(TrioClient.publish_all)
    publish_later = SharedMethod(TrioClient.publish_later)
    if not TYPE_CHECKING:  # `AsyncCallTypes` and `BlockingCallTypes` have its overloads
        call = SharedMethod(TrioClient.call)
    timers = SharedMethod(TrioClient.timers)
    emit = SharedMethod(TrioClient.emit)
    emit_and_wait = SharedMethod(TrioClient.emit_and_wait)
    reply = SharedMethod(TrioClient.reply)
    respond = SharedMethod(TrioClient.respond)
    cancel_delayed = SharedMethod(TrioClient.cancel_delayed)
    delayed_events = SharedMethod(TrioClient.delayed_events)
    topics = SharedMethod(TrioClient.topics)
    read_events = SharedMethod(TrioClient.read_events)
    event = SharedMethod(TrioClient.event)
    query_events = SharedMethod(TrioClient.query_events)
    every_event = SharedIterator(TrioClient.every_event)
    trace_events = SharedMethod(TrioClient.trace_events)
    status = SharedMethod(TrioClient.status)
    members = SharedMethod(TrioClient.members)
    groups = SharedMethod(TrioClient.groups)
    wait_handled = SharedMethod(TrioClient.wait_handled)
    queues = SharedMethod(TrioClient.queues)
    locks = SharedMethod(TrioClient.locks)
    contenders = SharedMethod(TrioClient.contenders)

    @property
    def node(self) -> str | None:
        """The name of the connected node, if any."""
        link = self._any_link()
        return None if link is None else link.node_info.get("node")

    @property
    def cluster_id(self) -> str | None:
        """The cluster ID of the connected node, if any."""
        link = self._any_link()
        return None if link is None else link.cluster_id

    def _any_link(self) -> Link | None:
        return self._lifetime.link

    @classmethod
    def open(
        cls,
        endpoints: Endpoints | None = DEFAULT_ENDPOINTS,
        *,
        tls: SSLContext | None = None,
        options: ClientOptions | None = None,
    ) -> Self:
        """Open a client. Close it explicitly, or use it as a context manager.

        It connects on first use, to the first endpoint that responds. Requests wait for the
        connection until their timeout. Without `endpoints`, the TREMULA_* variables apply, as in
        the CLI.
        """
        addresses, tls, options = resolve_settings(endpoints, tls, options)
        if options.token_file is not None:  # the program may change its directory before then
            options = replace(options, token_file=Path(options.token_file).absolute())
        portal = partial(Portal, addresses, tls=tls, options=options)
        lifetime = Lifetime(portal, ConnectionSettings(addresses, tls, options))
        return cls(lifetime, lambda client: client)

    def with_meta(self, **meta: Unpack[Meta]) -> Self:
        """Return a view of this client that adds default trace metadata to its requests."""
        trace_of(**meta)  # validate now
        return type(self)(self._lifetime, lambda client: self._find(client).with_meta(**meta))

    def breaking_glass(self, reason: str) -> Self:
        """Return a view of this client whose writes bypass veto rules; see `TrioClient`."""
        return type(self)(self._lifetime, lambda client: self._find(client).breaking_glass(reason))

    def _after(self, barrier: Barrier) -> Self:
        return type(self)(self._lifetime, lambda client: self._find(client)._after(barrier))

    def _with_key(self, key: str, context: bytes) -> Self:
        return type(self)(self._lifetime, lambda client: self._find(client)._with_key(key, context))

    def group(self, name: str) -> G:
        """Return a handle for a consumer group."""
        return self._group(self._lifetime, lambda client: self._find(client).group(name))

    def job(self, queue: str, identity: int) -> A:
        """Return a handle for a job."""
        return self._handle(self._lifetime, self._find, queue, identity)

    def queue(self, name: str) -> Q:
        """Return a handle for a queue."""
        return self._queue(self._lifetime, lambda client: self._find(client).queue(name))

    def jobs(self, queue: str, worker: str | None = None, *, concurrency: int = 1) -> W:
        """Iterate over the jobs of a queue; see `TrioClient.jobs`."""
        portal, client = self._resolve()
        found = client.jobs(queue, worker, concurrency=concurrency)
        return self._jobs()(self._lifetime, portal, found)

    def _submitted(self, handle: TrioJobHandle) -> A:
        found = self._handle(
            self._lifetime, self._find, handle.queue, handle.id, handle.result_type
        )
        found.is_new = handle.is_new
        return found

    def subscribe(
        self,
        pattern: str,
        start: Start = "latest",
        *,
        key: str | None = None,
        credits: int | None = None,
    ) -> U:
        """Subscribe to matching events, from a revision, "latest", "earliest" or ["time",
        wall_ms]. With `key`, only the events of that key match."""
        return self._subscription(
            self._lifetime,
            lambda client: client.subscribe(pattern, start, key=key, credits=credits),
        )

    def requests(self, pattern: str, start: Start = "latest", *, credits: int | None = None) -> U:
        """Subscribe to requests, to reply to them with `respond`."""
        return self._subscription(
            self._lifetime, lambda client: client.requests(pattern, start, credits=credits)
        )

    def watch(self, key_prefix: str, start: Start = "latest", *, credits: int | None = None) -> U:
        """Subscribe to all changes of keys with a prefix."""
        return self._subscription(
            self._lifetime, lambda client: client.watch(key_prefix, start, credits=credits)
        )

"""The client of a cluster, for programs under trio.

    async with open_client([("127.0.0.1", 7470)]) as client:
        revision = await client.put("greeting", b"hello")

Any node serves. A request is repeated on another node as long as that is safe, until its timeout;
then it ends with a `DefiniteError` (it did not happen) or `OutcomeUnknown` (it may have). A
mutation is applied once however often it was sent. Requests that are under way together have no
order among each other: await the first where the order matters.

Many tasks may share one client: they share its connection and its session.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Unpack

import outcome
import trio

from cluster.client import effects
from cluster.client.call import Done
from cluster.client.connector import (
    ON_THIS_MACHINE,
    Connector,
    Endpoint,
    Endpoints,
    parse_endpoints,
)
from cluster.client.consumer import CLOSE_S, Consumer
from cluster.client.dispatcher import Dispatcher
from cluster.client.event_store import EventStore
from cluster.client.group import Group
from cluster.client.hooks import Handled, Hooks
from cluster.client.jobs import Queueing
from cluster.client.options import ClientOptions
from cluster.client.publishing import Meta, Publishing, trace_of, with_defaults
from cluster.client.request_reply import Asking
from cluster.client.requesting import Waiting, in_ms, overriding
from cluster.client.results import (
    Decided,
    Entry,
    Event,
    LogPage,
    Member,
    Page,
    Written,
    event_from_wire,
)
from cluster.client.schedules import Schedules
from cluster.client.subscription import Start, Subscription
from cluster.client.tokens import Tokens
from cluster.client.webhooks import Webhooks
from cluster.errors import TremulaError, sole
from cluster.net.network import Dialer, TcpNetwork
from cluster.protocol import LINEARIZABLE, REPLY_UNTIL, prefix_range
from cluster.version import VERSION
from hooks.effects import Effect, items


class Client(Publishing, Asking, EventStore, Queueing):
    """What a cluster offers. Every method may raise a `TremulaError`."""

    def __init__(self, dispatcher: Dispatcher, nursery: trio.Nursery, random: Random) -> None:
        self.dispatcher = dispatcher
        self.nursery = nursery
        self.random = random
        self.consumers: dict[Consumer, None] = {}
        self._trace: list[Any] | None = None  # of requests that say nothing about their cause
        self._override: str | None = None  # why the veto rules are not asked

    def with_meta(self, **meta: Unpack[Meta]) -> Client:
        """The same client, whose requests say what they belong to and what caused them, unless a
        request says something else itself."""
        client = Client(self.dispatcher, self.nursery, self.random)
        client.consumers = self.consumers
        trace = trace_of(**meta)
        client._trace = with_defaults(trace, self._trace)
        client._override = self._override
        return client

    def breaking_glass(self, reason: str) -> Client:
        """The same client, whose writes no veto rule is asked about (docs/guides/veto.md). That
        needs a grant of its own, and the log keeps who did it and the reason."""
        client = self.with_meta()
        client._override = reason
        return client

    @property
    def node(self) -> str | None:
        """The name of the node that is connected at the moment."""
        link = self.dispatcher.link
        return None if link is None else link.facts.get("node")

    @property
    def cluster_id(self) -> str | None:
        """The cluster of that node."""
        link = self.dispatcher.link
        return None if link is None else link.facts.get("cluster_id")

    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: str | None = None,
        timeout_ms: int | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Any request of docs/reference/protocol.md.

        `trace` is [correlation id, causation id, hops, traceparent]; `identity` see `Dispatcher`.
        """
        task: trio.lowlevel.Task | None = None
        results: list[Any] = []

        def done(result: Any) -> None:
            if task is not None:
                trio.lowlevel.reschedule(task, outcome.Value(result))
            else:
                results.append(result)

        def abandon(_: object) -> trio.lowlevel.Abort:
            nonlocal task
            task = None  # Cancelled: the answer goes nowhere.
            return trio.lowlevel.Abort.SUCCEEDED

        timeout_ms = in_ms("timeout", timeout, timeout_ms)
        self.request_nowait(
            name, list(args), done, timeout_ms=timeout_ms, trace=trace, identity=identity
        )
        if results:
            result = results[0]
        else:
            task = trio.lowlevel.current_task()
            result = await trio.lowlevel.wait_task_rescheduled(abandon)
        if isinstance(result, TremulaError):
            raise result
        return result

    def request_nowait(
        self,
        name: str,
        args: list[Any],
        done: Done,
        *,
        timeout_ms: int | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> None:
        """The same without a task: `done(result or TremulaError)` is called once. HOT."""
        if self._trace is not None:
            trace = with_defaults(trace, self._trace)
        if self._override is not None:
            name, args = overriding(self._override, name, args)
        self.dispatcher.start(name, args, done, timeout_ms, trace, identity)

    async def put(
        self,
        key: str,
        value: bytes | str,
        *,
        ttl: str | None = None,
        ttl_ms: int | None = None,
        expected_revision: int | None = None,
        **wait: Unpack[Waiting],
    ) -> int:
        """Write a key, for ever or for a `ttl` like "1h"; returns the revision. `expected_revision`
        0: only if it does not exist."""
        effect = effects.put(
            key, value, ttl=ttl, ttl_ms=ttl_ms, expected_revision=expected_revision
        )
        return int(await self.request(*effect, **wait))

    async def delete(
        self, key: str, *, expected_revision: int | None = None, **wait: Unpack[Waiting]
    ) -> int:
        """Delete a key; returns the revision, or 0 if there was nothing to delete."""
        effect = effects.delete(key, expected_revision=expected_revision)
        return int(await self.request(*effect, **wait))

    async def batch(
        self, operations: Iterable[Effect | Sequence[Any]], **wait: Unpack[Waiting]
    ) -> Written:
        """All of `put(...)` and `delete(...)`, effects of `tremula`, or nothing."""
        return Written(*await self.request("batch", [items(operations)], **wait))

    async def txn(
        self,
        compares: Iterable[Sequence[Any]],
        then: Iterable[Effect | Sequence[Any]] = (),
        otherwise: Iterable[Effect | Sequence[Any]] = (),
        *,
        thens: Iterable[Sequence[Any]] = (),
        elses: Iterable[Sequence[Any]] = (),
        **wait: Unpack[Waiting],
    ) -> Decided:
        """If all of `compare(...)` hold do `then`, else `otherwise`, in one step.

        `thens` and `elses` are older names of the two.
        """
        name, args = effects.txn(compares, then or thens, otherwise or elses)
        succeeded, results = await self.request(name, args, **wait)
        asked = args[1 if succeeded else 2]
        return Decided(succeeded, [_result(*each) for each in zip(asked, results, strict=True)])

    async def get(
        self, key: str, *, level: str = LINEARIZABLE, **wait: Unpack[Waiting]
    ) -> Entry | None:
        """The key, or None. `level` "local": this node's applied state, possibly old."""
        row = await self.request("get", [key, level], **wait)
        return None if row is None else Entry(*row)

    async def range(
        self,
        start: str = "",
        end: str | None = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        keys_only: bool = False,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> Page:
        """One page of the keys that begin with `prefix`, or from `start` up to before `end`, where
        "" is no end; the next one is `after` the last key of this."""
        if prefix is not None:
            start, end = prefix_range(prefix)
        args = [start, end, limit, after, keys_only, level]
        rows, more, revision = await self.request("range", args, **wait)
        return Page([Entry(*row) for row in rows], more, revision)

    async def every_key(
        self,
        prefix: str = "",
        *,
        keys_only: bool = False,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> AsyncGenerator[Entry, None]:
        """All keys that begin with `prefix`, in order, however many. They are read page by page:
        what is written meanwhile may be among them."""
        after, more = None, True
        while more:
            page = await self.range(
                prefix=prefix, after=after, keys_only=keys_only, level=level, **wait
            )
            for entry in page.entries:
                yield entry
                after = entry.key
            more = page.more

    async def count(
        self,
        start: str = "",
        end: str | None = "",
        *,
        prefix: str | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> int:
        """How many keys begin with `prefix`, or are from `start` up to before `end`."""
        if prefix is not None:
            start, end = prefix_range(prefix)
        return int(await self.request("count", [start, end, level], **wait))

    async def read_events(
        self,
        from_revision: int,
        *,
        pattern: str | None = None,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[Waiting],
    ) -> LogPage:
        """One page of the log, with the events that match."""
        args = [from_revision, pattern, limit, level]
        events, following, newest = await self.request("events.read", args, **wait)
        return LogPage([event_from_wire(fields) for fields in events], following, newest)

    async def status(self, **wait: Unpack[Waiting]) -> dict[str, Any]:
        """Facts about the node that is connected, for people."""
        return dict(await self.request("status", **wait))

    async def members(self, *, level: str = LINEARIZABLE, **wait: Unpack[Waiting]) -> list[Member]:
        """The nodes that belong to the cluster."""
        return [Member(*row[:4]) for row in await self.request("members", [level], **wait)]

    def subscribe(
        self, pattern: str, start: Start = "latest", *, credits: int | None = None
    ) -> Subscription:
        """Events that match, from a revision, "latest", "earliest" or ["time", wall_ms] on; of the
        cluster's own ones those that `publish_topics` lets through."""
        granted = self.dispatcher.options.credits if credits is None else credits
        return Subscription(self.dispatcher, pattern, start, granted)

    def requests(
        self, pattern: str, start: Start = "latest", *, credits: int | None = None
    ) -> Subscription:
        """Events that wait for a reply, for whoever answers them with `respond`. A reader that lags
        gets each of them nevertheless, also when its time is over."""
        granted = self.dispatcher.options.credits if credits is None else credits
        return Subscription(self.dispatcher, pattern, start, granted, wanted=_is_request)

    def group(self, name: str) -> Group:
        """The consumer group of that name."""
        return Group(self, name)

    async def groups(
        self, after: str = "", limit: int | None = None, **wait: Unpack[Waiting]
    ) -> list[dict[str, Any]]:
        """A page of the consumer groups, each as `Group.describe` has it, by name."""
        args = [after, limit]
        return list(await self.request("group.list", args, **wait))

    @property
    def hooks(self) -> Hooks:
        """The handlers of the cluster."""
        return Hooks(self)

    @property
    def schedules(self) -> Schedules:
        """What happens at a time."""
        return Schedules(self)

    @property
    def webhooks(self) -> Webhooks:
        """Receivers outside that the cluster tells of events."""
        return Webhooks(self)

    @property
    def tokens(self) -> Tokens:
        """Who may do what."""
        return Tokens(self)

    async def wait_handled(self, handler: str, revision: int, **wait: Unpack[Waiting]) -> Handled:
        """Wait until a handler is done with an event, such as that of a put; see `Hooks.wait`."""
        return await self.hooks.wait(handler, revision, **wait)

    def watch(
        self, key_prefix: str, start: Start = "latest", *, credits: int | None = None
    ) -> Subscription:
        """Every change of the keys that begin with `key_prefix`, whatever `publish_topics` says."""
        granted = self.dispatcher.options.credits if credits is None else credits
        return Subscription(self.dispatcher, "hooks.kv.*", start, granted, key_prefix)


def make_client(
    nursery: trio.Nursery,
    endpoints: Sequence[Endpoint],
    *,
    network: Dialer,
    tls: ssl.SSLContext | None = None,
    options: ClientOptions | None = None,
    random: Random | None = None,
) -> Client:
    """A client for as long as `nursery` lives; nobody says farewell for it."""
    options = options or ClientOptions()
    random = random or Random()
    info: dict[str, object] = {"client": f"tremula-python/{VERSION}"}
    if options.token is not None:
        info["token"] = options.token
    if options.for_others:
        info["for_others"] = True
    dispatcher = Dispatcher(Connector(network, endpoints, tls, options, random, info), options)
    nursery.start_soon(dispatcher.run)
    return Client(dispatcher, nursery, random)


@asynccontextmanager
async def open_client(
    endpoints: Endpoints = ON_THIS_MACHINE,
    *,
    tls: ssl.SSLContext | None = None,
    options: ClientOptions | None = None,
    network: Dialer | None = None,
    random: Random | None = None,
) -> AsyncIterator[Client]:
    """A client for the time of the block. It connects in the background, to the first endpoint
    that answers; requests wait for that as long as their timeout allows."""
    places = parse_endpoints(endpoints)
    problem: BaseException | None = None
    try:
        async with trio.open_nursery() as outer:
            # A program that is cancelled still writes down what its consumers acked, and leaves.
            nursery = outer if network is not None else await outer.start(_shielded_nursery)
            network = network or TcpNetwork(nursery)
            client = make_client(
                nursery, places, network=network, tls=tls, options=options, random=random
            )
            try:
                yield client
            except trio.Cancelled as error:
                blame(client, error)
                raise
            except BaseException as error:
                blame(client, error)
                # Carried around the nursery, which would wrap it in an ExceptionGroup: `except
                # Rejected` around the block is to work as inside it.
                problem = error
            finally:
                await _leave_groups(client)
                client.dispatcher.farewell()
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        problem = problem or sole(group)
    if problem is not None:
        raise problem


def _result(item: list[Any], result: Any) -> Any:
    return Entry(*result) if item[0] == "get" and result is not None else result


def _is_request(event: Event) -> bool:
    return not event.is_system and REPLY_UNTIL in event.headers


async def _shielded_nursery(task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """A nursery that ends when it is cancelled itself, and not with its surroundings."""
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as nursery:
            task_status.started(nursery)
            await trio.sleep_forever()


def blame(client: Client, error: BaseException) -> None:
    """What ends the program's part: who has a job in hand tells it as the reason."""
    for consumer in client.consumers:
        consumer.ended_by = error


async def _leave_groups(client: Client) -> None:
    """Let the consumers leave that are still there: their events go on at once elsewhere."""
    if client.consumers:
        with trio.CancelScope(deadline=trio.current_time() + CLOSE_S, shield=True):
            async with trio.open_nursery() as nursery:
                for consumer in list(client.consumers):
                    nursery.start_soon(consumer.aclose)

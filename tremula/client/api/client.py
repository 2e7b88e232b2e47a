"""The trio client, whose requests the other clients also run, on their own drivers.

    async with open_trio_client([("127.0.0.1", 7470)]) as client:
        revision = await client.put("greeting", b"hello")

Any node serves requests. A request is retried on other nodes while that is safe, until its timeout.
It then raises `DefiniteError` (no effect) or `OutcomeUnknown` (possibly applied). A mutation is
applied once, however often it is sent. Concurrent requests are not ordered, so await the first if
the order matters.

Tasks may share a client, and with it one connection and one session.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Unpack

from tremula.client.api.admin.hooks import Hooks, RunningHooks
from tremula.client.api.admin.schedules import Schedules
from tremula.client.api.admin.tokens import Tokens
from tremula.client.api.admin.vetoes import Vetoes
from tremula.client.api.admin.webhooks import Webhooks
from tremula.client.api.events.event_store import EventStore
from tremula.client.api.events.publishing import Meta, Publishing, trace_of, with_defaults
from tremula.client.api.events.request_reply import AsyncCallTypes, Calling, RequestReply
from tremula.client.api.events.subscription import Start, Subscription, is_request
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.groups.group import Group
from tremula.client.api.jobs import Queueing
from tremula.client.api.key_value import KeyValue
from tremula.client.api.leases.lease import TrioLease
from tremula.client.api.leases.requests import Leases, ttl_of
from tremula.client.api.locks import Locking
from tremula.client.api.requesting import TimeoutOptions, in_ms, join_pages, with_veto_override
from tremula.client.api.results import LogPage, Member, event_from_wire
from tremula.client.connection.call import Done
from tremula.client.connection.connector import Connector, Endpoint, Endpoints
from tremula.client.connection.drivers import Driver
from tremula.client.connection.environment import (
    DEFAULT_ENDPOINTS,
    ConnectionSettings,
    resolve_settings,
)
from tremula.client.connection.options import ClientOptions
from tremula.client.connection.renewer import Renewer
from tremula.errors import TremulaError, unwrap_single
from tremula.lazy_imports import trio
from tremula.protocol import IDEMPOTENT, LINEARIZABLE
from tremula.requests import PROPOSED, TRACED
from tremula.runtime.tasks import causes, tracing
from tremula.values.units import Duration

if TYPE_CHECKING:  # most programs never need them
    import ssl

    from tremula.client.api.admin.erasure import Erasures
    from tremula.client.api.records.collection import Collection
    from tremula.groups.barrier import Barrier
    from tremula.net.dialer import Dialer
    from tremula.records.indexes import Codec, Index
    from tremula.records.tuples import Key, Subspace


class TrioClient(
    AsyncCallTypes,
    Calling,
    KeyValue,
    Publishing,
    RequestReply,
    EventStore,
    Queueing,
    RunningHooks,
    Locking,
):
    """A cluster client for trio. Every method may raise a `TremulaError`."""

    def __init__(self, driver: Driver, random: Random, nursery: trio.Nursery | None = None) -> None:
        """Without a nursery, the client can only make requests."""
        self.driver = driver
        self.dispatcher = driver.dispatcher
        self.random = random
        if nursery is not None:
            self.nursery = nursery
            self.renewer = Renewer(self)
        self.consumers: dict[Consumer, None] = {}
        self.hook_workers = {}
        self.open_leases: dict[TrioLease, None] = {}
        self._trace: list[Any] | None = None  # default trace metadata
        self._cause = causes.from_environment()  # unless a hook runs in the calling task
        self._override: str | None = None  # the reason for bypassing veto rules
        self._key: tuple[str, bytes] | None = None  # an idempotency key and its context

    def with_meta(self, **meta: Unpack[Meta]) -> TrioClient:
        """Return a view of this client that adds default trace metadata to its requests."""
        client = copy(self)
        client._trace = with_defaults(trace_of(**meta), self._trace)
        client._key = None
        return client

    def breaking_glass(self, reason: str) -> TrioClient:
        """Return a view of this client whose writes bypass veto rules (docs/guides/veto.md).

        This requires a separate grant. The caller and the reason are logged.
        """
        client = self.with_meta()
        client._override = reason
        return client

    def _after(self, barrier: Barrier) -> TrioClient:
        """Return a view of this client for a hook that must see uncommitted effects."""
        client = self.with_meta()
        client._barrier = barrier
        return client

    def _caused_by(self, cause: causes.Cause | None) -> TrioClient:
        """Return a view of this client whose writes have a cause in any task or thread."""
        client = self.with_meta()
        client._cause = cause
        return client

    def _with_key(self, key: str, context: bytes) -> TrioClient:
        """Return a view of this client for one request with an idempotency key."""
        client = self.with_meta()
        client._key = key, context
        return client

    @property
    def node(self) -> str | None:
        """The name of the connected node, if any."""
        link = self.dispatcher.link
        return None if link is None else link.node_info.get("node")

    @property
    def cluster_id(self) -> str | None:
        """The cluster ID of the connected node, if any."""
        link = self.dispatcher.link
        return None if link is None else link.cluster_id

    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: Duration | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Send any request of docs/reference/protocol.md, and return its result.

        `trace` is [correlation ID, causation ID, hops, traceparent]. `identity` is a write's own
        client ID and request number; the caller must then repeat it after an unknown outcome.
        """
        timeout_ms = None if timeout is None else in_ms("timeout", timeout)
        name, args, trace = self._apply_view(name, list(args), trace)
        if self._barrier is not None:
            await self._barrier.wait(self.driver.request)
        result = await self.driver.request((name, args, timeout_ms, trace, identity))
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
        """Start a request, and call `done(result or TremulaError)` exactly once. Hot path."""
        name, args, trace = self._apply_view(name, args, trace)
        if self.dispatcher.connector.redirection is not None:
            self.dispatcher.follow_redirection()
        self.dispatcher.start(name, args, done, timeout_ms, trace, identity)

    def _apply_view(
        self, name: str, args: list[Any], trace: list[Any] | None
    ) -> tuple[str, list[Any], list[Any] | None]:
        """Add the trace, the veto override and the idempotency key to a request."""
        if self._trace is not None:
            trace = with_defaults(trace, self._trace)
        if (traceparent := tracing.current()) is not None and name in TRACED:
            trace = with_defaults(trace, [None, None, None, traceparent])
        has_hops = trace is not None and any(trace[2:3])  # their limit depends on the source
        if (name in TRACED or has_hops) and (cause := causes.current() or self._cause) is not None:
            trace = causes.CausedTrace(trace, cause)
            causes.check_request(name, args)
        if name in causes.KEY_READS:
            causes.note_key_read(args[0] if name == "get" and args else None)
        if self._override is not None:
            name, args = with_veto_override(self._override, name, args)
        if self._key is not None and name in PROPOSED:
            name, args = IDEMPOTENT, [*self._key, name, args]
        return name, args, trace

    async def read_events(
        self,
        from_revision: int,
        *,
        pattern: str | None = None,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> LogPage:
        """Return the matching events in one page of the log."""
        args = [from_revision, pattern, limit, level]
        events, following, newest = await self.request("events.read", args, **wait)
        return LogPage([event_from_wire(fields) for fields in events], following, newest)

    async def status(self, **wait: Unpack[TimeoutOptions]) -> dict[str, Any]:
        """Return the status of the connected node."""
        return dict(await self.request("status", **wait))

    async def members(
        self, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> list[Member]:
        """Return the members of the cluster."""
        return [Member(*row[:4]) for row in await self.request("members", [level], **wait)]

    def subscribe(
        self,
        pattern: str,
        start: Start = "latest",
        *,
        key: str | None = None,
        credits: int | None = None,
    ) -> Subscription:
        """Subscribe to events that match a pattern, and with `key` only to those of that key.

        `start` is a revision, "latest", "earliest" or ["time", wall_ms]. System events are limited
        to those that `publish_topics` allows. A revision is inclusive and at least 1, and a future
        one is waited for.
        """
        granted = self.dispatcher.options.credits if credits is None else credits
        return Subscription(self.dispatcher, pattern, start, granted, key=key)

    def requests(
        self, pattern: str, start: Start = "latest", *, credits: int | None = None
    ) -> Subscription:
        """Subscribe to requests, to reply to them with `respond`.

        A reader that lags still gets every request, even one that has expired.
        """
        granted = self.dispatcher.options.credits if credits is None else credits
        return Subscription(self.dispatcher, pattern, start, granted, wanted=is_request)

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> Collection:
        """Return a handle for the records in a subspace, with their secondary indexes."""
        from tremula.client.api.records.collection import Collection
        from tremula.records.indexes import Layout

        return Collection(self, Layout(space, indexes, codec))

    def group(self, name: str) -> Group:
        """Return a handle for a consumer group."""
        return Group(self, name)

    async def groups(
        self,
        after: str = "",
        limit: int | None = None,
        *,
        search: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> list[dict[str, Any]]:
        """Return the consumer groups in name order, each as `Group.describe` returns it.

        `after` and `limit` select a page, and `search` is text in the name.
        """
        request = partial(self.request, **wait)
        return await join_pages(request, "group.list", after, limit, search=search)

    def lease(self, ttl: Duration | None = None) -> TrioLease:
        """Return a lease that is granted, renewed and revoked by `async with`; see `Lease`."""
        return TrioLease(self, ttl_of(ttl))

    @property
    def erasures(self) -> Erasures:
        """Erase past values on all nodes."""
        from tremula.client.api.admin.erasure import Erasures

        return Erasures(self)

    @property
    def leases(self) -> Leases:
        """The leases of the cluster."""
        return Leases(self)

    @property
    def hooks(self) -> Hooks:
        """The handlers of the cluster."""
        return Hooks(self)

    @property
    def schedules(self) -> Schedules:
        """The schedules of the cluster."""
        return Schedules(self)

    @property
    def webhooks(self) -> Webhooks:
        """The webhooks of the cluster."""
        return Webhooks(self)

    @property
    def tokens(self) -> Tokens:
        """The tokens and roles of the cluster."""
        return Tokens(self)

    @property
    def vetoes(self) -> Vetoes:
        """The veto rules of the cluster."""
        return Vetoes(self)

    def watch(
        self, key_prefix: str, start: Start = "latest", *, credits: int | None = None
    ) -> Subscription:
        """Subscribe to all changes of keys with a prefix, regardless of `publish_topics`."""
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
) -> TrioClient:
    """Create a client that lives as long as `nursery`. Its session is left to expire."""
    from tremula.client.connection.drivers.trio import TrioDriver

    options = options or ClientOptions()
    is_seeded, random = random is not None, random or Random()
    driver = TrioDriver(Connector(endpoints, options, random), options, network, tls)
    if not is_seeded:  # a simulation must not depend on its machine
        host = re.sub(r"[^\w.-]", "_", socket.gethostname())[:128]
        driver.dispatcher.member_suffix = f"@{host}"
    nursery.start_soon(driver.run)
    return TrioClient(driver, random, nursery)


@asynccontextmanager
async def open_trio_client(
    endpoints: Endpoints | None = DEFAULT_ENDPOINTS,
    *,
    tls: ssl.SSLContext | None = None,
    options: ClientOptions | None = None,
    network: Dialer | None = None,
    random: Random | None = None,
) -> AsyncIterator[TrioClient]:
    """Open a trio client for the duration of an `async with` block.

    It connects in the background to the first endpoint that responds. Requests wait for the
    connection until their timeout. Without `endpoints`, the TREMULA_* variables apply, as in the
    CLI.
    """
    from tremula.client.api.closing import close_all, shielded_nursery
    from tremula.net.dialer import TcpDialer

    addresses, tls, options = resolve_settings(endpoints, tls, options)
    problem: BaseException | None = None
    try:
        async with trio.open_nursery() as outer:
            # Even a cancelled program commits its consumers' acks and leaves its groups.
            with trio.CancelScope(shield=True):  # a cancelled `start` waits for its task to end
                nursery = outer if network is not None else await outer.start(shielded_nursery)
            client = make_client(
                nursery,
                addresses,
                network=network or TcpDialer(nursery),
                tls=tls,
                options=options,
                random=random,
            )
            if network is None:
                client.settings = ConnectionSettings(addresses, tls, options)
                client.open_another = lambda: open_trio_client(addresses, tls=tls, options=options)
            try:
                yield client
            except trio.Cancelled as error:
                record_exit_error(client, error)
                raise
            except BaseException as error:
                record_exit_error(client, error)
                # Re-raised outside the nursery, which would wrap it in an ExceptionGroup and defeat
                # an `except Rejected` around the block.
                problem = error
            finally:
                await close_all([*client.hook_workers, *client.consumers])
                await close_all([*client.open_leases])
                client.dispatcher.close_session_nowait()
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        problem = problem or unwrap_single(group)
    if problem is not None:
        raise problem


def record_exit_error(client: TrioClient, error: BaseException) -> None:
    """Record the error that ended the program's block, as the failure reason for jobs in flight."""
    for consumer in client.consumers:
        consumer.ended_by = error

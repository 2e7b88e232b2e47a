"""Renew all leases of a client in batches, and decide when one must be considered lost.

The cluster counts a TTL from when it applies a request. The client counts from when it sent that
request, so it always gives up a lease before the cluster does.

A renewal must not be late because of its connection. While it is unanswered, the node is pinged
(*probed*), and replaced if it is silent. If the connection is busy with other data, the renewal is
also sent on a *spare* one.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from math import inf
from random import Random
from typing import Any, Final, Protocol

from tremula.client.connection import forks
from tremula.client.connection.dispatcher import Dispatcher
from tremula.errors import Forbidden, TremulaError
from tremula.lazy_imports import trio
from tremula.limits.keys import LEASE_RENEW_IDS_MAX
from tremula.values.units import format_duration

GONE: Final = "it has expired or was revoked"
RENEWALS_PER_TTL: Final = 3
PROBES_PER_TTL: Final = 10
"""While a renewal is unanswered. A node that misses one probe is replaced."""
PROBE_INTERVAL_S_MIN: Final = 0.15  # a busy node must not be mistaken for a dead one
RETRIES_PER_TTL: Final = 100
RETRY_INTERVAL_S_MIN: Final = 0.05
TIMEOUT_MS_MIN: Final = 1_000  # of one request; otherwise it is half of the TTL
CONGESTED_BYTES: Final = 4_096
"""A late renewal waits behind other responses if this much has arrived in the meantime."""


class LeaseTerm:
    """The time for which a lease is certain to last. Any thread may read it."""

    def __init__(self, lease_id: int, ttl_ms: int, sent_at: float) -> None:
        self.id = lease_id
        self.ttl_ms = ttl_ms
        self.renewed_at = sent_at
        self.ended = trio.Event()
        self.last_error: TremulaError | None = None
        self._reason: str | None = None
        self._clock = trio.lowlevel.current_clock()
        self._depth = forks.depth()

    @property
    def deadline(self) -> float:
        """When the lease is lost unless it is renewed, on trio's clock."""
        return self.renewed_at + self.ttl_ms / 1000

    @property
    def end_reason(self) -> str | None:
        """Why the term has ended, if it has. A late renewal does not undo that."""
        if self._depth != forks.depth():
            return "it is renewed by the process that this one was forked from"
        if self._reason is None and self._clock.current_time() >= self.deadline:
            cause = "" if self.last_error is None else f" ({self.last_error})"
            self._reason = f"it was not renewed within {format_duration(self.ttl_ms)}{cause}"
        return self._reason

    def end(self, reason: str) -> None:
        """End the term. The first reason is kept."""
        self._reason = self.end_reason or reason
        self.ended.set()

    def renewal_at(self, fraction: float) -> float:
        """Return the time at which this fraction of the renewal interval has passed."""
        return self.renewed_at + self.ttl_ms / 1000 / RENEWALS_PER_TTL * fraction


class _Client(Protocol):
    dispatcher: Dispatcher
    nursery: trio.Nursery
    random: Random

    @property
    def open_another(self) -> Callable[[], AbstractAsyncContextManager[_Client]] | None: ...


class Renewer:
    """The renewal task of one client. It runs only while there are leases."""

    def __init__(self, client: _Client) -> None:
        self._client = client
        self._spare: Dispatcher | None = None  # a second connection, once the first was congested
        self._spare_scope = trio.CancelScope()
        self._terms: dict[LeaseTerm, None] = {}
        self._sleep: trio.CancelScope | None = None  # None if the task is not running

    def add(self, term: LeaseTerm) -> None:
        """Renew a lease until its term ends."""
        self._terms[term] = None
        if self._sleep is None:
            self._sleep = trio.CancelScope()
            self._client.nursery.start_soon(self._run)
        else:
            self._sleep.deadline = min(self._sleep.deadline, term.renewal_at(1))

    def remove(self, term: LeaseTerm) -> None:
        """Forget a lease."""
        self._terms.pop(term, None)

    async def _run(self) -> None:
        while self._terms:
            jitter = self._client.random.uniform(0.9, 1)
            wake_at = min(term.renewal_at(jitter) for term in self._terms)
            await self._sleep_for(wake_at - trio.current_time())
            self._terms = {term: None for term in self._terms if term.end_reason is None}
            # Leases that are due soon are renewed early, and from then on share one request.
            now = trio.current_time()
            due = [term for term in self._terms if term.renewal_at(0.5) <= now]
            for first in range(0, len(due), LEASE_RENEW_IDS_MAX):
                await self._renew(due[first : first + LEASE_RENEW_IDS_MAX])
        self._sleep = self._spare = None
        self._spare_scope.cancel()

    async def _sleep_for(self, seconds: float) -> None:
        """Sleep, but wake up for a lease that is added meanwhile."""
        with trio.move_on_at(trio.current_time() + seconds) as self._sleep:
            await trio.sleep_forever()

    @property
    def _shortest_ttl_s(self) -> float:
        return min((term.ttl_ms for term in self._terms), default=0) / 1000

    async def _renew(self, terms: list[LeaseTerm]) -> None:
        sent_at = trio.current_time()
        result = await self._request([term.id for term in terms], self._shortest_ttl_s)
        if isinstance(result, Forbidden) and len(terms) == 1:
            terms[0].end(str(result))
        elif isinstance(result, Forbidden):  # One lease fails the whole request, so find it.
            await self._renew(terms[: len(terms) // 2])
            await self._renew(terms[len(terms) // 2 :])
        elif isinstance(result, TremulaError):
            for term in terms:
                term.last_error = result
            await self._sleep_for(max(self._shortest_ttl_s / RETRIES_PER_TTL, RETRY_INTERVAL_S_MIN))
        else:
            gone = set(result)
            for term in terms:
                if term.id in gone:
                    term.end(GONE)
                elif term.end_reason is None:
                    term.renewed_at, term.last_error = sent_at, None

    async def _request(self, ids: list[int], ttl_s: float) -> Any:
        """Return the result or error of one renewal.

        Meanwhile, replace a node that is silent, and bypass a connection that is congested.
        """
        dispatchers: list[Dispatcher] = []
        results: list[Any] = []
        finished = trio.Event()
        main = self._client.dispatcher
        timeout_ms = min(max(round(ttl_s * 500), TIMEOUT_MS_MIN), main.options.timeout_ms)

        def send(dispatcher: Dispatcher) -> None:
            dispatchers.append(dispatcher)
            dispatcher.start("lease.renew", [ids], done, timeout_ms)

        def done(result: Any) -> None:
            results.append(result)
            finished.set()

        send(main)
        received_before = {main.link: main.link.received_bytes} if main.link else {}
        probed_at = -inf
        while True:
            with trio.move_on_after(max(ttl_s / PROBES_PER_TTL, PROBE_INTERVAL_S_MIN)):
                await finished.wait()
            if results:
                return results[0]
            for dispatcher in dispatchers:
                dispatcher.probe(probed_at)
            probed_at = trio.current_time()
            if self._spare is None and self._client.open_another and (link := main.link):
                received = link.received_bytes - received_before.get(link, 0)
                if link.large_bytes or received > CONGESTED_BYTES:
                    self._spare = await self._client.nursery.start(self._run_spare)
            if self._spare is not None and self._spare not in dispatchers:
                send(self._spare)

    async def _run_spare(self, task_status: trio.TaskStatus[Dispatcher]) -> None:
        assert self._client.open_another is not None, "checked by the caller"
        with trio.CancelScope() as self._spare_scope:
            async with self._client.open_another() as spare:
                # Start with a node that is known to respond.
                endpoint = self._client.dispatcher.connector.affinity.endpoint
                spare.dispatcher.connector.affinity.endpoint = endpoint
                task_status.started(spare.dispatcher)
                await trio.sleep_forever()

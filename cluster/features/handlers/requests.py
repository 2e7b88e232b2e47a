"""Serve the requests that inspect, test and wait for the handlers of a node.

Each public function serves the request that its docstring names. It takes the node's hook service,
which runs the handlers, and leaves the work to `hooks.control`. This module adds what needs the
node: it counts backlogs in a thread, limits concurrent waits and tests, and restricts listings to
the handlers that the caller may see.

Requests such as enabling a handler are ordinary mutations, and are not handled here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import apsw
import trio

from cluster.core.access.event_permissions import ALL_DATA
from cluster.core.machine.access.grants import Need, first_missing
from cluster.core.node.group_findings import stalled_ms
from cluster.core.node.local_client import TIMEOUT_S
from cluster.core.server import event_store
from cluster.core.server.backlogs import backlog_counter, lag_of
from cluster.core.server.caller import Caller
from cluster.core.server.listings import page_size
from cluster.core.server.reads import read_in_thread
from cluster.features.handlers.call_outcomes import CallOutcomes
from cluster.features.handlers.permissions import own_handlers
from cluster.features.stuck.reports import of_handler
from cluster.features.stuck.timer_states import TimerStates
from hooks.configuration.definition import handler_of
from hooks.control import backtest, waiting
from hooks.control import explain as explanations
from hooks.control import queries as control_queries
from hooks.control.counts import Counts, counts_of
from hooks.control.stage import Stage
from hooks.execution.service import HookService
from hooks.ports import Unavailable
from hooks.replicated import registrations
from pubsub import group_reads, log
from pubsub.consumer_groups import sleeping
from pubsub.group_state.call_summaries import CallSummaries
from tremula.errors import NoLeader, Overloaded, Timeout
from tremula.events import addressing, catalogue
from tremula.events.event import Event
from tremula.values.rejection import Rejection

if TYPE_CHECKING:
    from cluster.core.node.node import Node

_ROWS_PER_STEP: Final = 20  # of handlers: about 5 ms
PUBLISHED_READ_MAX: Final = 1_000  # events about handlers that one request examines


async def list_(
    node: Node,
    caller: Caller,
    omit_quiet: bool | None,
    after: str | None,
    limit: int | None,
    search: str | None,
) -> list[dict[str, Any]]:
    """`hooks.list [omit_quiet, after, limit, search]`."""
    service, size = require_hook_service(node), page_size(limit) if limit else None
    names = control_queries.handler_names(
        service,
        after or "",
        size,
        search or "",
        omit_quiet=bool(omit_quiet),
        only=_visible(node, caller),
    )
    counted = await _count(node, set(names))
    return await _collect(control_queries.list_handlers(require_hook_service(node), counted, names))


async def info(node: Node, handler: str) -> object:
    """`hooks.info [handler]`."""
    counted = await _count(node, {handler})
    found = control_queries.handler_info(require_hook_service(node), handler, counted)
    if isinstance(found, dict) and (stuck := [each.describe() for each in of_handler(found)]):
        found["stuck"] = stuck
    return found


async def metrics(node: Node, caller: Caller, handler: str | None) -> object:
    """`hooks.metrics [handler or nil]`."""
    counted = await _count(node, None if handler is None else {handler})
    rows = control_queries.handler_metrics(
        require_hook_service(node), handler, counted, _visible(node, caller)
    )
    return rows if isinstance(rows, Rejection) else await _collect(rows)


async def history(node: Node, caller: Caller, handler: str, limit: int | None) -> object:
    """`hooks.history [handler, limit]`."""
    found = control_queries.handler_history(require_hook_service(node), handler, limit)
    if not isinstance(found, Rejection):
        _call_outcomes(node, caller).add_to_attempts(found["attempts"], handler)
    return found


def _call_outcomes(node: Node, caller: Caller) -> CallOutcomes:
    return CallOutcomes(node.machine.connection, node.machine.states[CallSummaries], caller)


async def settings(node: Node) -> object:
    """`hooks.settings`."""
    return control_queries.cluster_settings(require_hook_service(node))


async def events(node: Node) -> object:
    """`hooks.events`: the catalogue."""
    return catalogue.document()


async def explain(node: Node, caller: Caller, question: dict[str, Any]) -> object:
    """`hooks.explain [question]`."""
    found = await explanations.explain(
        require_hook_service(node),
        question,
        partial(_published, node),
        _visible(node, caller, *ALL_DATA),
    )
    revision = question.get("revision")
    if revision is None or isinstance(found, Rejection):
        return found
    event = log.event_at(node.machine.connection, revision)
    if event is not None and event.topic == addressing.CALLED:
        outcomes = _call_outcomes(node, caller)
        for row in found["handlers"]:
            if row["group"] is not None:
                outcomes.add_to(row, revision, is_done=row["stage"] == Stage.DONE)
                outcomes.add_to_attempts(row["attempts"], row["handler"])
    return found


async def wait(node: Node, handler: str, revision: int, timeout_ms: int | None) -> object:
    """`hooks.wait [handler, revision, timeout_ms]`."""
    limit_ms = node.config.limits.hooks.wait_ms_max
    wait_ms = min(timeout_ms or limit_ms, limit_ms)
    published = partial(_published, node)
    with _slot(node.hooks.waits, "hooks.wait"):
        return await waiting.wait(
            require_hook_service(node), node.hooks.waiters, handler, revision, wait_ms, published
        )


async def flush(node: Node, handler: str, revision: int) -> object:
    """`hooks.flush [handler, revision]`."""
    with _slot(node.hooks.waits, "hooks.flush"):
        return await waiting.flush(
            require_hook_service(node), node.hooks.waiters, handler, revision
        )


async def test(
    node: Node,
    principal: str,
    handler: str,
    first: int,
    last: int | None,
    options: dict[str, Any] | None,
) -> object:
    """`hooks.test [handler, first revision, last, options]`."""
    with _slot(node.hooks.backtests, "hooks.test"):
        return await backtest.run_backtest(
            require_hook_service(node), handler, first, last, options or {}
        )


async def trigger(
    node: Node,
    principal: str,
    topic: str,
    payload: object,
    key: str | None,
    content_type: str | None,
) -> object:
    """`hooks.trigger [topic, payload, key, content type]`."""
    service = require_hook_service(node)
    try:
        return await control_queries.trigger(
            service, topic, payload, key, content_type, actor=principal
        )
    except Unavailable as problem:
        node.log.warning("a trigger timed out", reason=str(problem))
        raise Timeout(int(TIMEOUT_S * 1000)) from None


def require_hook_service(node: Node) -> HookService:
    """Return the hook service, or raise NoLeader if the node is not a member."""
    if not node.peering.is_member:
        raise NoLeader  # this makes a client try another node
    service = node.hooks.runtime.service
    assert service is not None, "requests come after the start"
    return service


def _visible(node: Node, caller: Caller, *further: Need) -> list[str] | None:
    """Return the handlers that a listing is limited to, or None if the caller may see all."""
    grants = caller.authorizer.admitted.grants
    if grants is None or first_missing(grants, [Need("observe"), *further]) is None:
        return None
    return own_handlers(grants, node.machine.connection)


async def _count(node: Node, handlers: set[str] | None) -> control_queries.Counted:
    """Count the events of some handlers, or of all, in a thread. Sleeping webhooks are omitted."""

    now_ms = node.wall_ms()

    def count(reader: apsw.Connection) -> dict[str, Counts]:
        awake = map(handler_of, (*group_reads.patterns(reader), *sleeping.awake(reader)))
        names = dict.fromkeys((*filter(None, awake), *registrations.resident_names(reader)))
        timers = TimerStates(node, reader)
        with backlog_counter(reader, node.open_index) as count_backlog:
            lag = cache(partial(lag_of, reader, count_backlog))  # handlers share queues
            stalled = partial(stalled_ms, reader, count_backlog, now_ms)
            return {
                name: counts_of(reader, name, lag, stalled, timers.count_stuck(name).total())
                for name in names
                if handlers is None or name in handlers
            }

    return await read_in_thread(node, count) if handlers != set() else {}


async def _collect[T](rows: Iterator[T]) -> list[T]:
    """Build the rows of handlers, and let the event loop run between the steps."""
    collected: list[T] = []
    while step := list(islice(rows, _ROWS_PER_STEP)):
        collected += step
        await trio.lowlevel.checkpoint()
    return collected


async def _published(node: Node, topic: str, revision: int) -> list[Event]:
    """Return the events of a topic from a revision on, oldest first."""
    fields = {"pattern": topic, "from_revision": revision}
    return await read_in_thread(
        node, lambda reader: event_store.find_events(node, reader, fields, PUBLISHED_READ_MAX)
    )


@contextmanager
def _slot(limiter: trio.CapacityLimiter, what: str) -> Iterator[None]:
    """Take a slot of `limiter`, or raise Overloaded if none is free."""
    borrower = object()
    try:
        limiter.acquire_on_behalf_of_nowait(borrower)
    except trio.WouldBlock:
        raise Overloaded(what, int(limiter.total_tokens)) from None
    try:
        yield
    finally:
        limiter.release_on_behalf_of(borrower)

"""Requests for the calls and timers of hooks."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tremula.requests.row import AWAITED, BOUNDED, GROWS, INTERNAL, MUTATION, PAGE, Request

if TYPE_CHECKING:
    from tremula.requests.types import calls as t
    from tremula.requests.types.base import AfterId, Count, Headers, Limit

_CALLS: Final = "cluster.features.handlers.calls"
_TIMERS: Final = "cluster.features.handlers.timers"
_SERVER: Final = "cluster.features.handlers.call_requests"


@Request(
    "hook.call", MUTATION, f"{_CALLS}:call", "topics.call topic", GROWS, since=14, vetoed="publish"
)
def hook_call(
    topic: str | None,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    handler: str,
    timeout_ms: Count,
) -> t.CallOutcome:
    """Call a hook. The topic may be null if its handler has only one. If the result has no status
    yet, continue with `call.wait`."""


@Request("call.wait", AWAITED, f"{_SERVER}:CallWaiters.start", "")
def call_wait(id: Count, timeout_ms: Count | None = None) -> t.CallOutcome:
    """Wait up to 10 seconds for the outcome of the caller's own call, which is kept for 15."""


@Request("call.finish", INTERNAL, f"{_CALLS}:finish", "", GROWS, since=14)
def call_finish(id: Count, status: str, payload: bytes, content_type: str | None) -> None:
    """Among a hook's effects: store the outcome of a call, or discard them if it has ended."""


@Request("call.expire", INTERNAL, f"{_CALLS}:expire", "", BOUNDED, since=14)
def call_expire(steady_ms: Count) -> int:
    """End the calls whose timeout has passed, delete old outcomes, and return their number."""


@Request(
    "timer.set",
    INTERNAL,
    f"{_TIMERS}:set_timer",
    "",
    GROWS,
    since=14,
    revocable=True,
    vetoed="publish",
)
def timer_set(
    topic: str,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    options: dict[str, Any] | None,
    delay_ms: Count,
    name: str,
) -> None:
    """Among a hook's effects: set or replace a timer of its handler."""


@Request("timer.cancel", INTERNAL, f"{_TIMERS}:cancel", "", BOUNDED, since=14)
def timer_cancel(key: str | None, name: str) -> None:
    """Among a hook's effects: cancel a timer of its handler."""


@Request("timer.finish", INTERNAL, f"{_TIMERS}:finish", "", BOUNDED, since=14)
def timer_finish(revision: Count) -> None:
    """Among a hook's effects: delete a timer that has fired, or discard them if it is gone."""


@Request("timer.purge", INTERNAL, f"{_TIMERS}:purge", "", BOUNDED, since=14)
def timer_purge(elapsed_ms: Count) -> None:
    """Delete some timers of a handler that was forgotten."""


@Request("timers.list", PAGE, f"{_SERVER}:list_timers", "timers()")
def timers_list(
    handler: str, key: str | None = None, after: AfterId | None = None, limit: Limit | None = None
) -> t.TimerPage:
    """List the timers of a handler, or those of one key."""

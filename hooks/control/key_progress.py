"""Describe the progress and the problems of a hook on keys, for `cluster hook info` and `list`.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. It first gets
all existing keys, which is called a *pass*, and then each change. A *resync* starts another pass,
after the hook's `on_reset` function has cleared its results. A key that fails is retried until it
succeeds. The *feed* is the replicated record of all this, one for each of the hook's consumer
groups.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import apsw

from hooks.control.known_handlers import KnownHandler
from hooks.execution.service import HookService
from hooks.limits import FAILING_KEYS_LISTED_MAX, KEY_FENCE_MARGIN_MS, KEYS_COUNTED_MAX
from hooks.ports import ClusterPort
from hooks.replicated import failing_keys, key_feeds, key_passes
from hooks.routing import view_warning
from tremula.events.key_changes import NO_RESET_WARNING, RESYNCED_WITHOUT_RESET


def describe(connection: apsw.Connection, group: str) -> dict[str, Any] | None:
    """Return the progress of a group's pass and its number of failing keys, or None."""
    if (feed := key_feeds.find(connection, group)) is None:
        return None
    return {
        "pass_number": feed.pass_number,
        "is_listing": feed.next_key is not None,
        "listed": feed.listed,
        "remaining": key_feeds.count_remaining(connection, feed),
        "failing": failing_keys.count(connection, feed),
        "is_resetting": bool(feed.is_resetting),
        "needs_resync": _serious_reason(connection, feed),
    }


def _serious_reason(connection: apsw.Connection, feed: key_feeds.Feed) -> str | None:
    """Omit the warning that a resync leaves, or a script that resyncs on demand would never end."""
    reason = key_passes.resync_reason(connection, feed)
    return None if reason == RESYNCED_WITHOUT_RESET else reason


def details(service: HookService, handler: KnownHandler) -> dict[str, Any]:
    """Return the fields that `hooks.info` has only for a hook on keys."""
    if handler.definition.keys is None:
        return {}
    connection = service.port.connection
    feeds = _feeds_of(connection, handler)
    warnings = [view_warning(handler.definition)]
    if any(feed.lacks_reset for feed in feeds):
        warnings.append(NO_RESET_WARNING)
    failing = [
        ({"group": feed.group} if len(feeds) > 1 else {}) | each
        for feed in feeds
        for each in failing_keys.listing(connection, feed, FAILING_KEYS_LISTED_MAX // len(feeds))
    ]
    return {
        "key_progress": [
            {"group": f.group, **(describe(connection, f.group) or {})} for f in feeds
        ],
        "failing_keys": [*failing, *_retrying(service, handler)][:FAILING_KEYS_LISTED_MAX],
        "warnings": [*filter(None, warnings)],
    }


def _retrying(service: HookService, handler: KnownHandler) -> Iterator[dict[str, Any]]:
    """Yield the keys whose hook has raised `Retry`.

    They wait in this node's memory, so the table of failing keys does not have them.
    """
    for lane in service.lanes_of(handler.name):
        for partition in lane.work.partitions.values():
            for item in islice(partition.open.values(), FAILING_KEYS_LISTED_MAX):
                if item.delivery and item.failures and not (item.retry or item.delivery.failures):
                    key, last = item.delivery.event.key, item.failures[-1]
                    may_be_erased = item.revision <= service.history.erased_to
                    error = None if may_be_erased else last.error.partition("\n")[0]
                    yield {"key": key, "failures": max(1, item.attempt - 1), "error": error}


def problems(port: ClusterPort, handler: KnownHandler) -> Iterator[str]:
    """Yield what keeps a hook on keys from being current or exact."""
    if handler.definition.keys is None:
        return
    connection, name = port.connection, handler.name
    feeds = _feeds_of(connection, handler)
    failing = [feed for feed in feeds if failing_keys.listing(connection, feed, 1)]
    if count := max((failing_keys.count(connection, feed) for feed in failing), default=0):
        is_reset = any(feed.is_resetting for feed in failing)
        problem = (
            "its on_reset has not succeeded" if is_reset else f"failing keys: {_counted(count)}"
        )
        yield f"{problem}; see `cluster hook info {name}`"
    for feed in feeds:
        waited_ms = port.elapsed_ms() - feed.round_ms
        is_late = waited_ms > handler.definition.timeout_ms + KEY_FENCE_MARGIN_MS
        if is_late and (members := key_passes.awaited_members(connection, feed)):
            yield (
                f"its resync has waited {waited_ms // 1000} s for a running attempt on"
                f" {', '.join(sorted(members))}: restart that process if the attempt hangs"
            )
    if any(feed.is_over_quota for feed in feeds):
        yield "its pass waits, because the daily quota of its owner is used up"
    reasons = (_serious_reason(connection, feed) for feed in feeds)
    if reason := next(filter(None, reasons), None):
        yield _report(handler, reason)


def warning_fields(connection: apsw.Connection, handler: KnownHandler) -> dict[str, str]:
    """Return the report of a resync without `on_reset`. As a problem, it would fail `doctor`."""
    feeds = [] if handler.definition.keys is None else _feeds_of(connection, handler)
    if any(key_passes.resync_reason(connection, each) == RESYNCED_WITHOUT_RESET for each in feeds):
        return {"resync_warning": _report(handler, RESYNCED_WITHOUT_RESET)}
    return {}


def _report(handler: KnownHandler, reason: str) -> str:
    name = handler.name
    first = "" if handler.definition.on_reset else "add on_reset and "
    return (
        f"its results may be wrong, because {reason}: {first}run `cluster hook resync {name}`,"
        f" or `cluster hook dismiss {name}` if they are right"
    )


def _feeds_of(connection: apsw.Connection, handler: KnownHandler) -> list[key_feeds.Feed]:
    return [*filter(None, (key_feeds.find(connection, name) for name in handler.groups_in_use))]


def describe_pass(progress: Mapping[str, Any]) -> str:
    """Format a result of `describe`."""
    done = f"pass {progress['pass_number']} has listed {progress['listed']:,} keys"
    return f"{done}, and {_counted(progress['remaining'])} remain"


def _counted(count: int) -> str:
    return f"{count:,}" if count < KEYS_COUNTED_MAX else f"at least {count:,}"

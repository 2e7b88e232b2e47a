"""What queries say about a hook on keys: its pass, and its failing keys."""

from collections.abc import Iterator, Mapping
from typing import Any

import apsw

from hooks.control.known_handlers import KnownHandler
from hooks.limits import FAILING_KEYS_LISTED_MAX, KEYS_COUNTED_MAX
from hooks.ports import ClusterPort
from hooks.replicated import failing_keys, key_feeds, key_passes
from hooks.routing import view_warning
from tremula.events.key_changes import NO_RESET_WARNING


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
        "needs_resync": key_passes.resync_reason(connection, feed),
    }


def details(connection: apsw.Connection, handler: KnownHandler) -> dict[str, Any]:
    """Return the fields that `hooks.info` has only for a hook on keys."""
    if handler.definition.keys is None:
        return {}
    feeds = _feeds_of(connection, handler)
    warnings = [view_warning(handler.definition)]
    if any(feed.reads_old and not feed.has_reset for feed in feeds):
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
        "failing_keys": failing,
        "warnings": [*filter(None, warnings)],
    }


def problems(port: ClusterPort, handler: KnownHandler) -> Iterator[str]:
    """Yield what keeps a hook on keys from being current or exact."""
    if handler.definition.keys is None:
        return
    if not port.has_deploys:  # they came with the same entry version
        yield "a hook on keys starts when the upgrade of the cluster is finished"
    connection, name = port.connection, handler.name
    feeds = _feeds_of(connection, handler)
    failing = [feed for feed in feeds if failing_keys.listing(connection, feed, 1)]
    if count := max((failing_keys.count(connection, feed) for feed in failing), default=0):
        is_reset = any(feed.is_resetting for feed in failing)
        problem = (
            "its on_reset has not succeeded" if is_reset else f"failing keys: {_counted(count)}"
        )
        yield f"{problem}; see `cluster hook info {name}`"
    reasons = (key_passes.resync_reason(connection, feed) for feed in feeds)
    if reason := next(filter(None, reasons), None):
        yield (
            f"its results may be wrong, because {reason}: run `cluster hook resync {name}`, or"
            f" `cluster hook dismiss {name}` if they are right"
        )


def _feeds_of(connection: apsw.Connection, handler: KnownHandler) -> list[key_feeds.Feed]:
    return [*filter(None, (key_feeds.find(connection, name) for name in handler.groups_in_use))]


def describe_pass(progress: Mapping[str, Any]) -> str:
    """Format a result of `describe`."""
    done = f"pass {progress['pass_number']} has listed {progress['listed']:,} keys"
    return f"{done}, and {_counted(progress['remaining'])} remain"


def _counted(count: int) -> str:
    return f"{count:,}" if count < KEYS_COUNTED_MAX else f"at least {count:,}"

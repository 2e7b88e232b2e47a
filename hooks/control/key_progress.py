"""What queries say about a hook on keys: its pass, and its failing keys."""

from collections.abc import Iterator, Mapping
from typing import Any

import apsw

from hooks.control.known_handlers import KnownHandler
from hooks.limits import KEYS_COUNTED_MAX
from hooks.ports import ClusterPort
from hooks.replicated import key_feeds


def details(connection: apsw.Connection, handler: KnownHandler) -> dict[str, Any]:
    """Return the fields that `hooks.info` has only for a hook on keys."""
    if handler.definition.keys is None:
        return {}
    described = ((group, key_feeds.describe(connection, group)) for group in handler.groups_in_use)
    return {"key_progress": [{"group": group, **each} for group, each in described if each]}


def problems(port: ClusterPort, handler: KnownHandler) -> Iterator[str]:
    """Yield what keeps a hook on keys from being current."""
    if handler.definition.keys is None:
        return
    if not port.has_deploys:  # they came with the same entry version
        yield "a hook on keys starts when the upgrade of the cluster is finished"
    feeds = filter(None, (key_feeds.find(port.connection, name) for name in handler.groups_in_use))
    if failing := max((key_feeds.count_failing(port.connection, f) for f in feeds), default=0):
        yield f"failing keys: {_counted(failing)}; see `cluster hook history {handler.name}`"


def describe_pass(progress: Mapping[str, Any]) -> str:
    """Format a result of `key_feeds.describe`."""
    done = f"pass {progress['pass_number']} has listed {progress['listed']:,} keys"
    return f"{done}, and {_counted(progress['remaining'])} remain"


def _counted(count: int) -> str:
    return f"{count:,}" if count < KEYS_COUNTED_MAX else f"at least {count:,}"

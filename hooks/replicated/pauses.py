"""Show the pauses of a handler's circuit breakers, and end them when it is enabled.

Each member has its own breaker, in memory. It reports a pause with its long waits. A member may
not see that a handler was disabled for a moment, so it watches the revision of its last enabling.
`hook.retry` counts as one, and so all waits for a retry end too.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from hooks.replicated import long_waits
from pubsub.apply import Apply

REQUESTED: Final = "requested"
FAILURES: Final = "failures"


def record_enabling(apply: Apply, handler: str, groups: Iterable[str]) -> None:
    """Make all members end their pauses."""
    if apply.version < long_waits.PAUSES_SINCE:
        return
    revision = max(apply.revision, enabled_at(apply.connection, handler) + 1)  # it must change
    apply.connection.execute("REPLACE INTO hook_enablings VALUES(?, ?)", (handler, revision))
    long_waits.clear(apply, groups)


def enabled_at(connection: apsw.Connection, handler: str) -> int:
    """Return the revision at which a disabled handler was last enabled, or 0."""
    query = "SELECT revision FROM hook_enablings WHERE name = ?"
    return int(connection.execute(query, (handler,)).get or 0)


def describe_cause(cause: str, *, is_webhook: bool) -> str:
    """Return the cause of a pause as a clause."""
    if cause == FAILURES:
        return "too many attempts in a row failed"
    return f"{'its receiver' if is_webhook else 'an attempt'} has requested a pause"


def describe(
    connection: apsw.Connection, groups: Iterable[str], *, is_webhook: bool
) -> dict[str, Any]:
    """Return the field `pause` if any member has one. It describes the pause that ends last."""
    found = [
        (wait.until_ms, wait.reason, member.rpartition("/")[0])
        for group in groups
        for member, waits in long_waits.of_group(connection, group).items()
        for wait in waits
        if wait.until_ms is not None
    ]
    if not found:
        return {}
    until_ms, cause, _ = max(found)
    nodes = sorted({node for _, _, node in found})
    message = describe_cause(cause, is_webhook=is_webhook)
    return {"pause": {"cause": cause, "until_ms": until_ms, "nodes": nodes, "message": message}}

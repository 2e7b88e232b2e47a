"""`cluster doctor` findings for the transactions of hooks, jobs and steps that cannot commit."""

from typing import Final

import apsw

from cluster.core.node.metrics.groups import GROUPS_SHOWN_MAX
from cluster.core.system.findings import Finding, format_seconds
from pubsub.group_state import contention

_REPORTED_AFTER_MS: Final = 10_000
_REMEDY: Final = "Shorten the function, or read the busy key outside of its transaction."


def transaction_findings(elapsed_ms: int, connection: apsw.Connection) -> list[Finding]:
    """Name the oldest such transaction of each function."""
    by_source: dict[str, list[contention.Starving]] = {}
    for each in contention.starving(connection, elapsed_ms, _REPORTED_AFTER_MS):
        by_source.setdefault(each.source, []).append(each)
    found = []
    for oldest, *others in [*by_source.values()][:GROUPS_SHOWN_MAX]:
        kind, _, name = oldest.source.partition(":")
        subject = "job" if oldest.is_job else "event"
        text = (
            f"{kind} {name}: {subject} {oldest.revision} cannot commit, because what it reads keeps"
            f" changing ({oldest.conflicts} conflicts in {format_seconds(oldest.age_ms / 1000)})"
        )
        if others:
            text += f", nor can {len(others)} more"
        found.append(Finding("transactions", "warning", text, _REMEDY))
    return found

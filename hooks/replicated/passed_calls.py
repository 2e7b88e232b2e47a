"""Forget the completions of calls that have passed a backlog (docs/adr/0084-scheduling-keys.md).

No floor or fold covers such a call until the backlog is read, so their completions would pile up.
A call that has ended needs none: without its row in the table of calls, it can never commit.
"""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.group_state.group_tables import load_group, unknown_group
from tremula.limits.events import COMPLETIONS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "hook.calls_ended"


def forget(apply: Apply, group: Any, partition: Any, revisions: Any) -> Rejection | None:
    """Apply `hook.calls_ended`."""
    is_list = isinstance(revisions, list) and len(revisions) <= COMPLETIONS_MAX
    if not is_list or not all(map(is_count, [partition, *revisions])):
        return malformed(f"expected a partition, and at most {COMPLETIONS_MAX} revisions")
    if (row := load_group(apply.connection, group)) is None:
        return unknown_group(group)
    apply.connection.executemany(
        "DELETE FROM group_completions WHERE group_id = ? AND partition = ? AND revision = ?",
        [(row.id, partition, revision) for revision in revisions],
    )
    return None

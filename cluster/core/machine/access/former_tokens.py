"""Keep a new token from inheriting what an earlier token of the same name has left behind.

The state names its owners by principal. When a name is used again, whatever has the old principal
passes to `token:NAME#N`, which nobody can sign in as, or is deleted. A new table that gives rights
to a principal, or charges one, must be in `MachinePlugin.owner_columns`. Pure code.
"""

from typing import Final

from cluster.core.machine.access import quota_table, tickets
from cluster.core.machine.access import state as access_state
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import plugins

SEPARATED_SINCE: Final = 11
"""The entry version from which a new token inherits nothing."""
_OWNER_COLUMNS: Final = (
    ("reply_waits", "asker"), ("replays", "actor"), ("access_quotas", "principal"),
)  # fmt: skip


def separate(apply: ApplyContext, name: str) -> None:
    """Take everything from the principal of a token that was just created. The row of an earlier
    token may be long gone, so this does not ask whether there was one."""
    if apply.version < SEPARATED_SINCE:
        return
    execute, principal = apply.connection.execute, quota_table.principal_of(name, is_token=True)
    former = f"{principal}#{access_state.changes(apply.connection)}"
    for table, column in _OWNER_COLUMNS + plugins().owner_columns:
        execute(
            f"UPDATE OR REPLACE {table} SET {column} = ? WHERE {column} = ?", (former, principal)
        )
    tickets.delete_all(apply, principal)
    apply.sessions.transfer(principal, former)

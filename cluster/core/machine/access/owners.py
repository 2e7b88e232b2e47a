"""Decide who may replace a definition that a principal has deployed. Pure code."""

import apsw

from cluster.core.machine.access import state as access_state


def may_replace(connection: apsw.Connection, owner: str | None, actor: str | None) -> bool:
    """Return whether `actor` is the owner, or the owner can no longer sign in.

    A token keeps its principal when it is rotated. Grants are checked separately.
    """
    if owner is None or owner in (actor, "anonymous"):
        return True
    row = access_state.find(connection, owner.removeprefix("token:"))
    return owner.startswith("token:") if row is None else row.over_ms is not None

"""Load groups whose members lease their work: competing groups and job queues."""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.group_state.competing_tables import MODE_COLUMN, SELECT, CompetingGroup
from pubsub.group_state.group_settings import JOBS
from pubsub.group_state.queue import Queue

_BY_NAME: Final = SELECT + "WHERE name = ?"
_BY_ID: Final = SELECT + "WHERE g.id = ?"


def load(apply: Apply, name: object) -> CompetingGroup | None:
    """Return the group with this name, or None if it is unknown or partitioned."""
    if not isinstance(name, str):
        return None
    row = apply.connection.execute(_BY_NAME, (name,)).fetchone()
    return None if row is None else _from_row(apply, row)


def load_by_id(apply: Apply, group_id: int) -> CompetingGroup:
    """Return the group with this id, which must exist."""
    row = apply.connection.execute(_BY_ID, (group_id,)).fetchone()
    assert row is not None, "a lease has a group"
    return _from_row(apply, row)


def _from_row(apply: Apply, row: Any) -> CompetingGroup:
    return Queue(apply, row) if row[MODE_COLUMN] == JOBS else CompetingGroup(apply, row)

"""Groups that lend: what they hand out is leased by members. Those of events and those of jobs."""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.consumer_groups.competing_tables import MODE_AT, SELECT, CompetingGroup
from pubsub.consumer_groups.group_settings import JOBS
from pubsub.jobs.queue import Queue

_BY_NAME: Final = SELECT + "WHERE name = ?"
_BY_ID: Final = SELECT + "WHERE g.id = ?"


def load(apply: Apply, name: object) -> CompetingGroup | None:
    """The group of that name, or None if there is none, or it is partitioned."""
    if not isinstance(name, str):
        return None
    row = apply.connection.execute(_BY_NAME, (name,)).fetchone()
    return None if row is None else _of(apply, row)


def load_by_id(apply: Apply, group_id: int) -> CompetingGroup:
    """The group of that id, which is there."""
    row = apply.connection.execute(_BY_ID, (group_id,)).fetchone()
    assert row is not None, "a lease has a group"
    return _of(apply, row)


def _of(apply: Apply, row: Any) -> CompetingGroup:
    return Queue(apply, row) if row[MODE_AT] == JOBS else CompetingGroup(apply, row)

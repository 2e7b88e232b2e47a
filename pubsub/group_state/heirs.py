"""Find the groups that continue another (see `inheritance`). They get its redrives and replays."""

import apsw

from tremula.events.addressing import recipient
from tremula.events.event import Event


def heirs_of(connection: apsw.Connection, group: str) -> list[str]:
    """Return the groups that continue a group."""
    rows = connection.execute(
        "SELECT name FROM group_sources JOIN consumer_groups ON id = group_id"
        " WHERE source_id = (SELECT id FROM consumer_groups WHERE name = ?) ORDER BY name",
        (group,),
    )
    return [name for (name,) in rows]


def is_addressed_to(connection: apsw.Connection, event: Event, group: str) -> bool:
    """Return whether an event is a redelivery to a group, or to one that it continues."""
    named = recipient(event)
    return named is not None and (named == group or group in heirs_of(connection, named))

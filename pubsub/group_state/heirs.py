"""Find the groups that continue another (see `inheritance`). They get its redrives and replays."""

import apsw

from tremula.events.addressing import recipient
from tremula.events.event import Event


def heirs_of(connection: apsw.Connection, group: str) -> list[str]:
    """Return the groups that continue a group."""
    rows = connection.execute(
        "SELECT name FROM group_sources JOIN consumer_groups ON id = group_id"
        " WHERE source_id = (SELECT id FROM consumer_groups WHERE name = ?1)"
        " UNION ALL SELECT g.name FROM group_former_names AS f"
        " JOIN consumer_groups AS g ON id = group_id"
        " WHERE f.name = ?1 AND NOT EXISTS (SELECT 1 FROM consumer_groups WHERE name = ?1)",
        (group,),
    )
    return sorted(name for (name,) in rows)


def keep_heirs(connection: apsw.Connection, group: str) -> list[str]:
    """Let its heirs get what is addressed to a group that is about to be deleted.

    Return its name, and those of the deleted groups that it continues.
    """
    own = "(SELECT id FROM consumer_groups WHERE name = ?1)"
    connection.execute("DELETE FROM group_former_names WHERE name = ?", (group,))
    connection.execute(
        "INSERT INTO group_former_names SELECT ?1, group_id FROM group_sources"
        f" WHERE source_id = {own}",
        (group,),
    )
    query = f"SELECT name FROM group_former_names WHERE group_id = {own} ORDER BY name"
    return [group, *(name for (name,) in connection.execute(query, (group,)))]


def is_addressed_to(connection: apsw.Connection, event: Event, group: str) -> bool:
    """Return whether an event is a redelivery to a group, or to one that it continues."""
    named = recipient(event)
    return named is not None and (named == group or group in heirs_of(connection, named))

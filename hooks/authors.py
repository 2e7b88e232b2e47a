"""Record the author and the time of each schedule and webhook definition.

Both keep running after their author's token is revoked. The time distinguishes that token from a
later one with the same name. Those defined by entries before `SINCE` have no row here.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from tremula.events.event import expand_meta

SINCE: Final = 10
SCHEDULE: Final = "schedule"
WEBHOOK: Final = "webhook"
REMEDIES: Final = {
    SCHEDULE: "Review each with `cluster schedule show NAME`. Then remove it, or add it"
    " again to become its author.",
    WEBHOOK: "Review each with `cluster webhook show NAME`. Then delete it, or run `cluster"
    " webhook update NAME --url URL` to become its author.",
}
"""The advice of `cluster doctor` for those whose author has lost its rights."""

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS authors(
    kind TEXT NOT NULL,              -- schedule or webhook
    name TEXT NOT NULL,
    actor TEXT,
    wall_ms INTEGER NOT NULL,
    PRIMARY KEY(kind, name)
) STRICT, WITHOUT ROWID;
"""


class Authorship(NamedTuple):
    """The author of one schedule or webhook."""

    kind: str
    name: str
    actor: str
    wall_ms: int | None  # None: unknown


def record(apply: Apply, kind: str, name: str) -> None:
    """Record the actor of the current operation as the author."""
    if apply.version >= SINCE:
        apply.connection.execute(
            "INSERT OR REPLACE INTO authors VALUES(?, ?, ?, ?)",
            (kind, name, expand_meta(apply.meta)[0], apply.wall_ms),
        )


def forget(connection: apsw.Connection, kind: str, name: str) -> None:
    """Delete the row of a schedule or webhook that is removed."""
    connection.execute("DELETE FROM authors WHERE kind = ? AND name = ?", (kind, name))


def listing(connection: apsw.Connection) -> list[Authorship]:
    """Return the known authors of the webhooks without an owner, and of schedules that can fire.

    A webhook with an owner belongs to that owner, whose tokens may be short-lived.
    """
    rows: Iterable[Any] = connection.execute(
        "SELECT ?1, s.name, coalesce(a.actor, s.actor), wall_ms FROM schedules AS s"
        " LEFT JOIN authors AS a ON kind = ?1 AND a.name = s.name"
        " WHERE slot_ms IS NOT NULL OR is_paused"
        " UNION ALL SELECT ?2, id, coalesce(a.actor, e.actor), coalesce(wall_ms, created_ms)"
        " FROM endpoints AS e LEFT JOIN authors AS a ON kind = ?2 AND a.name = id"
        " WHERE id NOT IN (SELECT id FROM webhook_owners) ORDER BY 1, 2",
        (SCHEDULE, WEBHOOK),
    )
    return [Authorship(*row) for row in rows if row[2] is not None]

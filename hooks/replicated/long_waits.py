"""What each member has reported about its keys that wait long, so that any node can show it.

A report has no key names, because its readers may lack the grants for them. It counts only while
its member is in the group.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "hook.long_waits"
PAUSES_SINCE: Final = 16  # entry version
GROUPS_MAX: Final = 256  # in one operation

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS long_waits(
    member TEXT NOT NULL,
    group_id INTEGER NOT NULL,
    waits BLOB NOT NULL,             -- msgpack [[reason, keys, revision], ...]
    PRIMARY KEY(member, group_id)
) STRICT, WITHOUT ROWID;
"""
_REPORTS: Final = (
    "long_waits JOIN group_members USING(member, group_id) JOIN consumer_groups ON id = group_id"
)


class Wait(NamedTuple):
    """The keys that wait for one reason. For a limit that stops the reader, none are known."""

    reason: str
    keys: int
    revision: int | None  # of the oldest event
    until_ms: int | None = None  # only of a pause, whose cause is the reason (see `pauses`)

    def to_wire(self) -> list[Any]:
        """Omit an unset `until_ms`, which entry version 15 does not know."""
        return [*self] if self.until_ms is not None else [*self[:-1]]


def record(apply: Apply, member: Any, reports: Any) -> Rejection | None:
    """Replace a member's reports for some groups, and delete those of former members."""
    is_map = isinstance(reports, dict) and len(reports) <= GROUPS_MAX
    is_valid = is_map and all(
        _is_report(group, waits, apply.version) for group, waits in reports.items()
    )
    if not (isinstance(member, str) and is_valid):
        return malformed("expected a member, and a list of [reason, keys, revision] for each group")
    apply.connection.executemany(
        "REPLACE INTO long_waits SELECT ?, id, ? FROM consumer_groups WHERE name = ?",
        [(member, msgpack.packb(waits), group) for group, waits in reports.items()],
    )
    apply.connection.execute(
        "DELETE FROM long_waits AS w WHERE waits = ? OR NOT EXISTS"
        " (SELECT 1 FROM group_members WHERE member = w.member AND group_id = w.group_id)",
        (msgpack.packb([]),),
    )
    return None


def clear(apply: Apply, groups: Iterable[str]) -> None:
    """Delete the reports that a command has outdated. Members repeat what is still true."""
    if apply.version < PAUSES_SINCE:
        return
    apply.connection.executemany(
        "DELETE FROM long_waits WHERE group_id = (SELECT id FROM consumer_groups WHERE name = ?)",
        [(group,) for group in groups],
    )


def _is_report(group: Any, waits: Any, version: int) -> bool:
    is_list = isinstance(group, str) and isinstance(waits, list)
    return is_list and all(_is_wait(wait, version) for wait in waits)


def _is_wait(wait: Any, version: int) -> bool:
    match wait:
        case [str(), 0, None, until_ms]:
            return version >= PAUSES_SINCE and is_count(until_ms)
        case [str(), keys, revision]:
            return is_count(keys) and (revision is None or is_count(revision))
    return False


def of_member(connection: apsw.Connection, member: str) -> dict[str, list[Wait]]:
    """Return a member's reports, by group."""
    query = f"SELECT name, waits FROM {_REPORTS} WHERE member = ?"
    return _decode(connection.execute(query, (member,)))


def of_group(connection: apsw.Connection, group: str) -> dict[str, list[Wait]]:
    """Return the reports for a group, by member."""
    query = f"SELECT member, waits FROM {_REPORTS} WHERE name = ?"
    return _decode(connection.execute(query, (group,)))


def waiting_groups(connection: apsw.Connection, limit: int) -> list[str]:
    """Return the first groups that have reports."""
    query = f"SELECT DISTINCT name FROM {_REPORTS} ORDER BY name LIMIT ?"
    return [name for (name,) in connection.execute(query, (limit,))]


def _decode(rows: Iterable[Any]) -> dict[str, list[Wait]]:
    return {name: [Wait(*each) for each in msgpack.unpackb(waits)] for name, waits in rows}

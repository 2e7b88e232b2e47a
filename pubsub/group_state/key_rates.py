"""How much of a hook's `rate_per_key` each key has used, for the key's next owner.

A key's *debt* is the time until it has its whole burst again. A checkpoint stores it together with
the key's events, and the key has no other owner before that (docs/adr/0109-handovers.md).
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state.handovers import checksum_of
from tremula.limits.events import INTEGER_MAX
from tremula.values.arguments import are_counts

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_key_rates(
    group_id INTEGER NOT NULL,
    key INTEGER NOT NULL,            -- its checksum
    member INTEGER NOT NULL,         -- the checksum of its name
    policy INTEGER NOT NULL,
    clear_ms INTEGER NOT NULL,       -- when the debt ends, on the elapsed clock
    PRIMARY KEY(group_id, key)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS group_key_rates_by_end ON group_key_rates(clear_ms);
"""
TABLES_BY_GROUP: Final = ("group_key_rates",)
DEBTS_MAX: Final = 2_048  # in one checkpoint
_DECLARED: Final = (
    "SELECT group_id, policy FROM consumer_groups JOIN group_declarations ON group_id = id"
    " WHERE name = ? AND member = ?"
)


def are_debts(value: Any) -> bool:
    if not isinstance(value, list) or len(value) > DEBTS_MAX:
        return False
    return all(isinstance(each, list) and len(each) == 2 and are_counts(each) for each in value)


def record(apply: Apply, group: str, member: str, debts: list[list[int]]) -> None:
    """Store `[checksum, debt_ms]` for some keys, and delete twice as many that have ended."""
    connection, now_ms = apply.connection, apply.elapsed_ms
    if (declared := connection.execute(_DECLARED, (group, member)).get) is None:
        return
    group_id, policy = declared
    connection.execute(
        "DELETE FROM group_key_rates WHERE (group_id, key) IN (SELECT group_id, key"
        " FROM group_key_rates WHERE clear_ms <= ? ORDER BY clear_ms, group_id, key LIMIT ?)",
        (now_ms, 2 * len(debts)),
    )
    author = checksum_of(member)
    connection.executemany(
        "REPLACE INTO group_key_rates VALUES(?, ?, ?, ?, ?)",
        [(group_id, key, author, policy, min(now_ms + ms, INTEGER_MAX)) for key, ms in debts],
    )


def debt_ms(connection: apsw.Connection, group: str, member: str, key: str, now_ms: int) -> int:
    """Return the debt that another member with the same policy has left for a key."""
    clear_ms = connection.execute(
        f"SELECT clear_ms FROM group_key_rates WHERE (group_id, policy) = ({_DECLARED})"
        " AND key = ? AND member != ?",
        (group, member, checksum_of(key), checksum_of(member)),
    ).get
    return max(0, int(clear_ms or 0) - now_ms)

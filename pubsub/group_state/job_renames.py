"""The names that a job function has had, as its workers declare with `renamed_from`.

An *address* is a queue and a job name. A rename links two addresses. Each has at most one former
address and one successor, so the addresses of a function form a chain. Their jobs belong to the one
for which a running worker has a function. So a rollback needs no declaration, and nothing moves
while old and new workers both run. Unique keys and the ids of runs count under all of them.

A change of workers starts a *scan* for the jobs that must move (pubsub/jobs/renaming.py).
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from tremula.jobs.unique_keys import has_derived_form
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOB_FORMER_NAMES_MAX

SINCE: Final = 16  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_renames(
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    former_queue TEXT NOT NULL,
    former_name TEXT NOT NULL,
    owner TEXT NOT NULL,             -- who has declared it, and so may work on both queues
    member TEXT NOT NULL,            -- the last worker that has
    PRIMARY KEY(queue, name)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX IF NOT EXISTS job_renames_by_former ON job_renames(former_queue, former_name);
CREATE TABLE IF NOT EXISTS job_rename_scans(
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    after_id INTEGER NOT NULL,       -- the jobs up to here have been examined
    repeat_after_id INTEGER,         -- where another pass must begin
    due_ms INTEGER NOT NULL,         -- on the steady clock
    PRIMARY KEY(queue, name)
) STRICT, WITHOUT ROWID;
"""
_FORMER: Final = (
    "SELECT former_queue, former_name, owner FROM job_renames WHERE queue = ?1 AND name = ?2"
)
_NEXT: Final = (
    "SELECT queue, name, owner FROM job_renames WHERE former_queue = ?1 AND former_name = ?2"
)
_EITHER: Final = f"{_FORMER} UNION ALL {_NEXT}"
_DEFINITION: Final = (
    "consumer_groups AS g JOIN job_definitions AS d ON d.group_id = g.id"
    " WHERE g.name = {} AND d.name = {}"
)


class Address(NamedTuple):
    """The queue and the name of a function's jobs."""

    queue: str
    name: str


def linked(connection: apsw.Connection, queue: str, name: str) -> list[Address]:
    """Return an address and all that are linked to it, or nothing if there are none. Hot path."""
    if not connection.execute(_EITHER, (queue, name)).fetchall():
        return []
    start = Address(queue, name)
    later = (each for each, _ in _follow(connection, _NEXT, start))
    return [start, *later, *former_addresses(connection, start)]


def former_addresses(connection: apsw.Connection, address: Address) -> list[Address]:
    """Return the earlier addresses of a function, newest first."""
    return [each for each, _ in _follow(connection, _FORMER, address)]


def _follow(
    connection: apsw.Connection, query: str, address: Address
) -> Iterator[tuple[Address, set[str]]]:
    """Yield the addresses in one direction, each with the owners of the moves on the way."""
    owners: set[str] = set()
    for _ in range(JOB_FORMER_NAMES_MAX):
        if (row := connection.execute(query, address).get) is None:
            return
        queue, name, owner = row
        owners = owners if queue == address.queue else {*owners, owner}
        address = Address(queue, name)
        yield address, owners


def successor(connection: apsw.Connection, address: Address) -> Address | None:
    """Return where the jobs of an address belong, unless they stay.

    They leave their queue only while it is not paused, and only for a worker of the owner that has
    declared the move. Any other may have no grant for them.
    """
    if owner_of(connection, address) is not None:
        return None
    query = "SELECT 1 FROM consumer_groups JOIN group_pauses ON group_id = id WHERE name = ?"
    is_paused = connection.execute(query, (QUEUE_PREFIX + address.queue,)).get
    for direction in (_NEXT, _FORMER):
        for each, movers in _follow(connection, direction, address):
            owner = owner_of(connection, each)
            if owner is not None and movers <= {owner} and not (movers and is_paused):
                return each
    return None


def translate_key(key: str, addresses: Iterable[Address], name: str) -> str:
    """Return the unique key that a run's id, or a hash of arguments, has under another name."""
    for _, other in addresses:
        if key.startswith(f"{other}/") or has_derived_form(key, other):
            return name + key.removeprefix(other)
    return key


def find_conflict(
    connection: apsw.Connection, queue: str, former: Mapping[str, Address | None]
) -> str | None:
    """Return why a worker's functions cannot have these former addresses, or None."""
    claimed: set[Address] = set()
    for name, address in former.items():
        if address is None:
            continue
        text = "/".join(address)
        if address.queue == queue and address.name in former:
            return f"{name} is renamed from {text}, which this worker still has"
        rivals = (each for each, _ in islice(_follow(connection, _NEXT, address), 1))
        if address in claimed or any(
            each != (queue, name) and owner_of(connection, each) is not None for each in rivals
        ):
            return f"{name} is renamed from {text}, like another function"
        claimed.add(address)
    return None


def declare(
    apply: Apply, queue: str, member: str, owner: str, former: Mapping[str, Address | None]
) -> None:
    """Record the former address, or its absence, for each function that a worker has registered."""
    if apply.version < SINCE:
        return
    connection, delete = apply.connection, "DELETE FROM job_renames WHERE queue = ? AND name = ?"
    connection.executemany(  # An old worker may reconnect while a newer one declares the rename.
        f"{delete} AND (owner != ? OR member NOT IN (SELECT member FROM job_workers JOIN"
        " consumer_groups AS g ON g.id = group_id WHERE g.name = ? AND member != ?))",
        [(queue, name, owner, QUEUE_PREFIX + queue, member) for name in former],
    )
    for name, address in former.items():
        if address is None:
            continue
        connection.execute(delete, (queue, name))
        for each in (address, *former_addresses(connection, address)):
            if former_addresses(connection, each)[:1] == [(queue, name)]:
                connection.execute(delete, each)  # it returns to an earlier address: no cycle
        statement = "REPLACE INTO job_renames VALUES(?, ?, ?, ?, ?, ?)"
        connection.execute(statement, (queue, name, *address, owner, member))
    own = {Address(queue, name) for name in former}
    for address in sorted(own):
        later = [each for each, _ in _follow(connection, _NEXT, address)]
        if later and _is_reused(connection, later, own):
            connection.execute(delete, later[0])


def _is_reused(connection: apsw.Connection, later: list[Address], own: set[Address]) -> bool:
    """Check whether a name with these successors is registered for another function.

    A rollback undoes the last rename. After any further one, no code refers to this name.
    """
    query = f"SELECT 1 FROM {_DEFINITION.format('?', '?')}"
    queue, name = later[0]
    is_replaced = not connection.execute(query, (QUEUE_PREFIX + queue, name)).get
    return any(is_replaced or each in own or owner_of(connection, each) for each in later[1:])


def review(apply: Apply, group_id: int) -> None:
    """Follow a change of a queue's workers, or the end of its pause."""
    connection = apply.connection
    rows: list[Any] = connection.execute(
        "SELECT queue, name FROM job_renames"
        " WHERE (SELECT substr(name, ?) FROM consumer_groups WHERE id = ?) IN (queue, former_queue)"
        " ORDER BY 1, 2",
        (len(QUEUE_PREFIX) + 1, group_id),
    ).fetchall()
    for address in dict.fromkeys(each for row in rows for each in linked(connection, *row)):
        if successor(connection, address) is not None:
            connection.execute(
                "INSERT INTO job_rename_scans VALUES(?, ?, 0, NULL, 0)"
                " ON CONFLICT DO UPDATE SET repeat_after_id = 0 WHERE after_id > 0",
                address,
            )


def prune(apply: Apply) -> None:
    """Delete the links that lead to no definition."""
    definition = _DEFINITION.format(f"'{QUEUE_PREFIX}' || r.queue", "r.name")
    statement = (
        f"DELETE FROM job_renames AS r WHERE NOT EXISTS(SELECT 1 FROM {definition}) AND NOT EXISTS("
        "SELECT 1 FROM job_renames WHERE former_queue = r.queue AND former_name = r.name)"
    )
    for _ in range(JOB_FORMER_NAMES_MAX):
        apply.connection.execute(statement)
        if not apply.connection.changes():
            break


def owner_of(connection: apsw.Connection, address: Address) -> str | None:
    """Return whose running worker has registered a function. Others leave theirs behind."""
    query = (
        f"SELECT owner FROM {_DEFINITION.format('?', '?')}"
        " AND owner IN (SELECT owner FROM job_workers WHERE group_id = g.id)"
    )
    owner: str | None = connection.execute(query, (QUEUE_PREFIX + address.queue, address.name)).get
    return owner

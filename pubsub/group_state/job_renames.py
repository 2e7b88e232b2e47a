"""The names that a job function has had, as its workers declare with `renamed_from`.

An *address* is a queue and a job name. A rename links two addresses, and has no direction: their
jobs belong to the one for which a running worker has a function. So a rollback needs no
declaration, and nothing moves while old and new workers both run. Unique keys and the ids of runs
count under all linked addresses.

A change of workers starts a *scan* for the jobs that must move (pubsub/jobs/renaming.py).
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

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
    group_id INTEGER NOT NULL,       -- of `queue`
    is_declared INTEGER NOT NULL,    -- by the last worker that has registered `name`
    PRIMARY KEY(queue, name, former_queue, former_name)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_renames_by_former ON job_renames(former_queue, former_name);
CREATE TABLE IF NOT EXISTS job_rename_scans(
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    after_id INTEGER NOT NULL,       -- the jobs up to here have been examined
    repeat_after_id INTEGER,         -- where another pass must begin
    due_ms INTEGER NOT NULL,         -- on the steady clock
    PRIMARY KEY(queue, name)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("job_renames",)
_LINKED: Final = """
SELECT former_queue, former_name FROM job_renames WHERE queue = ?1 AND name = ?2
UNION ALL SELECT queue, name FROM job_renames WHERE former_queue = ?1 AND former_name = ?2
"""


class Address(NamedTuple):
    """The queue and the name of a function's jobs."""

    queue: str
    name: str


def linked(connection: apsw.Connection, queue: str, name: str) -> list[Address]:
    """Return an address and all that are linked to it, or nothing if there are none. Hot path."""
    if not connection.execute(_LINKED, (queue, name)).fetchall():
        return []
    found = [Address(queue, name)]
    for address in found:  # it grows meanwhile
        neighbours = sorted(set(map(Address._make, connection.execute(_LINKED, address))))
        found += [each for each in neighbours if each not in found]
        del found[2 * JOB_FORMER_NAMES_MAX :]
    return found


def successor(connection: apsw.Connection, address: Address) -> Address | None:
    """Return where the jobs of an address belong, unless they stay."""
    served = (each for each in linked(connection, *address) if is_served(connection, each))
    found = next(served, None)
    return None if found == address else found


def translate_key(key: str, addresses: Iterable[Address], name: str) -> str:
    """Return the unique key that a run's id, or a hash of arguments, has under another name."""
    for _, other in addresses:
        if key.startswith(f"{other}/") or has_derived_form(key, other):
            return name + key.removeprefix(other)
    return key


def count_with(connection: apsw.Connection, queue: str, former: Mapping[str, list[Address]]) -> int:
    """Return how many links a queue's functions would have after `declare`."""
    query = "SELECT name, former_queue, former_name FROM job_renames WHERE queue = ?"
    declared = ((name, *each) for name in former for each in former[name])
    return len({*connection.execute(query, (queue,)), *declared})


def declare(apply: Apply, group_id: int, queue: str, former: Mapping[str, list[Address]]) -> None:
    """Record the former addresses of each function that a worker has registered."""
    if apply.version < SINCE:
        return
    connection = apply.connection
    connection.executemany(
        "UPDATE job_renames SET is_declared = 0 WHERE queue = ? AND name = ?",
        [(queue, name) for name in former],
    )
    connection.executemany(
        "REPLACE INTO job_renames VALUES(?, ?, ?, ?, ?, 1)",
        [(queue, name, *each, group_id) for name in former for each in former[name]],
    )
    review(apply, group_id)


def review(apply: Apply, group_id: int) -> None:
    """Follow a change of a queue's workers."""
    connection = apply.connection
    rows = connection.execute(
        "SELECT queue, name, former_queue, former_name, is_declared FROM job_renames"
        " WHERE (SELECT substr(name, ?) FROM consumer_groups WHERE id = ?) IN (queue, former_queue)"
        " ORDER BY 1, 2, 3, 4",
        (len(QUEUE_PREFIX) + 1, group_id),
    ).fetchall()
    for *columns, is_declared in rows:
        pair = Address._make(columns[:2]), Address._make(columns[2:])
        if not is_declared and all(is_served(connection, each) for each in pair):
            connection.execute(  # the former name belongs to another function now
                "DELETE FROM job_renames WHERE (queue, name, former_queue, former_name)"
                " = (?, ?, ?, ?)",
                columns,
            )
        for address in linked(connection, *pair[0]):
            if successor(connection, address) is not None:
                connection.execute(
                    "INSERT INTO job_rename_scans VALUES(?, ?, 0, NULL, 0)"
                    " ON CONFLICT DO UPDATE SET repeat_after_id = 0 WHERE after_id > 0",
                    address,
                )


def prune(apply: Apply, queue: str) -> None:
    """Delete the links that none of a queue's definitions declares."""
    apply.connection.execute(
        "DELETE FROM job_renames AS r WHERE queue = ? AND NOT (is_declared AND EXISTS("
        "SELECT 1 FROM job_definitions WHERE group_id = r.group_id AND name = r.name))",
        (queue,),
    )


def is_served(connection: apsw.Connection, address: Address) -> bool:
    """Check whether a running worker has registered a function. Others leave theirs behind."""
    query = (
        "SELECT 1 FROM consumer_groups AS g JOIN job_definitions AS d ON d.group_id = g.id"
        " WHERE g.name = ? AND d.name = ?"
        " AND owner IN (SELECT owner FROM job_workers WHERE group_id = g.id)"
    )
    return bool(connection.execute(query, (QUEUE_PREFIX + address.queue, address.name)).get)

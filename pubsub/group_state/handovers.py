"""The keys that former owners of a partition still hold (docs/adr/0109-handovers.md).

Between members that have declared the same policy, a partition moves at once. Its former owner gets
a *handover*, with which it may finish the events that it can have started. Only the hook service
declares policies. `pubsub/consumer_groups/handing_over.py` has the operations.
"""

import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from tremula.groups.assignment import Partition

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_declarations(
    group_id INTEGER NOT NULL,
    member TEXT NOT NULL,
    policy INTEGER NOT NULL,
    overlap INTEGER NOT NULL,
    status INTEGER NOT NULL,
    PRIMARY KEY(group_id, member)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS group_handovers(
    group_id INTEGER NOT NULL,
    partition INTEGER NOT NULL,
    member TEXT NOT NULL,
    first_token INTEGER NOT NULL,
    token INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    keys BLOB,                       -- msgpack [checksum, ...]
    PRIMARY KEY(group_id, partition, member)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("group_declarations", "group_handovers")
IS_SHARED_SQL: Final = (
    "EXISTS (SELECT 1 FROM group_handovers AS h WHERE h.group_id = p.group_id"
    " AND h.partition = p.partition AND h.member != p.owner)"
)
"""Whether a former owner holds keys of the row `p` of group_partitions."""
_SESSION: Final = re.compile(r"\.([0-9a-f]{20})-([0-9]{1,10})$")  # an identity and a number


class Status(IntEnum):
    """Only the members with the lowest status in a group own its partitions."""

    SERVING = 0
    ASIDE = 1
    FAILED = 2  # probably: its code may still run


class Declaration(NamedTuple):
    """What a member has declared about itself."""

    policy: int  # a digest of all that selects and orders its events
    overlap: int  # 1 if no key waits for its lease after it has failed
    status: int  # a `Status`


class Handover(NamedTuple):
    """What a former owner holds. If it owns the partition again, only `first_token` counts."""

    partition: int
    member: str
    first_token: int  # it has held these keys ever since it got this one
    token: int  # the last under which it owned the partition
    revision: int  # it cannot have started a later event
    keys: frozenset[int] | None  # the `checksum_of` each; None for all, until it notices the move

    def holds(self, checksum: int) -> bool:
        return self.keys is None or checksum in self.keys


def checksum_of(key: str) -> int:
    """Return the number that stands for a key. Modulo the partitions, it is `partition_of`."""
    return zlib.crc32(key.encode())


def replaces(member: str, other: str) -> bool:
    """Return whether `other` is an earlier member of the same worker."""
    own, found = _SESSION.search(member), _SESSION.search(other)
    return bool(own and found and own[1] == found[1] and int(found[2]) < int(own[2]))


def declarations(connection: apsw.Connection, group_id: int) -> dict[str, Declaration]:
    rows: Iterable[Any] = connection.execute(
        "SELECT member, policy, overlap, status FROM group_declarations"
        " WHERE group_id = ? ORDER BY member",
        (group_id,),
    )
    return {member: Declaration(*columns) for member, *columns in rows}


def agree(declared: Mapping[str, Declaration], one: str | None, other: str | None) -> bool:
    """Return whether two members may work in the same partition."""
    if one is None or other is None or one not in declared or other not in declared:
        return False
    return declared[one].policy == declared[other].policy


def load(connection: apsw.Connection, group_id: int) -> list[Handover]:
    rows: Iterable[Any] = connection.execute(
        "SELECT partition, member, first_token, token, revision, keys FROM group_handovers"
        " WHERE group_id = ? ORDER BY partition, member",
        (group_id,),
    )
    return [
        Handover._make([*columns, keys and frozenset(msgpack.unpackb(keys))])
        for *columns, keys in rows
    ]


def store(connection: apsw.Connection, group_id: int, handover: Handover) -> None:
    columns, keys = handover[:-1], handover.keys
    connection.execute(
        "REPLACE INTO group_handovers VALUES(?, ?, ?, ?, ?, ?, ?)",
        (group_id, *columns, None if keys is None else msgpack.packb(sorted(keys))),
    )


def delete(connection: apsw.Connection, group_id: int, partition: int, member: str | None) -> None:
    query = "DELETE FROM group_handovers WHERE group_id = ? AND partition = ? AND member = ?"
    connection.execute(query, (group_id, partition, member))


def forget_member(connection: apsw.Connection, group_id: int, member: str) -> None:
    for table in TABLES_BY_GROUP:
        query = f"DELETE FROM {table} WHERE group_id = ? AND member = ?"
        connection.execute(query, (group_id, member))


def move(apply: Apply, group_id: int, partition: Partition, owner: str, token: int) -> Partition:
    """Store a handover for a partition's owner, and return the partition with its new one."""
    apply.connection.execute(
        "INSERT INTO group_handovers VALUES(?1, ?2, ?3, ?4, ?4, ?5, NULL)"
        " ON CONFLICT DO UPDATE SET token = ?4, revision = ?5, keys = NULL",
        (group_id, partition.number, partition.owner, partition.token, apply.revision),
    )
    return partition._replace(owner=owner, token=token, next_owner=None)


def end_overlapping(
    connection: apsw.Connection,
    group_id: int,
    partitions: Sequence[Partition],
    declared: Mapping[str, Declaration],
) -> None:
    """Delete the handovers of failed members, if they and the new owners allow an overlap."""
    statuses = {name: d.status for name, d in declared.items() if d.overlap}
    for each in load(connection, group_id) if Status.FAILED in statuses.values() else ():
        is_served = statuses.get(partitions[each.partition].owner or "") == Status.SERVING
        if is_served and statuses.get(each.member) == Status.FAILED:
            delete(connection, group_id, each.partition, each.member)


def fence(connection: apsw.Connection, group_id: int, partitions: Sequence[Partition]) -> None:
    """Pass on new tokens. The former owners commit nothing, and hold all keys until they notice."""
    connection.executemany(
        "UPDATE group_handovers SET first_token = ?1, token = ?1, keys = NULL"
        " WHERE group_id = ?2 AND partition = ?3",
        [(each.token, group_id, each.number) for each in partitions],
    )


def may_commit(apply: Apply, group_id: int, partition: Partition, member: Any, token: int) -> bool:
    """Return whether a member has held keys of a partition ever since it had this token."""
    if partition.owner == member and partition.token == token:
        return member is not None
    query = (
        "SELECT 1 FROM group_handovers WHERE group_id = ? AND partition = ? AND member = ?"
        " AND ? BETWEEN first_token AND token"
    )
    values = (group_id, partition.number, member, token)
    return isinstance(member, str) and apply.connection.execute(query, values).get is not None

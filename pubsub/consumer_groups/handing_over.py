"""The operations with which members hand over keys (`pubsub/group_state/handovers.py`).

Only nodes propose them. Each may be repeated, or applied late: a member compares the state with
what it wants, and declares that again.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups import membership
from pubsub.group_state import group_tables as tables
from pubsub.group_state import handovers
from pubsub.group_state.group_tables import Group, unknown_group
from pubsub.group_state.handovers import Declaration, Handover, Status
from tremula.values.arguments import are_counts, malformed
from tremula.values.rejection import Rejection

SUSPECTED_MAX: Final = 16  # memberships in one operation, with up to 256 partitions each
REPLACED: Final = Rejection("fenced", "the worker has continued in a later session")


def enter(
    apply: Apply,
    group: Any,
    member: Any,
    ttl_ms: Any,
    predecessor: Any,
    declaration: Any,
    keys: Any,
) -> list[int] | Rejection:
    """Apply `group.enter`. Return those of `keys` that its earlier members have held alone."""
    if not (_is_declaration(declaration) and isinstance(member, str) and _are_counts(keys)):
        return malformed("expected a member, a declaration and a list of checksums")
    if (found := tables.load_group(apply.connection, group)) is not None:
        declared = handovers.declarations(apply.connection, found.id)
        if any(handovers.replaces(each, member) for each in declared):
            return REPLACED
    inherited: list[int] = []

    def inherit(row: Group) -> Group:
        members = membership.members_of(apply.connection, row.id)
        selves = [each for each in members if each == member or handovers.replaces(member, each)]
        held = _held_by(apply, row, selves, keys)
        for each in selves:
            if each != member:
                membership.remove_unassigned(apply, each, row)
        handovers.forget_member(apply.connection, row.id, member)
        _store_declaration(apply, row, member, declaration)
        others = handovers.load(apply.connection, row.id)
        for handover in held.values():
            inherited.extend(_held_alone(handover, others))
            handovers.store(apply.connection, row.id, handover._replace(member=member))
        return _take_partitions(apply, row, member, selves)

    result = membership.join(apply, group, member, ttl_ms, predecessor, inherit=inherit)
    return result if isinstance(result, Rejection) else inherited


def _held_by(
    apply: Apply, row: Group, members: Sequence[str], keys: Sequence[int]
) -> dict[int, Handover]:
    """Return which of `keys` these members hold, as owners or former owners, by partition."""
    wanted: defaultdict[int, list[int]] = defaultdict(list)
    for key in keys:
        wanted[key % row.partitions].append(key)
    if not wanted:
        return {}
    stored = handovers.load(apply.connection, row.id)
    holdings = {(each.partition, each.member): each for each in stored}
    for number, owner, token, _, _ in tables.load_partitions(apply.connection, row.id):
        if owner is not None:
            former = holdings.get((number, owner))
            first = token if former is None else former.first_token
            holdings[number, owner] = Handover(number, owner, first, token, apply.revision, None)
    found: dict[int, Handover] = {}
    for each in holdings.values():
        if each.member not in members:
            continue
        held = frozenset(filter(each.holds, wanted[each.partition]))
        if (other := found.get(each.partition)) is not None:
            newest = other if other.token > each.token else each
            found[each.partition] = newest._replace(keys=held.union(other.keys or ()))
        elif held:
            found[each.partition] = each._replace(keys=held)
    return found


def _held_alone(own: Handover, others: Sequence[Handover]) -> list[int]:
    """Leave out the keys that a member may have released to one that still holds them."""
    between = [
        each
        for each in others
        if each.partition == own.partition
        and each.first_token < own.token
        and each.token > own.first_token
    ]
    return sorted(key for key in own.keys or () if not any(each.holds(key) for each in between))


def _take_partitions(apply: Apply, row: Group, member: str, selves: Sequence[str]) -> Group:
    """Give a member the partitions that it has owned, under new tokens."""
    connection, token = apply.connection, row.token
    taken = []
    for partition in tables.load_partitions(connection, row.id):
        if partition.owner in selves:
            token += 1
            taken.append(partition._replace(owner=member, token=token, next_owner=None))
    tables.store_partitions(connection, row.id, taken)
    tables.store_token(connection, row.id, token)
    return row._replace(token=token)


def declare(apply: Apply, group: Any, member: Any, declaration: Any, held: Any) -> Rejection | None:
    """Apply `group.declare`."""
    if declaration is not None and not _is_declaration(declaration):
        return malformed("declaration: expected [policy, overlap, status]")
    if not isinstance(held, list) or not all(_are_counts(each) and len(each) > 1 for each in held):
        return malformed("held: expected a list of [partition, token, checksum, ...]")
    if (row := tables.load_group(apply.connection, group)) is None:
        return unknown_group(group)
    if member not in membership.members_of(apply.connection, row.id):
        return Rejection("unknown_member", f'it is no member of the group "{group}"')
    if held:
        _narrow(apply, row, member, {(number, token): keys for number, token, *keys in held})
    if declaration is not None:
        _store_declaration(apply, row, member, declaration)
        membership.reassign(apply, row)
    return None


def _narrow(apply: Apply, row: Group, member: str, held: dict[tuple[int, int], list[int]]) -> None:
    connection = apply.connection
    partitions = tables.load_partitions(connection, row.id)
    for each in handovers.load(connection, row.id):
        keys = held.get((each.partition, each.token))
        if keys is None or each.member != member or partitions[each.partition].owner == member:
            continue
        if remaining := frozenset(filter(each.holds, keys)):
            handovers.store(connection, row.id, each._replace(keys=remaining))
        else:
            handovers.delete(connection, row.id, each.partition, member)
    tables.record_change(apply, row.name)


def suspect(apply: Apply, memberships: Any) -> int | Rejection:
    """Apply `group.suspect`. Return how many of the memberships exist."""
    if not isinstance(memberships, list) or len(memberships) > SUSPECTED_MAX:
        return malformed(f"memberships: expected a list of at most {SUSPECTED_MAX}")
    changed: list[Group] = []
    for each in memberships:
        match each:
            case [group, str(member)] if row := tables.load_group(apply.connection, group):
                if declared := handovers.declarations(apply.connection, row.id).get(member):
                    _store_declaration(apply, row, member, declared._replace(status=Status.FAILED))
                    changed.append(row)
    for row in dict.fromkeys(changed):
        membership.reassign(apply, row)
    return len(changed)


def unsuspected(connection: apsw.Connection, prefix: str) -> list[list[str]]:
    """Return `[group, member]` for the members with a prefix that `suspect` may be applied to."""
    rows = connection.execute(
        "SELECT name, member FROM group_members JOIN group_declarations USING(group_id, member)"
        " JOIN consumer_groups ON id = group_id WHERE member >= ?1 AND member < ?1 || char(1114111)"
        f" AND status != {Status.FAILED} ORDER BY id, member",
        (prefix,),
    )
    return [[name, member] for name, member in rows]


def _store_declaration(apply: Apply, row: Group, member: str, declaration: Sequence[int]) -> None:
    query = "REPLACE INTO group_declarations VALUES(?, ?, ?, ?, ?)"
    apply.connection.execute(query, (row.id, member, *declaration))
    tables.record_change(apply, row.name)


def _is_declaration(value: Any) -> bool:
    return _are_counts(value) and len(value) == len(Declaration._fields)


def _are_counts(value: Any) -> bool:
    return isinstance(value, list) and are_counts(value)

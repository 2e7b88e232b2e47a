"""Read what one member holds in a handler's group: its partitions, and its handovers."""

from collections import defaultdict
from hashlib import blake2b
from typing import NamedTuple

import apsw
import msgpack

from hooks.configuration.definition import HandlerDefinition
from hooks.replicated import policies
from pubsub import group_reads
from pubsub.group_reads import Assignment
from pubsub.group_state import group_settings, handovers
from pubsub.group_state.group_tables import load_group, load_partitions
from pubsub.group_state.handovers import Declaration, Handover, Status
from tremula.groups.assignment import Partition


class Holdings(NamedTuple):
    """A member's part of a group."""

    assignments: tuple[Assignment, ...] = ()
    handovers: tuple[Handover, ...] = ()  # its own, as a former owner
    status: int | None = None  # None unless it has declared one
    has_substitute: bool = False  # another member is serving


def declaration_of(definition: HandlerDefinition, status: int) -> Declaration:
    selection = [policies.shared_items(definition.policy()), definition.key_prefixes]
    digest = blake2b(msgpack.packb(selection), digest_size=6).digest()
    return Declaration(int.from_bytes(digest), int(definition.overlap), int(status))


def failed_members(connection: apsw.Connection, group: str) -> set[str]:
    row = load_group(connection, group)
    declared = {} if row is None else handovers.declarations(connection, row.id)
    return {member for member, each in declared.items() if each.status == Status.FAILED}


def load(connection: apsw.Connection, group: str, member: str) -> Holdings:
    """Leave out the partitions in which a member with another policy still holds keys."""
    owned = group_reads.assignments(connection, member, group)
    row = load_group(connection, group)
    if row is None or not (declared := handovers.declarations(connection, row.id)):
        return Holdings(tuple(owned))
    own: dict[int, Handover] = {}
    others: defaultdict[int, list[Handover]] = defaultdict(list)
    stored = handovers.load(connection, row.id)
    partitions = load_partitions(connection, row.id) if stored else []
    lent = _lent_rates(stored, partitions)
    for handover in stored:
        if handover.member == member:
            own[handover.partition] = handover
        else:
            others[handover.partition].append(handover)
    assignments = []
    for each in owned:
        earlier = own.pop(each.partition, None)
        first_token = None if earlier is None else earlier.first_token
        sharers = tuple(others[each.partition])
        if all(handovers.agree(declared, member, other.member) for other in sharers):
            has_rate = each.partition not in lent
            assignments.append(
                each._replace(first_token=first_token, others=sharers, has_rate=has_rate)
            )
    if own:
        query = f"SELECT {group_settings.is_stopped_sql('?1')}"
        is_stopped = bool(connection.execute(query, (row.id,)).get)
        assignments += [
            Assignment(
                group=group,
                partition=number,
                token=handover.token,
                floor=partitions[number].floor,
                releasing=False,
                paused=is_stopped
                or not handovers.agree(declared, member, partitions[number].owner),
                first_token=handover.first_token,
                is_former=True,
                has_rate=False,
            )
            for number, handover in own.items()
        ]
    statuses = {name: each.status for name, each in declared.items()}
    status = statuses.pop(member, None)
    return Holdings(
        tuple(assignments), tuple(own.values()), status, Status.SERVING in statuses.values()
    )


def _lent_rates(stored: list[Handover], partitions: list[Partition]) -> set[int]:
    """Return the partitions whose share of a rate a former owner uses.

    It uses all until it notices their move. If it then owns none, it needs one for its retries.
    """
    moved = [each for each in stored if each.member != partitions[each.partition].owner]
    lent = {each.partition for each in moved if each.keys is None}
    served = {each.owner for each in partitions} | {e.member for e in moved if e.keys is None}
    for each in moved:
        if each.member not in served and each.partition not in lent:
            served.add(each.member)
            lent.add(each.partition)
    return lent

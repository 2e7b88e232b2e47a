"""Read what one member holds in a handler's group: its partitions, and its handovers."""

from collections import defaultdict
from hashlib import blake2b
from typing import NamedTuple

import apsw
import msgpack

from hooks.configuration.definition import HandlerDefinition
from hooks.replicated import policies
from pubsub import groups
from pubsub.group_state import group_settings, handovers
from pubsub.group_state.group_tables import load_group, load_partitions
from pubsub.group_state.handovers import Declaration, Failover, Handover, Status
from pubsub.groups import Assignment


class Holdings(NamedTuple):
    """A member's part of a group."""

    assignments: tuple[Assignment, ...] = ()
    handovers: tuple[Handover, ...] = ()  # its own, as a former owner
    status: int | None = None  # None unless it has declared one
    has_substitute: bool = False  # another member is serving


def declaration_of(definition: HandlerDefinition, status: int) -> Declaration:
    selection = [policies.shared_items(definition.policy()), definition.key_prefixes]
    digest = blake2b(msgpack.packb(selection), digest_size=6).digest()
    return Declaration(int.from_bytes(digest), int(failover_of(definition)), int(status))


def failover_of(definition: HandlerDefinition) -> Failover:
    """Only a key's owner knows its recent starts, so a wrong suspicion would exceed its rate."""
    if definition.overlap:
        return Failover.NONE
    return Failover.ALL if definition.rate_limit_per_key else Failover.STARTED


def load(connection: apsw.Connection, group: str, member: str) -> Holdings:
    """Leave out the partitions in which a member with another policy still holds keys."""
    owned = groups.assignments(connection, member, group)
    row = load_group(connection, group)
    if row is None or not (declared := handovers.declarations(connection, row.id)):
        return Holdings(tuple(owned))
    own: dict[int, Handover] = {}
    others: defaultdict[int, list[Handover]] = defaultdict(list)
    for handover in handovers.load(connection, row.id):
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
            assignments.append(each._replace(first_token=first_token, others=sharers))
    if own:
        partitions = load_partitions(connection, row.id)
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
            )
            for number, handover in own.items()
        ]
    statuses = {name: each.status for name, each in declared.items()}
    status = statuses.pop(member, None)
    return Holdings(
        tuple(assignments), tuple(own.values()), status, Status.SERVING in statuses.values()
    )

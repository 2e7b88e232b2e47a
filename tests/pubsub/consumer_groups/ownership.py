"""Inspect and release the partitions that the members of a group own."""

from typing import Any

from pubsub import group_reads
from pubsub.consumer_groups import checkpoint
from pubsub.group_reads import Assignment
from tests.pubsub.small_machine import SmallMachine


def owned(machine: SmallMachine, member: str) -> list[Assignment]:
    return group_reads.assignments(machine.connection, member)


def partitions(machine: SmallMachine, group: str = "g") -> list[dict[str, Any]]:
    description = group_reads.describe(machine.connection, group)
    assert description is not None
    found: list[dict[str, Any]] = description["partitions"]
    return found


def release_all(machine: SmallMachine, member: str) -> None:
    """Release every partition that another member is waiting for."""
    items = [
        [a.partition, a.token, a.floor, [], True, 0, []]
        for a in owned(machine, member)
        if a.releasing
    ]
    assert machine.do(checkpoint.checkpoint, "g", member, items, []) == []

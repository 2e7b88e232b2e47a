"""What retention takes unread is counted for the group that wanted it."""

from __future__ import annotations

import pytest

from pubsub import groups, retention
from pubsub.consumer_groups.assignment import partition_of
from tests.pubsub.small_machine import SmallMachine


def machine_with_groups() -> SmallMachine:
    """Two groups that nobody protects, of one and of four partitions, and three more events of
    another topic."""
    machine = SmallMachine()
    machine._apply.version = 4
    options = {"protected": False}
    for name, partitions in (("one", 1), ("four", 4)):
        machine.do(groups.define, name, "orders.*", partitions, "earliest", 0, options)
    for number in range(6):
        machine.publish(f"k{number}", topic="orders.made")
        if number % 2:
            machine.publish("k", topic="logs.web")
    return machine


def lost(machine: SmallMachine, group: str) -> int:
    described = groups.describe(machine.connection, group)
    assert described is not None
    return int(described["lost"])


def take_all(machine: SmallMachine) -> None:
    """All that is old goes: everything but the newest event."""
    machine.wall_ms += 100_000
    while retention.is_due(machine.connection, machine.wall_ms):
        machine.do(retention.trim, 100)


@pytest.mark.parametrize("pattern", [">", "orders.*"])
def test_what_went_unread_is_counted(pattern: str) -> None:
    """Of the group's pattern, once, whether whole batches go or some of their events."""
    machine = machine_with_groups()
    machine.do(retention.set_rule, pattern, 1_000)
    take_all(machine)
    assert (lost(machine, "one"), lost(machine, "four")) == (6, 6)
    take_all(machine)
    assert lost(machine, "one") == 6
    machine.do(groups.remove, "one")
    assert machine.connection.execute("SELECT count(*) FROM group_losses").get == 1


def test_what_was_completed_is_no_loss() -> None:
    """Below the floor of its partition, or by itself above it."""
    machine = machine_with_groups()
    machine.connection.execute("UPDATE group_partitions SET floor = 4 WHERE group_id = 1")
    machine.connection.execute("INSERT INTO group_completions VALUES(1, 0, 5)")
    partition = partition_of("k0", 4)
    machine.connection.execute(
        "UPDATE group_partitions SET floor = 9 WHERE group_id = 2 AND partition = ?", (partition,)
    )
    there = sum(partition_of(f"k{number}", 4) == partition for number in range(6))
    machine.do(retention.set_rule, ">", 1_000)
    take_all(machine)
    assert (lost(machine, "one"), lost(machine, "four")) == (2, 6 - there)


def test_an_older_entry_counts_nothing() -> None:
    """Nodes of a release that has no such table come to the same state."""
    machine = machine_with_groups()
    machine._apply.version = 3
    machine.do(retention.set_rule, ">", 1_000)
    take_all(machine)
    assert lost(machine, "one") == 0

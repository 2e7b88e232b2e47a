"""Events that retention deletes before a group has read them are counted as lost."""

import pytest

from pubsub import group_reads, groups, retention, retention_rules
from tests.pubsub.small_machine import SmallMachine
from tremula.groups.assignment import partition_of


def machine_with_groups() -> SmallMachine:
    """Create unprotected groups with one and four partitions, six matching events and three
    others."""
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
    described = group_reads.describe(machine.connection, group)
    assert described is not None
    return int(described["lost"])


def run_retention(machine: SmallMachine) -> None:
    """Advance the clock and run retention, which deletes all eligible events except the newest."""
    machine.wall_ms += 100_000
    while retention.is_due(machine.connection, machine.wall_ms):
        machine.do(retention.trim, 100)


@pytest.mark.parametrize("pattern", [">", "orders.*"])
def test_deleted_unread_events_are_counted(pattern: str) -> None:
    """Each deleted unread event that matches the group's pattern is counted once."""
    machine = machine_with_groups()
    machine.do(retention_rules.set_rule, pattern, 1_000)
    run_retention(machine)
    assert (lost(machine, "one"), lost(machine, "four")) == (6, 6)
    run_retention(machine)
    assert lost(machine, "one") == 6
    machine.do(groups.delete_group, "one")
    assert machine.connection.execute("SELECT count(*) FROM group_losses").get == 1


def test_completed_events_are_not_counted() -> None:
    """An event below its partition's floor, or completed above it, is not counted as lost."""
    machine = machine_with_groups()
    machine.connection.execute("UPDATE group_partitions SET floor = 4 WHERE group_id = 1")
    machine.connection.execute("INSERT INTO group_completions VALUES(1, 0, 5)")
    partition = partition_of("k0", 4)
    machine.connection.execute(
        "UPDATE group_partitions SET floor = 9 WHERE group_id = 2 AND partition = ?", (partition,)
    )
    in_partition = sum(partition_of(f"k{number}", 4) == partition for number in range(6))
    machine.do(retention_rules.set_rule, ">", 1_000)
    run_retention(machine)
    assert (lost(machine, "one"), lost(machine, "four")) == (2, 6 - in_partition)


def test_an_older_entry_counts_nothing() -> None:
    """Entries of an older version count no losses, so nodes without the table reach the same
    state."""
    machine = machine_with_groups()
    machine._apply.version = 3
    machine.do(retention_rules.set_rule, ">", 1_000)
    run_retention(machine)
    assert lost(machine, "one") == 0

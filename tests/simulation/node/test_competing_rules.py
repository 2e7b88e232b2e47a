"""The simulator's checks on competing groups accept legal states and detect illegal ones."""

from typing import Any

import apsw
import pytest

from cluster.core.machine import operations
from cluster.core.raft.log import LogEntry
from pubsub import groups
from pubsub.consumer_groups import competing, group_control, membership
from simulation.node.cursors import CursorChecker, read_groups, step_of
from simulation.violation import Violation
from tests.pubsub.small_machine import SmallMachine

TTL = 100_000
LOSE = "DELETE FROM competing_waiting; DELETE FROM competing_keys WHERE order_key = 'm'"
NAMES = {
    groups.seek: "group.seek", group_control.skip: "group.skip", membership.leave: "group.leave",
    competing.fetch: "group.fetch", competing.settle: "group.settle",
    competing.expire: "lease.expire",
}  # fmt: skip


class CheckedGroup:
    """A group with two leased events and one waiting, checked after every step."""

    def __init__(self) -> None:
        self.machine = SmallMachine()
        self.machine.publish("k", "k", "l", "m")
        options = {"mode": "competing", "ordered": True}
        self.machine.do(groups.define, "g", ">", 1, "earliest", 1, options)
        self.machine.do(membership.join, "g", "a", TTL)
        self.cursors = CursorChecker()
        self.cursors.check(step_of([]), read_groups(self.connection))
        self.do(competing.fetch, "g", "a", 9, 9_999)
        self.do(competing.settle, "g", "a", [[4, 1, "nack", [9_000, None]]], [])

    @property
    def connection(self) -> apsw.Connection:
        return self.machine.connection

    def do(self, operation: Any, *arguments: Any) -> None:
        """Apply an operation and check the resulting state."""
        self.machine.do(operation, *arguments)
        self.check_tables(operation, *arguments)

    def check_tables(self, operation: Any, *arguments: Any) -> None:
        """Check the tables as if the operation had produced them."""
        payload = operations.pack(0, 0, NAMES[operation], list(arguments))
        entry = LogEntry(b"\x00" + operations.seal([payload], 0, 0), 2, 1)
        self.cursors.check(step_of([entry]), read_groups(self.connection))


def test_legal_operations_pass() -> None:
    """Settles, lease expiry, skips and seeks pass the checks."""
    watched = CheckedGroup()
    watched.do(competing.settle, "g", "a", [[1, 1, "ack", None], [3, 1, "dead", "no"]], [])
    watched.do(group_control.skip, "g", 4)
    watched.do(competing.fetch, "g", "a", 9, 9_999)
    watched.machine.elapsed_ms = 50_000
    watched.do(competing.expire, 50_000)
    watched.do(competing.fetch, "g", "a", 9, 9_999)
    watched.do(membership.leave, "a")
    watched.do(groups.seek, "g", "earliest")


@pytest.mark.parametrize(
    ("what", "statement"),
    [
        ("without a settlement", LOSE + "; UPDATE competing_groups SET waiting = 0"),
        ("counts", LOSE),
        ("counts", "UPDATE competing_groups SET held = 0"),
        ("two states", "UPDATE competing_waiting SET revision = 1"),
        ("not in flight", "UPDATE competing_keys SET revision = 0 WHERE revision = 1"),
        ("its cursor is at 3", "UPDATE competing_groups SET cursor = 3"),
        ("low watermark", "UPDATE group_partitions SET floor = 3"),
        ("low watermark", "UPDATE group_partitions SET owner = 'a'"),
        ("old token", "UPDATE competing_leases SET token = 1 WHERE token = 2"),
        ("no cursor any more", "DELETE FROM competing_groups"),
    ],
)  # fmt: skip
def test_illegal_states_are_detected(what: str, statement: str) -> None:
    """Violations are detected in the tables, regardless of the responses."""
    watched = CheckedGroup()
    if what == "old token":
        watched.machine.do(competing.settle, "g", "a", [[1, 1, "nack", None]], [])
        watched.check_tables(competing.settle, "g", "a", [[1, 1, "nack", None]], [])
        watched.machine.do(competing.fetch, "g", "a", 9, 9_999)
    watched.connection.execute(statement).fetchall()

    with pytest.raises(Violation, match=what):
        watched.check_tables(competing.fetch, "g", "a", 9, 9_999)


def test_ack_under_another_lease_is_detected() -> None:
    """An ack that gets past the fencing check is detected in the tables."""
    watched = CheckedGroup()
    watched.machine.do(competing.settle, "g", "a", [[1, 1, "ack", None]], [])

    with pytest.raises(Violation, match="event 1 of g is completed"):
        watched.check_tables(
            competing.settle, "g", "a", [[1, 0, "ack", None], [3, 1, "ack", None]], []
        )


def test_redelivery_of_a_completed_event_is_detected() -> None:
    """Only a seek may redeliver a completed event."""
    watched = CheckedGroup()
    watched.do(competing.settle, "g", "a", [[1, 1, "ack", None]], [])
    watched.machine.do(groups.seek, "g", 1)
    watched.machine.do(competing.fetch, "g", "a", 9, 9_999)

    with pytest.raises(Violation, match="event 1 of g was completed"):
        watched.check_tables(competing.fetch, "g", "a", 9, 9_999)

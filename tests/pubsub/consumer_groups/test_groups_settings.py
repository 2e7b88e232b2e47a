"""Group options, and operator actions on a running group: seek, pause and skip."""

from typing import Any

import pytest

from pubsub import group_reads, groups
from pubsub.consumer_groups import checkpoint, competing, group_control, membership
from pubsub.group_reads import Assignment
from pubsub.group_state import group_settings
from tests.pubsub.floors import floor_min
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import code
from tremula.groups.assignment import partition_of
from tremula.limits import events as limits

TTL = 10_000
COMPETING = {"mode": "competing"}


@pytest.fixture
def machine() -> SmallMachine:
    machine = SmallMachine()
    machine.publish("k1", "k2", "k3")
    return machine


def define(machine: SmallMachine, options: Any, version: int = 1, partitions: int = 1) -> Any:
    return machine.do(groups.define, "g", "orders.>", partitions, "earliest", version, options)


def describe(machine: SmallMachine) -> dict[str, Any]:
    description = group_reads.describe(machine.connection, "g")
    assert description is not None
    return description


def test_omitted_options_have_defaults(machine: SmallMachine) -> None:
    """A description shows every option of the group's mode, with defaults for omitted ones."""
    assert define(machine, {"mode": "competing", "backoff_ms": [5, 10]}) == 0

    description = describe(machine)
    assert description["mode"] == "competing"
    assert description["settings"] == {
        "mode": "competing",
        "protected": True,
        "lease_ms": 30_000,
        "max_deliveries": 5,
        "backoff_ms": [5, 10],
        "max_in_flight": 1_000,
        "ordered": False,
    }


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        (7, "a map"),
        ({1: 2}, "expected only"),
        ({"lease_msec": 5}, 'did you mean "lease_ms"'),
        ({"mode": "shared"}, "competing"),
        ({"mode": ["competing"]}, "competing"),
        ({"protected": 1}, "true or false"),
        ({"cooldown_ms": limits.COOLDOWN_MS_MAX + 1}, "cooldown_ms"),
        ({"lease_ms": 5_000}, "only to competing groups"),
        ({**COMPETING, "cooldown_ms": 0}, "only to partitioned groups"),
        ({**COMPETING, "lease_ms": 1}, "lease_ms"),
        ({**COMPETING, "lease_ms": None}, "lease_ms"),
        ({**COMPETING, "max_deliveries": 0}, "max_deliveries"),
        ({**COMPETING, "backoff_ms": 5}, "backoff_ms"),
        ({**COMPETING, "backoff_ms": [-1]}, "backoff_ms"),
        ({**COMPETING, "backoff_ms": [1] * 17}, "backoff_ms"),
        ({**COMPETING, "max_in_flight": 10_001}, "max_in_flight"),
        ({**COMPETING, "ordered": 0}, "ordered"),
    ],
)
def test_bad_options_are_rejected_with_a_hint(
    machine: SmallMachine, options: Any, hint: str
) -> None:
    """An invalid option is rejected with a hint about valid values, and nothing is written."""
    before = machine.dump()

    result = define(machine, options)

    assert code(result) == "malformed"
    assert hint in result.detail
    assert before == machine.dump()


def test_a_competing_group_has_one_partition(machine: SmallMachine) -> None:
    """A competing group with more than one partition is rejected."""
    assert code(define(machine, COMPETING, partitions=2)) == "malformed"


def test_options_change_with_the_version(machine: SmallMachine) -> None:
    """Identical or omitted options confirm a definition; different ones need a higher version."""
    define(machine, {**COMPETING, "lease_ms": 5_000})

    assert define(machine, {**COMPETING, "lease_ms": 5_000}) == 0
    assert define(machine, None) == 0
    assert code(define(machine, COMPETING)) == "definition_conflict"
    assert define(machine, None, version=2) == 0
    assert describe(machine)["settings"]["lease_ms"] == 5_000
    assert define(machine, COMPETING, version=3) == 0
    assert describe(machine)["settings"]["lease_ms"] == 30_000


def test_the_mode_cannot_change(machine: SmallMachine) -> None:
    """A group defined without options is partitioned, and its mode cannot change."""
    define(machine, None)

    assert code(define(machine, COMPETING, version=2)) == "mode_fixed"
    assert define(machine, {"mode": "partitioned"}) == 0
    assert define(machine, {"protected": False}, version=2) == 0


def test_retention_waits_for_protected_groups_only(machine: SmallMachine) -> None:
    """Only protected groups hold back retention, each with its pattern and lowest floor."""
    define(machine, {"protected": False})
    assert floor_min(machine.connection) is None
    machine.do(groups.define, "h", ">", 4, 3, 1)
    machine.do(groups.define, "c", "a.*", 1, "latest", 1, COMPETING)

    assert group_settings.protected_floors(machine.connection) == [("c", "a.*", 3), ("h", ">", 2)]
    assert floor_min(machine.connection) == 2


@pytest.mark.parametrize(("wall_ms", "floor"), [(0, 0), (1, 3), (100, 3), (101, 4), (9_999, 4)])
def test_seek_by_time_finds_the_first_event(
    machine: SmallMachine, wall_ms: int, floor: int
) -> None:
    """A seek by time goes to the first event at or after it, or to the end for a future time."""
    define(machine, None)
    machine.wall_ms = 100
    machine.publish("k4")

    assert machine.do(groups.seek, "g", ["time", wall_ms]) == floor


def test_a_malformed_start_time_is_rejected(machine: SmallMachine) -> None:
    """A start time that is not a valid `["time", ms]` pair is rejected."""
    define(machine, None)

    for start in (["time"], ["time", -1], ["when", 0], ["time", 0, 0]):
        assert code(machine.do(groups.seek, "g", start)) == "malformed"


def test_a_paused_group_delivers_nothing(machine: SmallMachine) -> None:
    """A paused group leases no events until resumed, but in-flight events can be settled."""
    define(machine, COMPETING)
    machine.do(membership.join, "g", "a", TTL)
    token, *_ = machine.do(competing.fetch, "g", "a", 1, 1)

    assert machine.do(group_control.pause, "g") is True
    assert machine.do(group_control.pause, "g") is False
    assert describe(machine)["paused"] is True
    assert machine.do(competing.fetch, "g", "a", 1, 1) == [0, 0, []]
    assert machine.do(competing.settle, "g", "a", [[1, token, "ack", None]], []) == []
    assert machine.do(group_control.resume, "g") is True
    assert machine.do(group_control.resume, "g") is False
    assert machine.do(competing.fetch, "g", "a", 1, 1)[2] == [[2, 1]]


def test_owners_see_the_pause(machine: SmallMachine) -> None:
    """Pausing and resuming show in the assignments and increase their version."""
    define(machine, None)
    machine.do(membership.join, "g", "a", TTL)
    versions = [group_reads.assignments_version(machine.connection)]
    for operation, paused in ((group_control.pause, True), (group_control.resume, False)):
        machine.do(operation, "g")
        versions.append(group_reads.assignments_version(machine.connection))
        assert group_reads.assignments(machine.connection, "a") == [
            Assignment("g", 0, 1, 0, False, paused)
        ]
    assert versions == sorted(dict.fromkeys(versions))


def test_skipping_completes_the_event_and_fences_the_owner(machine: SmallMachine) -> None:
    """Skipping completes the event and restarts the partition's owner with a new token."""
    define(machine, None, partitions=4)
    machine.do(membership.join, "g", "a", TTL)
    number = partition_of("k2", 4)

    assert machine.do(group_control.skip, "g", 2) is True
    assert machine.do(group_control.skip, "g", 2) is False

    assert group_reads.completions(machine.connection, "g", number) == [2]
    assert describe(machine)["completed"] == 1
    tokens = [a.token for a in group_reads.assignments(machine.connection, "a")]
    assert tokens[number] == 5
    item = [number, number + 1, 3, [], False, 1, []]
    assert code(machine.do(checkpoint.checkpoint, "g", "a", [item], [])) == "fenced"
    item[1] = 5
    assert machine.do(checkpoint.checkpoint, "g", "a", [item], []) == []
    assert machine.do(group_control.skip, "g", 2) is False


def test_a_skipped_event_is_neither_settled_nor_delivered(machine: SmallMachine) -> None:
    """A skipped event can no longer be settled if it is leased, and is not delivered if unread."""
    define(machine, COMPETING)
    machine.do(membership.join, "g", "a", TTL)
    token, *_ = machine.do(competing.fetch, "g", "a", 1, 1)

    assert machine.do(group_control.skip, "g", 1) is True
    assert machine.do(group_control.skip, "g", 2) is True

    result = machine.do(competing.settle, "g", "a", [[1, token, "ack", None]], [])
    assert result[0][1] == "fenced"
    assert machine.do(competing.fetch, "g", "a", 9, 9_999)[2] == [[3, 1]]
    assert describe(machine)["completed"] == 2
    assert machine.connection.execute("SELECT count(*) FROM group_completions").get == 0


@pytest.mark.parametrize("options", [None, COMPETING])
def test_skips_above_the_floor_are_bounded(machine: SmallMachine, options: Any) -> None:
    """Skipped events count towards the limit on completions above a floor."""
    most = limits.COMPLETIONS_MAX
    machine.publish(*["k"] * most)
    define(machine, options)
    rows = [(1, 0, revision) for revision in range(1, most + 1)]
    machine.connection.executemany("INSERT INTO group_completions VALUES(?, ?, ?)", rows)

    assert code(machine.do(group_control.skip, "g", most + 1)) == "limit_exceeded"
    assert machine.do(group_control.skip, "g", most) is False


@pytest.mark.parametrize(
    ("operation", "arguments", "expected"),
    [
        (group_control.pause, ("nowhere",), "unknown_group"),
        (group_control.resume, (7,), "unknown_group"),
        (group_control.skip, ("nowhere", 1), "unknown_group"),
        (group_control.skip, ("g", 0), "malformed"),
        (group_control.skip, ("g", 4), "malformed"),
        (group_control.skip, ("g", "1"), "malformed"),
    ],
)
def test_bad_input_changes_nothing(
    machine: SmallMachine, operation: Any, arguments: Any, expected: str
) -> None:
    """Invalid arguments to pause, resume and skip are rejected and leave the state unchanged."""
    define(machine, None)
    before = machine.dump()

    assert code(machine.do(operation, *arguments)) == expected
    assert before == machine.dump()


def test_a_deleted_event_cannot_be_skipped(machine: SmallMachine) -> None:
    """An event deleted by retention cannot be skipped, because its partition is unknown."""
    machine.publish("k4")
    define(machine, None)
    machine.connection.execute("DELETE FROM event_batches WHERE first_revision = 1")

    assert code(machine.do(group_control.skip, "g", 1)) == "compacted"

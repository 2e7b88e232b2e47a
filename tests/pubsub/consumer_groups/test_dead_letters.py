"""Dead letters: the stored copy of the event, editing, redriving and discarding."""

from typing import Any

import pytest

from pubsub import group_reads, groups, log, retention, retention_rules
from pubsub.apply import Apply
from pubsub.consumer_groups import checkpoint, dead_letters, membership
from pubsub.group_state import dead_letter_copies
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import rejection_code
from tremula.events import addressing
from tremula.events.event import Event
from tremula.events.topics import Pattern
from tremula.limits import events as limits


@pytest.fixture
def machine() -> SmallMachine:
    """Create four events, and a group with one partition and one member."""
    machine = SmallMachine()
    machine.wall_ms = 1_000
    machine.do(groups.define, "g", ">", 1, "earliest", 1)
    machine.do(membership.join, "g", "m", 5_000)
    machine.publish("k1", "k2", "k3", "k4", meta=["ann", "order-7"])
    return machine


def dead_letter(machine: SmallMachine, *revisions: int, error: str = "no") -> None:
    """Dead-letter the given events."""
    (assignment,) = group_reads.assignments(machine.connection, "m")
    letters = [[revision, 3, error] for revision in revisions]
    item = [0, assignment.token, max(revisions), [], False, 0, letters]
    assert machine.do(checkpoint.checkpoint, "g", "m", [item], []) == []


def listed(machine: SmallMachine, *columns: str) -> list[Any]:
    found = dead_letters.listing(machine.connection, "g")
    assert found is not None
    return [tuple(letter[column] for column in columns) for letter in found]


def event(machine: SmallMachine, revision: int) -> Event:
    found = log.event_at(machine.connection, revision)
    assert found is not None
    return found


def resolved(machine: SmallMachine, revision: int) -> addressing.ResolvedEvent:
    redriven = event(machine, revision)
    found = addressing.resolve(redriven, lambda number: log.event_at(machine.connection, number))
    assert found is not None
    return found


def trim_everything(machine: SmallMachine) -> None:
    machine.do(retention_rules.set_cap, 1)
    machine.do(retention.trim, 1_000)


def test_a_dead_letter_outlives_its_event(machine: SmallMachine) -> None:
    """A dead letter keeps an exact copy of its event after retention deletes the original."""
    before = event(machine, 2)
    dead_letter(machine, 2, 3)
    trim_everything(machine)
    assert log.event_at(machine.connection, 2) is None

    copy = dead_letter_copies.find(machine.connection, 1, 2)

    assert copy is not None
    assert copy.event._replace(log_index=0, ordinal=0, size_bytes=0) == before._replace(
        log_index=0, ordinal=0, size_bytes=0
    )
    assert listed(machine, "revision", "topic", "key", "attempts", "redrives", "error") == [
        (2, "orders.created", "k2", 3, 0, "no"),
        (3, "orders.created", "k3", 3, 0, "no"),
    ]


def test_a_redrive_sends_the_original_only_to_its_group(machine: SmallMachine) -> None:
    """A redrive removes the dead letter and sends the unchanged event to its group only."""
    original = event(machine, 2)
    dead_letter(machine, 2)

    assert machine.do(dead_letters.redrive, "g", [2, 9], meta=["bob"]) == [[2, 5]]

    redriven = event(machine, 5)
    assert (redriven.topic, redriven.key, redriven.actor) == (
        "hooks.group.event_redriven",
        "k2",
        "bob",
    )
    assert (redriven.correlation_id, redriven.causation_id) == ("order-7", 2)
    assert addressing.is_for_group(redriven, "g", Pattern("nothing.at.all"))
    assert not addressing.is_for_group(redriven, "h", Pattern(">"))
    assert addressing.original_revision(redriven) == 2
    found = resolved(machine, 5)
    assert (found.replayed, found.redrives) == (True, 1)
    assert found.event._replace(log_index=0, ordinal=0, size_bytes=0) == original._replace(
        log_index=0, ordinal=0, size_bytes=0
    )
    assert listed(machine, "revision") == []
    described = group_reads.describe(machine.connection, "g")
    assert described is not None
    assert (described["dead"], described["dead_held"]) == (1, 0)


def test_a_second_dead_letter_refers_to_the_original(machine: SmallMachine) -> None:
    """A redriven event that fails again still refers to the original and counts its redrives."""
    dead_letter(machine, 2)
    machine.do(dead_letters.redrive, "g", [2])
    dead_letter(machine, 5, error="again")
    columns = ("revision", "original_revision", "topic", "key", "redrives", "error")
    assert listed(machine, *columns) == [(5, 2, "orders.created", "k2", 1, "again")]

    machine.do(dead_letters.redrive, "g", [5])

    assert resolved(machine, 6).redrives == 2
    assert resolved(machine, 6).event.revision == 2


def test_another_group_dead_letters_the_redrive_event_itself(machine: SmallMachine) -> None:
    """A group that the redrive was not for dead-letters the redrive event, not the original."""
    machine.do(groups.define, "other", ">", 1, "earliest", 1)
    machine.do(membership.join, "other", "n", 5_000)
    dead_letter(machine, 2)
    machine.do(dead_letters.redrive, "g", [2])
    (assignment,) = group_reads.assignments(machine.connection, "n")
    item = [0, assignment.token, 5, [], False, 0, [[5, 1, "no"]]]
    assert machine.do(checkpoint.checkpoint, "other", "n", [item], []) == []

    (letter,) = dead_letters.listing(machine.connection, "other") or [{}]
    redriven = "hooks.group.event_redriven"
    assert (letter["topic"], letter["original_revision"], letter["redrives"]) == (redriven, 5, 0)


def test_a_redrive_sends_the_edited_event(machine: SmallMachine) -> None:
    """An edit changes the payload, content type and headers, but not the topic, key or actor."""
    dead_letter(machine, 3)

    assert machine.do(dead_letters.edit, "g", 3, b"edited", "text/plain", {"a": "b"}) is True

    assert listed(machine, "revision", "edited", "topic") == [(3, True, "orders.created")]
    machine.do(dead_letters.redrive, "g", [3])
    found = resolved(machine, 5).event
    assert (found.data, found.key, found.actor) == (
        (b"edited", "text/plain", {"a": "b"}),
        "k3",
        "ann",
    )
    assert event(machine, 3).data[0] == b""  # the log never changes


def test_a_system_event_cannot_be_edited(machine: SmallMachine) -> None:
    """The dead letter of a system event cannot be edited, because it records what happened."""

    def emit(apply: Apply) -> int:
        return apply.emit(2, "k", [1, 1], None)

    revision = machine.do(emit)
    dead_letter(machine, revision)

    assert (
        rejection_code(machine.do(dead_letters.edit, "g", revision, b"", None, None))
        == "not_editable"
    )


def test_discarding_deletes_the_copy(machine: SmallMachine) -> None:
    """Discarding a dead letter, or removing its group, also deletes the copy of the event."""
    dead_letter(machine, 1, 2, 3)
    assert machine.do(groups.delete_dead_letters, "g", [1, 2, 9]) == 2
    held = machine.connection.execute("SELECT bytes FROM dead_letter_bytes").get
    copy = dead_letter_copies.find(machine.connection, 1, 3)
    assert copy is not None
    assert held == copy.event.size_bytes

    machine.do(groups.delete_group, "g")

    kept = {table for table, rows in machine.dump() if rows}
    assert not kept & {"dead_letters", "dead_letter_events", "dead_letter_bytes"}


def test_copies_are_bounded(machine: SmallMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the limit on copies, a dead letter is still stored and reads its event from the
    log."""
    monkeypatch.setattr(dead_letter_copies, "DEAD_LETTER_COPIES_BYTES_MAX", 50)
    dead_letter(machine, 1, 2)

    assert machine.connection.execute("SELECT count(*) FROM dead_letter_events").get == 1
    assert listed(machine, "revision", "key") == [(1, "k1"), (2, "k2")]
    before = machine.dump()

    def edit(apply: Apply) -> Any:
        return apply.atomically(lambda: dead_letters.edit(apply, "g", 1, b"x" * 100, None, None))

    assert rejection_code(machine.do(edit)) == "limit_exceeded"
    assert machine.dump() == before


def test_one_redrive_is_bounded(machine: SmallMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A redrive stops at its byte limit, but always includes the first dead letter."""
    monkeypatch.setattr(dead_letters, "REDRIVE_BYTES_MAX", 60)
    dead_letter(machine, 1, 2, 3)

    assert machine.do(dead_letters.redrive, "g", [1, 2, 3]) == [[1, 5]]
    assert machine.do(dead_letters.redrive, "g", [1, 2, 3]) == [[2, 6]]


def test_show_includes_the_event(machine: SmallMachine) -> None:
    """`show` returns a dead letter with its event, and rejects an unknown revision or group."""
    dead_letter(machine, 2)

    shown = dead_letters.show(machine.connection, "g", 2)

    assert isinstance(shown, dict)
    assert shown["event"].key == "k2"
    assert (shown["group"], shown["attempts"]) == ("g", 3)
    assert rejection_code(dead_letters.show(machine.connection, "g", 3)) == "unknown_letter"
    assert rejection_code(dead_letters.show(machine.connection, "q", 3)) == "unknown_group"
    assert dead_letters.listing(machine.connection, "q") is None


@pytest.mark.parametrize("revisions", [None, 5, ["1"], [-1], [1] * (limits.READ_ROWS_MAX + 1)])
def test_bad_arguments_change_nothing(machine: SmallMachine, revisions: Any) -> None:
    """Invalid arguments are rejected and leave the state unchanged."""
    dead_letter(machine, 1)
    before = machine.dump()

    assert rejection_code(machine.do(dead_letters.redrive, "g", revisions)) == "malformed"
    assert rejection_code(machine.do(dead_letters.redrive, "q", [1])) == "unknown_group"
    assert (
        rejection_code(machine.do(dead_letters.edit, "g", "1", b"", None, None)) == "unknown_letter"
    )
    assert rejection_code(machine.do(dead_letters.edit, "q", 1, b"", None, None)) == "unknown_group"
    assert machine.dump() == before

"""Checkpoints: fencing, floors, completions, dead letters, effects."""

from typing import Any

import pytest

from pubsub import group_reads, groups
from pubsub.consumer_groups import checkpoint, membership
from pubsub.group_state import inheritance
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import code
from tremula.limits import events as limits

TTL = 10_000


@pytest.fixture
def machine() -> SmallMachine:
    """Create five events and a group with one partition, owned by "a" with token 1."""
    machine = SmallMachine()
    machine.publish("k", "k", "k", meta=["ann", "c-1", None, 3])
    machine.publish("k", "k")
    machine.do(groups.define, "g", ">", 1, "earliest", 1)
    machine.do(membership.join, "g", "a", TTL)
    return machine


def item(
    floor: int = 0,
    done: Any = (),
    *,
    token: Any = 1,
    release: Any = False,
    completed: Any = 0,
    dead: Any = (),
) -> list[Any]:
    return [0, token, floor, list(done), release, completed, dead]


def save(machine: SmallMachine, progress: Any, effects: Any = (), member: Any = "a") -> Any:
    return machine.do(checkpoint.checkpoint, "g", member, [progress], effects, meta=["svc"])


def state(machine: SmallMachine) -> tuple[int, list[int]]:
    description = group_reads.describe(machine.connection, "g")
    assert description is not None
    floor: int = description["partitions"][0]["floor"]
    return floor, group_reads.completions(machine.connection, "g", 0)


def counters(machine: SmallMachine) -> tuple[int, int, int]:
    description = group_reads.describe(machine.connection, "g")
    assert description is not None
    return description["completed"], description["dead"], description["dead_held"]


def test_records_completions_above_the_floor(machine: SmallMachine) -> None:
    """Completions above the floor are stored individually and dropped once the floor passes
    them."""
    assert save(machine, item(1, [3, 4], completed=3)) == []
    assert state(machine) == (1, [3, 4])
    assert save(machine, item(3, [5], completed=2)) == []
    assert state(machine) == (3, [4, 5])
    assert save(machine, item(5)) == []
    assert state(machine) == (5, [])
    assert counters(machine) == (5, 0, 0)


def test_the_floor_never_goes_back(machine: SmallMachine) -> None:
    """A stale checkpoint with a valid token does not lower the floor or undo completions."""
    save(machine, item(3, [5]))

    assert save(machine, item(1, [2, 4])) == []
    assert state(machine) == (3, [4, 5])


def test_a_repeated_checkpoint_is_idempotent(machine: SmallMachine) -> None:
    """A checkpoint that is resent after a lost response is stored and counted once."""
    for progress in (item(0, [3, 3], completed=1), item(1, [3], completed=1)):
        assert save(machine, progress) == save(machine, progress) == []

    assert state(machine) == (1, [3])
    assert counters(machine) == (2, 0, 0)


@pytest.mark.parametrize(
    ("member", "token"), [("b", 1), ("a", 0), ("a", 2), (None, 1), (7, 1), ("nobody", 1)]
)
def test_a_foreign_or_old_token_is_fenced(machine: SmallMachine, member: Any, token: int) -> None:
    """Only the owner with its current token can complete events."""
    before = machine.dump()

    assert code(save(machine, item(1, token=token), [[0, 1, [["put", ["x"]]]]], member)) == "fenced"
    assert before == machine.dump()


def test_a_checkpoint_of_an_unowned_partition_is_fenced(machine: SmallMachine) -> None:
    """A member of None does not count as the owner of an unowned partition."""
    machine.do(membership.leave, "a")

    assert code(save(machine, item(1), member=None)) == "fenced"


def test_one_fenced_partition_rejects_the_checkpoint(machine: SmallMachine) -> None:
    """A checkpoint is rejected entirely if the member does not own one of its partitions."""
    machine.do(groups.define, "h", ">", 2, "earliest", 1)
    machine.do(membership.join, "h", "a", TTL)
    before = machine.dump()
    items = [[0, 1, 3, [], False, 0, []], [1, 9, 3, [], False, 0, []]]

    assert code(machine.do(checkpoint.checkpoint, "h", "a", items, [])) == "fenced"
    items[1][0] = 5
    assert code(machine.do(checkpoint.checkpoint, "h", "a", items, [])) == "fenced"
    assert before == machine.dump()


def test_effects_are_applied_once(machine: SmallMachine) -> None:
    """An event's effects are applied with its completion and never again."""
    effects = [[0, 2, [["put", ["x"]], ["put", ["y"]]]]]

    assert save(machine, item(0, [2]), effects) == []
    assert save(machine, item(0, [2]), effects) == []
    assert save(machine, item(5), effects) == []

    assert (machine.value("x"), machine.value("y")) == (1, 1)
    assert machine.revision == 7


def test_effects_carry_their_cause(machine: SmallMachine) -> None:
    """An effect carries its cause's revision and correlation id, and one more hop."""
    save(machine, item(4), [[0, 2, [["put", ["x"]]]], [0, 4, [["put", ["y"]]]]])

    assert machine.metas == [["svc", "c-1", 2, 4], ["svc", 4, 4, 1]]


def test_effects_of_a_deleted_event_are_applied(machine: SmallMachine) -> None:
    """Effects are applied even if a retention cap has deleted the event that caused them."""
    machine.connection.execute("DELETE FROM event_batches")

    assert save(machine, item(4), [[0, 4, [["put", ["x"]]]]]) == []
    assert machine.metas == [["svc", 4, 4, 1]]


def test_rejected_effects_roll_back_and_dead_letter(machine: SmallMachine) -> None:
    """One rejected operation rolls back all effects of its event and dead-letters only that
    event."""
    effects = [
        [0, 1, [["put", ["x"]], ["burn", []]]],
        [0, 2, [["burn", []]]],
        [0, 3, [["put", ["y"]]]],
    ]

    refused = save(machine, item(3, completed=3), effects)

    assert refused == [
        [0, 1, "refused", "burn is always refused"],
        [0, 2, "refused", "burn is always refused"],
    ]
    assert (machine.value("x"), machine.value("y")) == (None, 1)
    assert machine.revision == 6
    assert state(machine) == (3, [])
    assert counters(machine) == (1, 2, 2)
    assert group_reads.dead_letters(machine.connection, "g")[0] == {
        "revision": 1,
        "partition": 0,
        "attempts": 1,
        "wall_ms": 0,
        "error": "effects refused: refused: burn is always refused",
    }


@pytest.mark.parametrize(
    "operations",
    [7, [7], [["put"]], [["put", "x"]], [[1, []]], [["put", ["x"]], None], {"put": ["x"]}],
)
def test_malformed_effects_do_not_affect_other_events(
    machine: SmallMachine, operations: Any
) -> None:
    """Malformed effects are rejected without blocking the effects of other events."""
    refused = save(machine, item(2), [[0, 1, operations], [0, 2, [["put", ["y"]]]]])

    assert [entry[2] for entry in refused] == ["malformed"]
    assert machine.value("y") == 1


def test_too_many_effects_of_one_event_are_refused(machine: SmallMachine) -> None:
    """An event with more than EFFECT_OPERATIONS_MAX operations has none of them applied."""
    operations = [["put", ["x"]]] * (limits.EFFECT_OPERATIONS_MAX + 1)

    assert save(machine, item(1), [[0, 1, operations]])[0][2] == "limit_exceeded"
    assert machine.value("x") is None


def test_a_chain_of_effects_stops_at_the_hop_limit(machine: SmallMachine) -> None:
    """Effects beyond the hop limit fail with `hops_exceeded`, which stops self-triggering loops."""
    revision = machine.publish("k", meta=["ann", "c", None, limits.EFFECT_HOPS_MAX])

    refused = save(machine, item(revision), [[0, revision, [["put", ["x"]]]]])

    assert refused[0][2] == "hops_exceeded"


def test_dead_letters_are_kept_and_counted(machine: SmallMachine) -> None:
    """A dead-lettered event is completed, and is listed with its error until it is discarded."""
    machine.wall_ms = 77
    long = "é" * limits.ERROR_BYTES_MAX

    assert save(machine, item(1, [3], completed=1, dead=[[3, 5, long]])) == []

    (letter,) = group_reads.dead_letters(machine.connection, "g")
    assert (letter["revision"], letter["attempts"], letter["wall_ms"]) == (3, 5, 77)
    assert letter["error"] == "é" * (limits.ERROR_BYTES_MAX // 2)
    assert counters(machine) == (1, 1, 1)
    assert group_reads.dead_letters(machine.connection, "g", after_revision=3) == []
    assert machine.do(groups.delete_dead_letters, "g", [2, 3, 3]) == 1
    assert counters(machine) == (1, 1, 0)


def test_a_completed_event_is_not_dead_lettered(machine: SmallMachine) -> None:
    """A late dead-letter report for an event that is already completed is ignored."""
    save(machine, item(1, [3]))

    assert save(machine, item(1, [3], dead=[[1, 5, "no"], [3, 5, "no"]])) == []
    assert counters(machine) == (0, 0, 0)


def test_a_new_dead_letter_replaces_the_old_one(machine: SmallMachine) -> None:
    """After a backward seek, a new dead letter replaces the existing one for the same event."""
    save(machine, item(1, dead=[[1, 5, "no"]]))
    machine.do(groups.seek, "g", "earliest")

    assert save(machine, item(1, token=2, dead=[[1, 6, "still no"]])) == []
    assert [row["error"] for row in group_reads.dead_letters(machine.connection, "g")] == [
        "still no"
    ]
    assert counters(machine) == (0, 2, 1)


@pytest.mark.slow
def test_a_full_list_of_dead_letters_stops_the_group(machine: SmallMachine) -> None:
    """Checkpoints that add dead letters are rejected while the dead-letter list is full."""
    most = limits.DEAD_LETTERS_MAX
    machine.publish(*["k"] * most)
    save(machine, item(most, dead=[[n + 1, 5, "no"] for n in range(most)]))
    before = machine.dump()

    assert code(save(machine, item(most + 1, dead=[[most + 1, 5, "no"]]))) == "dead_letters_full"
    burning = [[0, most + 1, [["burn", []]]]]
    assert code(save(machine, item(most + 1), burning)) == "dead_letters_full"
    assert before == machine.dump()
    assert save(machine, item(most + 1)) == []
    machine.do(groups.delete_dead_letters, "g", [1])
    assert save(machine, item(most + 2, dead=[[most + 2, 5, "no"]])) == []


@pytest.mark.parametrize("is_folded", [False, True])
def test_a_floor_repeats_no_outcome_of_the_events_that_it_passes(
    machine: SmallMachine, is_folded: bool
) -> None:
    """Completions and folds also count for the events that a checkpoint does not list as done."""
    save(machine, item(0, [2, 3]))
    if is_folded:
        machine.do(inheritance.fold, "g", [inheritance.Fold(0, 3, {1: 7})])
    effects = [[0, revision, [["put", [f"k{revision}"]]]] for revision in (1, 3, 4)]

    assert save(machine, item(4, dead=[[2, 1, "no"]]), effects) == []
    assert [machine.value(key) for key in ("k1", "k3", "k4")] == [1, None, 1]
    assert counters(machine) == (0, 0, 0)
    assert state(machine) == (4, [])


def test_a_fold_makes_no_completed_event_wait_again(machine: SmallMachine) -> None:
    """Event 1 is below the floor, 3 was folded, and 4 is a completion."""
    machine.do(inheritance.fold, "g", [inheritance.Fold(0, 4, {1: 7, 2: 8, 4: 9})])
    save(machine, item(1, [4]))

    machine.do(inheritance.fold, "g", [inheritance.Fold(0, 5, {5: 6, 1: 7, 2: 8, 3: 8, 4: 9})])

    assert inheritance.inherited(machine.connection, "g") == (5, (5,), set(), {2: 8, 5: 6})


def test_completions_above_a_floor_are_bounded(machine: SmallMachine) -> None:
    """A partition with a stuck floor cannot accumulate more than COMPLETIONS_MAX completions."""
    most = limits.COMPLETIONS_MAX
    machine.publish(*["k"] * most)
    done = range(2, most + 2)

    assert save(machine, item(0, done)) == []
    assert save(machine, item(0, done)) == []
    assert code(save(machine, item(0, [most + 2]))) == "limit_exceeded"
    assert save(machine, item(2, [most + 2])) == []


@pytest.mark.parametrize(
    ("progress", "effects"),
    [
        (7, []),
        ([], []),
        ([0, 1, 0, [], False, 0], []),
        (["0", 1, 0, [], False, 0, []], []),
        (item(-1), []),
        (item(2**63), []),
        (item(6), []),
        (item(0, [6]), []),
        (item(0, ["1"]), []),
        ([0, 1, 0, 7, False, 0, []], []),
        (item(release=1), []),
        (item(completed=-1), []),
        (item(token=True), []),
        (item(1, dead=7), []),
        (item(1, dead=[[1, 2]]), []),
        (item(1, dead=[[1, 2, b"no"]]), []),
        (item(1, dead=[[2, 2, "not completed"]]), []),
        (item(1), 7),
        (item(1), [7]),
        (item(1), [[0, "1", []]]),
        (item(1), [[0, 2, [["put", ["not completed"]]]]]),
        (item(1), [[1, 1, [["put", ["not named"]]]]]),
        (item(1), [[0, 1, []], [0, 1, []]]),
        (item(1, dead=[[1, 2, "no"]]), [[0, 1, [["put", ["x"]]]]]),
        (item(1), [[0, 1, []]] * (limits.CHECKPOINT_EFFECTS_MAX + 1)),
    ],
)
def test_malformed_checkpoints_change_nothing(
    machine: SmallMachine, progress: Any, effects: Any
) -> None:
    """A checkpoint that is malformed or refers to events beyond the log is rejected entirely."""
    before = machine.dump()

    assert code(save(machine, progress, effects)) == "malformed"
    assert before == machine.dump()


def test_malformed_partition_lists_are_rejected(machine: SmallMachine) -> None:
    """A malformed partition list, a duplicate partition and an unknown group are all rejected."""

    def result(group: Any, items: Any) -> str | None:
        return code(machine.do(checkpoint.checkpoint, group, "a", items, []))

    assert result("g", None) == "malformed"
    assert result("g", [item(), item()]) == "malformed"
    assert result("g", [item()] * 300) == "malformed"
    assert result("nowhere", []) == "unknown_group"
    assert result("g", []) is None

"""Replays: which events are delivered again, and at what rate."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import groups, log, retention, retention_rules
from pubsub.apply import Apply
from pubsub.consumer_groups import replays
from tests.pubsub.floors import floor_min
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import rejection_code
from tremula.events import addressing
from tremula.limits import events as limits

ALL = limits.REPLAY_STEP_EVENTS_MAX


@pytest.fixture(params=[3, replays.SUMMARIES_SINCE])
def machine(request: pytest.FixtureRequest) -> SmallMachine:
    """Create a group for orders and events on three topics, with an older or newer entry
    version."""
    machine = SmallMachine()
    machine._apply.version = request.param
    machine.do(groups.define, "g", "orders.>", 1, "earliest", 1)
    for topic in ("orders.a", "other", "orders.b"):
        machine.publish("k1", "k2", topic=topic)
    return machine


def run(machine: SmallMachine, events_max: int = ALL) -> int:
    """Run replay steps as the leader does until none is due, and return the number of steps."""
    steps = 0
    while due := replays.due(machine.connection, machine.elapsed_ms):
        for replay_id in due:
            machine.do(replays.step, replay_id, events_max)
        steps += 1
        assert steps < 10_000, "a replay gets on"
    return steps


def replayed(machine: SmallMachine) -> list[int]:
    """Return the original revisions of the replayed events, in order."""
    found = log.read(machine.connection, 1, 1_000_000, 1 << 30)
    return [event.data[1] for event in found if event.topic == addressing.REPLAYED]


def listed(machine: SmallMachine, *columns: str) -> list[Any]:
    return [tuple(row[name] for name in columns) for row in replays.listing(machine.connection)]


def test_a_replay_redelivers_without_moving_the_floor(machine: SmallMachine) -> None:
    """A replay sends matching events to the group as addressed events without moving its floor."""
    floor = floor_min(machine.connection)
    assert machine.do(replays.start, "g", 1, None, None, meta=["ann"]) == 1

    run(machine)

    assert replayed(machine) == [1, 2, 5, 6]
    replay_event = log.event_at(machine.connection, 7)
    assert replay_event is not None
    assert (replay_event.key, replay_event.actor, replay_event.data, replay_event.causation_id) == (
        "k1",
        "ann",
        ("g", 1),
        1,
    )
    found = addressing.resolve(
        replay_event, lambda number: log.event_at(machine.connection, number)
    )
    assert found is not None
    assert found == (log.event_at(machine.connection, 1), True, 0)
    assert floor_min(machine.connection) == floor
    assert listed(machine, "id", "group", "state", "emitted", "next_revision", "actor") == [
        (1, "g", "done", 4, 7, "ann")
    ]


@pytest.mark.parametrize(
    ("start", "end", "options", "expected"),
    [
        (2, 5, {}, [2, 5]),
        (1, None, {"pattern": "*.b"}, [5, 6]),
        (1, None, {"key": "k2"}, [2, 6]),
        (1, 4, {"pattern": "orders.a", "key": "k1"}, [1]),
        (3, 4, None, []),
        (1, None, {"pattern": "other"}, []),
    ],
)
def test_a_replay_can_be_filtered(
    machine: SmallMachine, start: int, end: int | None, options: Any, expected: list[int]
) -> None:
    """A replay can be filtered by revision, pattern and key, within the group's own pattern."""
    machine.do(replays.start, "g", start, end, options)

    run(machine)

    assert replayed(machine) == expected
    assert listed(machine, "state") == [("done",)]


@pytest.mark.slow
@given(
    st.lists(st.integers(1, 8), max_size=30),
    st.integers(1, 5),
    st.integers(1, 40),
    st.sets(st.integers(1, 60)),
)
def test_step_size_does_not_change_the_result(
    batches: list[int], events_max: int, start: int, gone: set[int]
) -> None:
    """With any step size, every retained event is replayed once and in order."""
    machine = SmallMachine()
    machine.do(groups.define, "g", "orders.>", 1, "earliest", 1)
    for size in batches:
        machine.publish(*(["k"] * size), topic="orders.a")
    last = machine.revision
    for batch in list(log.batches(machine.connection, 1)):
        kept = [
            p for p in log.event_locations(batch) if p.revision not in gone or p.revision == last
        ]
        log.remove_events(machine.connection, batch, kept)
    result = machine.do(replays.start, "g", start, None, None)
    if start > last:
        assert rejection_code(result) == "malformed"
        return

    run(machine, events_max)

    assert replayed(machine) == [n for n in range(start, last + 1) if n not in gone or n == last]
    assert listed(machine, "state") == [("done",)]


def test_replay_events_are_not_replayed(machine: SmallMachine) -> None:
    """A second replay of the whole log emits the originals, not the first replay's events."""
    machine.do(groups.define, "all", ">", 1, "earliest", 1)
    for _ in range(2):
        machine.do(replays.start, "all", 1, None, None)
        run(machine)

    assert replayed(machine) == [1, 2, 3, 4, 5, 6] * 2


def test_the_rate_limit_uses_the_elapsed_clock(machine: SmallMachine) -> None:
    """A replay sends one event immediately, then keeps to its rate with a burst of one second."""
    machine.publish(*(["k"] * 100), topic="orders.c")
    machine.do(replays.start, "g", 7, None, {"rate_per_s": 10})
    counts = []
    for elapsed_ms in (0, 99, 100, 350, 10_000, 10_100):
        machine.elapsed_ms = elapsed_ms
        machine.wall_ms += 1_000_000  # a wall clock jump has no effect
        run(machine)
        counts.append(len(replayed(machine)))

    assert counts == [1, 1, 2, 4, 14, 15]


def test_a_slow_replay_is_not_due_all_the_time(machine: SmallMachine) -> None:
    """A rate-limited replay is due only when a step would make progress."""
    machine.do(replays.start, "g", 1, None, {"rate_per_s": 1})
    run(machine)

    assert replays.due(machine.connection, 999) == []
    assert replays.due(machine.connection, 1_000) == [1]


def test_a_step_is_bounded(machine: SmallMachine) -> None:
    """A step scans a bounded number of events, even if none of them match."""
    is_older = machine._apply.version < replays.SUMMARIES_SINCE
    scanned = ALL if is_older else limits.REPLAY_SCAN_EVENTS_MAX
    for _ in range(2):
        machine.publish(*(["k"] * scanned), topic="other")
    machine.do(replays.start, "g", 7, None, None)

    assert machine.do(replays.step, 1, ALL) == 0
    ((state, following),) = listed(machine, "state", "next_revision")
    assert state == "running"
    assert scanned <= following - 7 < scanned + 64
    assert run(machine) <= 2


def test_a_cancelled_replay_stops(machine: SmallMachine) -> None:
    """A cancelled replay keeps the events already emitted and emits no more."""
    machine.do(replays.start, "g", 1, None, None)
    machine.do(replays.step, 1, 1)

    assert machine.do(replays.cancel, 1) is True
    assert machine.do(replays.cancel, 1) is False
    assert run(machine) == 0
    assert machine.do(replays.step, 1, ALL) == 0
    assert replayed(machine) == [1]
    assert rejection_code(machine.do(replays.cancel, 7)) == "unknown_replay"


def test_a_removed_group_ends_its_replays(machine: SmallMachine) -> None:
    """Removing a group deletes its replays, and their ids are not reused."""
    machine.do(replays.start, "g", 1, None, None)
    machine.do(groups.delete_group, "g")

    assert replays.listing(machine.connection) == []
    assert run(machine) == 0
    machine.do(groups.define, "g", ">", 1, "earliest", 1)
    assert machine.do(replays.start, "g", 1, None, None) == 2


def test_the_number_of_replays_is_bounded(machine: SmallMachine) -> None:
    """At REPLAYS_MAX, finished replays are evicted but running ones are not."""
    machine.do(replays.start, "g", 1, 1, None)
    run(machine)
    for _ in range(limits.REPLAYS_MAX):
        assert isinstance(machine.do(replays.start, "g", 1, None, None), int)

    assert listed(machine, "id")[0] == (2,)
    assert rejection_code(machine.do(replays.start, "g", 1, None, None)) == "limit_exceeded"


def test_a_replay_of_one_event_ends_at_once(machine: SmallMachine) -> None:
    """So the resends of one webhook owner cannot use up the replays, or evict a longer one."""
    machine._apply.version = replays.IMMEDIATE_SINCE
    longer = machine.do(replays.start, "g", 3, 4, {"pattern": "none"})
    run(machine)
    for _ in range(limits.REPLAYS_MAX + 1):
        assert isinstance(machine.do(replays.start, "g", 2, 2, None), int)
    assert replayed(machine) == [2] * (limits.REPLAYS_MAX + 1)
    assert listed(machine, "id")[0] == (longer,)
    assert listed(machine, "state") == [("done",)] * limits.REPLAYS_MAX


def test_a_deleted_original_resolves_to_none(machine: SmallMachine) -> None:
    """A replay event resolves to None if retention has deleted the original."""
    machine.do(replays.start, "g", 1, 1, None)
    run(machine)
    replay_event = log.event_at(machine.connection, 7)
    assert replay_event is not None
    machine.do(retention_rules.set_cap, 1)
    machine.do(retention.trim, 100)

    assert addressing.resolve(replay_event, lambda n: log.event_at(machine.connection, n)) is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("q", 1), "unknown_group"),
        (("g", 0), "malformed"),
        (("g", 5, 4), "malformed"),
        (("g", 1, 99), "malformed"),
        (("g", 1, None, []), "malformed"),
        (("g", 1, None, {"patern": ">"}), "malformed"),
        (("g", 1, None, {1: ">"}), "malformed"),
        (("g", 1, None, {"pattern": "a..b"}), "malformed"),
        (("g", 1, None, {"key": 5}), "malformed"),
        (("g", 1, None, {"rate_per_s": 0}), "malformed"),
    ],
)
def test_bad_arguments_change_nothing(machine: SmallMachine, arguments: Any, expected: str) -> None:
    """Invalid arguments are rejected and leave the state unchanged."""
    before = machine.dump()

    assert rejection_code(machine.do(replays.start, *arguments)) == expected
    assert machine.dump() == before


def test_an_unaddressed_event_resolves_to_itself() -> None:
    """An ordinary event has no recipient and resolves to itself."""
    machine = SmallMachine()
    machine.publish("k")
    event = log.event_at(machine.connection, 1)
    assert event is not None

    assert addressing.recipient(event) is None
    assert addressing.original_revision(event) is None
    assert addressing.resolve(event, lambda n: None) == (event, False, 0)


def test_a_missing_key_stays_missing() -> None:
    """An event without a key is replayed without one."""
    machine = SmallMachine()

    def emit(apply: Apply) -> int:
        return apply.emit("t", None, [b"", None, None], None)

    machine.do(emit)
    machine.do(groups.define, "g", ">", 1, "earliest", 1)
    machine.do(replays.start, "g", 1, None, None)
    run(machine)

    replay_event = log.event_at(machine.connection, 2)
    assert replay_event is not None
    assert replay_event.key is None


def test_a_step_decodes_only_matching_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A replay finds rare events in a few steps and decodes only those."""
    machine = SmallMachine()
    machine._apply.version = replays.SUMMARIES_SINCE
    machine.do(groups.define, "g", "orders.>", 1, "earliest", 1)
    for _ in range(30):
        machine.publish(*["k"] * 1_000, topic="other")
    wanted = machine.publish("k")
    read: list[int] = []
    event_at = Apply.event_at

    def counted(apply: Apply, revision: int) -> Any:
        read.append(revision)
        return event_at(apply, revision)

    monkeypatch.setattr(Apply, "event_at", counted)
    machine.do(replays.start, "g", 1)
    assert run(machine) == 1 + 30_000 // limits.REPLAY_SCAN_EVENTS_MAX
    assert read == [wanted]

"""Competing groups: leases, settling, lease expiry and the limits on a fetch."""

from typing import Any

import pytest

from pubsub import group_reads, groups, retention, retention_rules
from pubsub.consumer_groups import checkpoint, competing, dead_letters, group_control, membership
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import code
from tremula.events.event import GROUP_EVENT_REPLAYED
from tremula.groups import failures
from tremula.limits import events as limits
from tremula.values.rejection import Rejection

TTL = 100_000
LEASE = 30_000


def make(*keys: str, **options: Any) -> SmallMachine:
    """Create a competing group "g" with two members and one event for each key."""
    machine = SmallMachine()
    machine._apply.version = failures.REPORTED_SINCE
    machine.publish(*keys)
    define(machine, "g", **options)
    return machine


def define(machine: SmallMachine, name: str, pattern: str = "orders.>", **options: Any) -> None:
    settings = {"mode": "competing", **options}
    assert machine.do(groups.define, name, pattern, 1, "earliest", 1, settings) == 0
    for member in ("a", "b"):
        machine.do(membership.join, name, member, TTL)


def fetch(machine: SmallMachine, member: str = "a", events_max: int = 10, group: str = "g") -> Any:
    return machine.do(competing.fetch, group, member, events_max, 1_000_000)


def settle(machine: SmallMachine, *items: Any, effects: Any = (), member: str = "a") -> Any:
    rows = [list(item) for item in items]
    return machine.do(competing.settle, "g", member, rows, effects, meta=["svc"])


def state(machine: SmallMachine, group: str = "g") -> dict[str, Any]:
    description = group_reads.describe(machine.connection, group)
    assert description is not None
    found: dict[str, Any] = description["competing"]
    return found | {"floor": description["partitions"][0]["floor"]}


def test_members_share_the_events() -> None:
    """Each fetch leases events that no member has yet, under a new token."""
    machine = make("k", "k", "l")

    assert fetch(machine, "a", 2) == [1, LEASE, [[1, 1], [2, 1]]]
    assert fetch(machine, "b") == [2, LEASE, [[3, 1]]]
    assert fetch(machine, "b") == [0, 0, []]
    assert [row["events"] for row in state(machine)["leases"]] == [2, 1]


def test_the_floor_follows_completions() -> None:
    """The floor stays just below the first event that is not completed."""
    machine = make("k", "k", "l")
    fetch(machine)

    assert settle(machine, (1, 1, "ack", None), (3, 1, "ack", None)) == []
    assert state(machine)["floor"] == 1
    assert settle(machine, (2, 1, "ack", None)) == []
    assert state(machine)["floor"] == 3


@pytest.mark.parametrize(
    ("verdict", "argument"), [("ack", None), ("nack", None), ("extend", None), ("dead", "no")]
)
def test_a_settle_after_the_deadline_is_fenced(verdict: str, argument: Any) -> None:
    """A settle is fenced from the lease deadline on, even if the event was not leased again."""
    machine = make("k")
    fetch(machine)
    machine.elapsed_ms = LEASE
    before = machine.dump()

    assert settle(machine, (1, 1, verdict, argument))[0][:2] == [1, "fenced"]
    assert before == machine.dump()


def test_a_repeated_ack_is_fenced() -> None:
    """A repeated ack is fenced and does not apply its effects again."""
    machine = make("k")
    fetch(machine)
    ack, effects = (1, 1, "ack", None), [[1, [["put", ["x"]]]]]

    assert settle(machine, ack, effects=effects) == []
    assert [item[1] for item in settle(machine, ack, effects=effects)] == ["fenced"]
    assert machine.value("x") == 1


def test_only_the_lease_holder_can_settle() -> None:
    """A settle from another member, or with the wrong token, is fenced."""
    machine = make("k", "l")
    fetch(machine, "a")
    settle(machine, (1, 1, "nack", None))
    assert fetch(machine, "a") == [2, LEASE, [[1, 2]]]

    for member, token in (("b", 2), ("a", 1), ("a", 0), ("a", 3)):
        refused = settle(machine, (1, token, "ack", None), member=member)
        assert [item[1] for item in refused] == ["fenced"]
    assert settle(machine, (1, 2, "ack", None)) == []


def test_an_extension_never_shortens_a_lease() -> None:
    """An extension affects only its own event and never moves the deadline earlier."""
    machine = make("k", "l")
    fetch(machine)
    assert settle(machine, (1, 1, "extend", 50_000), (1, 1, "extend", 600)) == []
    machine.elapsed_ms = LEASE

    assert machine.do(competing.expire, LEASE) == 1
    assert settle(machine, (1, 1, "ack", None)) == []
    assert fetch(machine)[2] == [[2, 2]]


def test_the_last_backoff_value_repeats() -> None:
    """Redeliveries follow `backoff_ms` and repeat its last value until `max_deliveries`."""
    machine = make("k", backoff_ms=[100, 300], max_deliveries=4)
    for pause in (100, 300, 300):
        token, _, events = fetch(machine)
        settle(machine, (1, token, "nack", None))
        assert len(events) == 1
        machine.elapsed_ms += pause - 1
        assert fetch(machine) == [0, 0, []]
        machine.elapsed_ms += 1
    settle(machine, (1, fetch(machine)[0], "nack", [None, "boom"]))

    (letter,) = group_reads.dead_letters(machine.connection, "g")
    assert (letter["attempts"], letter["error"]) == (4, "boom")
    assert state(machine)["floor"] == 1


@pytest.mark.parametrize("way", ["ack", "ack with effects", "skip", "dead", "seek"])
def test_failure_history_is_removed_with_the_event(way: str) -> None:
    """An event's failure history moves to its dead letter, or is deleted when it is completed."""
    machine = make("k", backoff_ms=[0])
    fetch(machine)
    settle(machine, (1, 1, "nack", [0, "first"]))
    if way == "skip":
        assert machine.do(group_control.skip, "g", 1) is True
    elif way == "seek":
        assert not isinstance(machine.do(groups.seek, "g", 1), Rejection)
    else:
        fetch(machine)
        verdict = (1, 2, "dead", "second") if way == "dead" else (1, 2, "ack", None)
        effects = [[1, [["put", ["x"]]]]] if way == "ack with effects" else ()
        assert settle(machine, verdict, effects=effects) == []
    assert machine.connection.execute("SELECT count(*) FROM competing_failures").get == 0
    if way == "dead":
        shown = dead_letters.show(machine.connection, "g", 1)
        assert not isinstance(shown, Rejection)
        recorded = [(each["number"], each["error"]) for each in shown["failures"]]
        assert recorded == [(1, "first"), (2, "second")]
        machine.do(groups.delete_dead_letters, "g", [1])
    assert machine.connection.execute("SELECT count(*) FROM dead_letter_failures").get == 0


def test_leaving_releases_leases_immediately() -> None:
    """When a member leaves, its events are due immediately and the attempt is not counted."""
    machine = make("k", backoff_ms=[5_000])
    fetch(machine)

    machine.do(membership.leave, "a")

    assert fetch(machine, "b") == [2, LEASE, [[1, 1]]]


@pytest.mark.parametrize("again", [False, True])
def test_a_dead_member_counts_as_a_failed_attempt(again: bool) -> None:
    """Session expiry, or rejoining under the same name, counts as a failed attempt with backoff."""
    machine = make("k", backoff_ms=[5_000])
    fetch(machine)
    machine.do(membership.keepalive, "b")
    if again:
        machine.do(membership.join, "g", "a", TTL)
    else:
        machine.do(membership.join, "g", "b", 2 * TTL)
        settle(machine, (1, 1, "extend", 2 * TTL))
        machine.elapsed_ms = TTL
        assert machine.do(membership.expire, TTL) == 1

    assert fetch(machine, "b") == [0, 0, []]
    machine.elapsed_ms += 5_000
    assert fetch(machine, "b")[2] == [[1, 2]]


def test_only_current_members_can_fetch() -> None:
    """A fetch is rejected if the member has expired, never joined, or joined another group."""
    machine = make("k")
    machine.do(groups.define, "h", ">", 1, "latest", 1, {"mode": "competing"})
    machine.do(membership.join, "h", "c", 2 * TTL)
    machine.elapsed_ms = TTL

    for member in ("a", "c", "nobody", None, 7):
        assert code(machine.do(competing.fetch, "g", member, 1, 1)) == "unknown_member"


def test_leases_expire_in_slices() -> None:
    """One expire command releases a bounded number of events and returns the count."""
    count = 1_000  # in entries before version 10, after which the current lease is finished
    machine = make(*["k"] * (count + 1), max_in_flight=count * 2)
    fetch(machine, events_max=count - 1)
    fetch(machine, events_max=2)
    machine.elapsed_ms = LEASE
    assert competing.next_due(machine.connection) == LEASE

    assert machine.do(competing.expire, LEASE - 1) == 0
    assert [machine.do(competing.expire, LEASE + 1) for _ in range(2)] == [count + 1, 0]
    assert competing.next_due(machine.connection) is None


def test_a_gap_of_other_topics_is_crossed_in_bounded_steps() -> None:
    """A fetch that reaches its scan limit without a match still advances the cursor and floor."""
    machine = make("k")
    other = limits.FETCH_SCAN_EVENTS_MAX + 5
    machine.publish(*["k"] * other, topic="other")
    last = machine.publish("k")
    assert settle(machine, (1, fetch(machine, events_max=1)[0], "ack", None)) == []

    assert fetch(machine) == [0, 0, []]
    assert state(machine)["cursor"] == state(machine)["floor"] == 1 + limits.FETCH_SCAN_EVENTS_MAX
    assert fetch(machine)[2] == [[last, 1]]


def test_in_flight_events_are_bounded() -> None:
    """At `max_in_flight`, no more events are leased until one is settled."""
    machine = make(*["k"] * 5, max_in_flight=3)

    assert len(fetch(machine)[2]) == 3
    assert fetch(machine, "b") == [0, 0, []]
    standing = competing.fetch_state(machine.connection, "g")
    assert standing is not None
    assert (standing.may_lease, standing.cursor, standing.lease_due_ms) == (False, 3, LEASE)
    settle(machine, (2, 1, "ack", None))
    assert fetch(machine, "b")[2] == [[4, 1]]


def test_a_key_is_leased_to_one_member_at_a_time() -> None:
    """In an ordered group, an event waits for earlier events with the same key only."""
    machine = make("k", "k", "l", "k", ordered=True)

    assert fetch(machine)[2] == [[1, 1], [3, 1]]
    assert state(machine)["held"] == 2
    settle(machine, (1, 1, "nack", [1_000, None]))
    assert fetch(machine, "b") == [0, 0, []]
    machine.elapsed_ms = 1_000
    token, _, events = fetch(machine, "b")
    assert events == [[1, 2]]
    settle(machine, (1, token, "ack", None), member="b")
    token, _, events = fetch(machine, "b")
    assert events == [[2, 1]]
    settle(machine, (2, token, "dead", "no"), member="b")
    assert fetch(machine)[2] == [[4, 1]]


def test_events_without_a_key_are_ordered_by_topic() -> None:
    """Events without a key are ordered by topic, as in a partitioned group."""
    machine = make(None, None, ordered=True)  # type: ignore[arg-type]
    machine.publish(None, topic="orders.paid")  # type: ignore[arg-type]

    assert fetch(machine)[2] == [[1, 1], [3, 1]]


def test_a_skipped_held_event_does_not_block_its_key() -> None:
    """After a held event is skipped, the next one is delivered once the key's first is settled."""
    machine = make("k", "k", "k", ordered=True)
    fetch(machine)

    assert machine.do(group_control.skip, "g", 2) is True

    assert state(machine)["held"] == 1
    settle(machine, (1, 1, "ack", None))
    assert fetch(machine)[2] == [[3, 1]]
    assert state(machine)["held"] == 0


def test_an_ack_applies_effects_atomically() -> None:
    """An ack applies its event's effects atomically, and dead-letters the event if one fails."""
    machine = make("k", "l")
    fetch(machine)
    effects = [[1, [["put", ["x"]], ["put", ["y"]]]], [2, [["put", ["z"]], ["burn", []]]]]

    refused = settle(machine, (1, 1, "ack", None), (2, 1, "ack", None), effects=effects)

    assert refused == [[2, "refused", "burn is always refused"]]
    assert machine.metas[:2] == [["svc", 1, 1, 1]] * 2
    assert [machine.value(key) for key in "xyz"] == [1, 1, None]
    (letter,) = group_reads.dead_letters(machine.connection, "g")
    assert (letter["revision"], letter["attempts"]) == (2, 1)


def test_a_full_list_of_dead_letters_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the dead-letter list is full, a dead event keeps its error and holds back the floor."""
    monkeypatch.setattr("pubsub.group_state.competing_tables.DEAD_LETTERS_MAX", 1)
    machine = make("k", "l")
    fetch(machine)
    settle(machine, (1, 1, "dead", "one"), (2, 1, "dead", "two"))
    assert (state(machine)["dying"], state(machine)["floor"]) == (1, 1)

    assert fetch(machine) == [0, 0, []]
    machine.do(groups.delete_dead_letters, "g", [1])

    assert (state(machine)["dying"], state(machine)["floor"]) == (0, 2)
    (letter,) = group_reads.dead_letters(machine.connection, "g")
    assert (letter["revision"], letter["error"]) == (2, "two")


def test_a_replayed_event_goes_only_to_its_group() -> None:
    """A replayed event goes only to the group that it names, regardless of patterns."""
    machine = SmallMachine()
    define(machine, "g")
    define(machine, "h", ">")
    revision = machine.do(lambda apply: apply.emit(GROUP_EVENT_REPLAYED, "k", ["g", 1], None))

    assert fetch(machine)[2] == [[revision, 1]]
    assert fetch(machine, group="h") == [0, 0, []]


def test_a_deleted_event_is_not_redelivered() -> None:
    """If a retention cap deletes an event awaiting redelivery, the group continues without it."""
    machine = make("k", "l", ordered=True)
    machine.publish("k")
    token, _, _ = fetch(machine)
    settle(machine, (1, token, "nack", None), (2, token, "ack", None))
    machine.connection.execute("DELETE FROM event_batches WHERE first_revision = 1")

    assert fetch(machine) == [0, 0, []]
    assert fetch(machine)[2] == [[3, 1]]


def test_a_group_overtaken_by_retention_continues() -> None:
    """An unprotected group that retention has overtaken continues with the remaining events."""
    machine = SmallMachine()
    define(machine, "g", protected=False)
    for _ in range(4):
        machine.publish("k")
    machine.do(retention_rules.set_rule, "orders.>", None, 1)
    while machine.do(retention.trim, 10):
        assert machine.log_index < 100

    assert fetch(machine)[2] == [[4, 1]]
    assert settle(machine, (4, 1, "ack", None)) == []
    assert state(machine)["floor"] == 4


def test_members_own_no_partition() -> None:
    """A competing group assigns no partitions and accepts no checkpoints."""
    machine = make("k")

    assert group_reads.assignments(machine.connection, "a") == []
    item = [0, 0, 1, [], False, 1, []]
    assert code(machine.do(checkpoint.checkpoint, "g", "a", [item], [])) == "fenced"


def test_seek_ends_every_lease() -> None:
    """A seek ends all leases and clears waiting and held events, so that they are read again."""
    machine = make("k", "k", "l", ordered=True)
    fetch(machine)
    settle(machine, (3, 1, "nack", [9_000, None]))

    assert machine.do(groups.seek, "g", 2) == 1

    assert settle(machine, (1, 1, "ack", None))[0][1] == "fenced"
    assert fetch(machine) == [2, LEASE, [[2, 1], [3, 1]]]


def test_a_removed_group_leaves_nothing() -> None:
    """Removing a group deletes its leases, keys and settings."""
    machine = make("k", "k", "l", ordered=True)
    fetch(machine)
    settle(machine, (3, 1, "nack", [9_000, None]))
    machine.do(group_control.pause, "g")

    assert machine.do(groups.delete_group, "g") is True

    kept = {table for table, rows in machine.dump() if rows}
    assert kept == {"event_batches", "group_state", "group_sessions"}


@pytest.mark.parametrize(
    ("operation", "arguments", "expected"),
    [
        (competing.fetch, ("nowhere", "a", 1, 1), "unknown_group"),
        (competing.fetch, (None, "a", 1, 1), "unknown_group"),
        (competing.fetch, ("p", "a", 1, 1), "wrong_mode"),
        (competing.fetch, ("g", "a", 0, 1), "malformed"),
        (competing.fetch, ("g", "a", limits.FETCH_EVENTS_MAX + 1, 1), "malformed"),
        (competing.fetch, ("g", "a", 1, 0), "malformed"),
        (competing.fetch, ("g", "a", 1, True), "malformed"),
        (competing.settle, ("nowhere", "a", [], []), "unknown_group"),
        (competing.settle, ("p", "a", [], []), "wrong_mode"),
        (competing.settle, ("g", "a", None, []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]] * 1_001, []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack"]], []), "malformed"),
        (competing.settle, ("g", "a", [["1", 1, "ack", None]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, -1, "ack", None]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ok", None]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, ["ack"], None]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", 1]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "nack", 5]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "nack", [-1, None]]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "nack", [None, 5]]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "extend", 1]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "dead", None]], []), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]], None), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]], [[1]]), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]], [[2, []]]), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "nack", None]], [[1, []]]), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]], [[1, []], [1, []]]), "malformed"),
        (competing.settle, ("g", "a", [[1, 1, "ack", None]], [[[], []]]), "malformed"),
        (competing.expire, (-1,), "malformed"),
        (membership.rebalance, ("now",), "malformed"),
    ],
)
def test_bad_input_changes_nothing(operation: Any, arguments: Any, expected: str) -> None:
    """Invalid input is rejected with an error code before anything is written."""
    machine = make("k", "l")
    machine.do(groups.define, "p", ">", 1, "latest", 1)
    fetch(machine)
    before = machine.dump()

    assert code(machine.do(operation, *arguments)) == expected
    assert before == machine.dump()


def test_a_settle_from_a_non_string_member_is_fenced() -> None:
    """A settle from a member that is not a string is fenced."""
    machine = make("k")
    fetch(machine)

    assert settle(machine, (1, 1, "ack", None), member=7)[0][1] == "fenced"  # type: ignore[arg-type]


def test_disabling_ordering_affects_only_new_events() -> None:
    """After ordering is disabled, held events keep their order and new events are unordered."""
    machine = make("k", "k", ordered=True)
    fetch(machine)
    options = {"mode": "competing"}
    assert machine.do(groups.define, "g", "orders.>", 1, "latest", 2, options) == 0
    machine.publish("k")

    assert fetch(machine, "b")[2] == [[3, 1]]
    settle(machine, (1, 1, "ack", None))
    assert fetch(machine, "b")[2] == [[2, 1]]


@pytest.mark.parametrize("member", ["a", "b"])
def test_an_ack_is_a_settle_with_plain_acks(member: str) -> None:
    """Both have the same result and leave the same state, also for wrong tokens and members."""
    leases = [[1, [2, 1, 5]], [2, [4]], [9, [3]]]
    acked, settled = machines = [make("k", "l", "m", "n", "o", "k", ordered=True) for _ in "ab"]
    for machine in machines:
        fetch(machine, events_max=3)
        fetch(machine)
    items = [(each, token, "ack", None) for token, revisions in leases for each in revisions]

    refused = acked.do(competing.ack, "g", member, leases)
    assert refused == settle(settled, *items, member=member)
    assert [item[0] for item in refused] == ([5, 3] if member == "a" else [2, 1, 5, 4, 3])
    assert acked.dump() == settled.dump()


@pytest.mark.parametrize(
    "leases",
    [
        None, [], [1], [[1]], [[1, 1]], [[1, []]], [[-1, [1]]], [["1", [1]]], [[1, [1, True]]],
        [[1, [1, [2]]]], [[1, [1, -2]]], [[1, [1, 1]]], [[1, [1]], [2, [1]]],
        [[1, list(range(limits.SETTLE_ITEMS_MAX))], [2, [5_000]]],
    ],
)  # fmt: skip
def test_a_malformed_ack_changes_nothing(leases: Any) -> None:
    """Not even its valid part is applied."""
    machine = make("k", "l")
    fetch(machine)
    before = machine.dump()

    assert code(machine.do(competing.ack, "g", "a", leases)) == "malformed"
    assert machine.dump() == before

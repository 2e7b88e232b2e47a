"""Retention: rules and their precedence, protected groups, the cap and compaction notices."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import groups, log, retention, retention_rules
from pubsub.apply import Apply
from pubsub.log import Compacted
from tests.pubsub.small_machine import SmallMachine
from tests.rejections import rejection_code
from tremula.events.event import Event
from tremula.events.topics import Pattern, specificity
from tremula.limits import events as limits
from tremula.values.rejection import Rejection

ALL = 1_000
TOPICS = ("logs.a", "logs.b", "orders.a", "x")
PATTERNS = (">", "logs.>", "logs.*", "logs.a", "*.a", "orders.a", "*", "y.>")


@pytest.fixture
def machine() -> SmallMachine:
    """Create a state machine without retention rules."""
    return SmallMachine()


def publish(machine: SmallMachine, topic: str, *sizes: int) -> int:
    """Publish one entry with an event for each payload size."""

    def emit(apply: Apply) -> int:
        revisions = [apply.emit(topic, "k", [b"x" * size, None, None], None) for size in sizes]
        return revisions[0]

    return int(machine.do(emit))


def settle(machine: SmallMachine, batches_max: int = ALL) -> int:
    """Trim as the leader does until nothing is due, and return the number of slices."""
    slices = 0
    while retention.is_due(machine.connection, machine.wall_ms):
        assert isinstance(machine.do(retention.trim, batches_max), int)
        slices += 1
        assert slices < 1_000, "a slice that is due gets on"
    return slices


def events(machine: SmallMachine) -> list[Event]:
    return log.read(machine.connection, 1, 1_000_000, 1 << 30)


def revisions(machine: SmallMachine) -> list[int]:
    return [event.revision for event in events(machine)]


class Model:
    """A naive model of retention that keeps lists and rescans them from the start each time."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.gone: list[Event] = []
        self.rules: dict[str, tuple[int | None, int | None, int | None]] = {}
        self.cap: tuple[int | None, int | None] = (None, None)
        self.floors: dict[str, tuple[str, int, bool]] = {}  # group -> pattern, floor, protected
        self.last = 0

    def rule_of(self, event: Event) -> str | None:
        matching = [rule for rule in self.rules if Pattern(rule).matches(event.topic)]
        return min(matching, key=specificity, default=None)

    def settle(self, wall_ms: int) -> None:
        for rule, (age, count, size) in self.rules.items():
            limit = self.last - 1
            for pattern, floor, protected in self.floors.values():
                # Test for overlap by brute force, with enough topics to cover these patterns.
                everything = [*TOPICS, "y.z", "q", "a", "z.a", "logs.z", "logs.z.z", "q.q.q", "y.a"]
                both = (Pattern(pattern).matches, Pattern(rule).matches)
                addressed = Pattern(rule).matches("hooks.group.event_replayed")
                if protected and (addressed or any(all(m(t) for m in both) for t in everything)):
                    limit = min(limit, floor)
            matching = [event for event in self.events if self.rule_of(event) == rule]
            self._trim(matching, limit, age, count, size, wall_ms)
        self._trim(list(self.events), self.last - 1, None, *self.cap, wall_ms)

    def _trim(
        self,
        matching: list[Event],
        limit: int,
        age: int | None,
        count: int | None,
        size: int | None,
        wall_ms: int,
    ) -> None:
        while matching and matching[0].revision <= limit:
            oldest = matching[0]
            exceeds_limit = (count is not None and len(matching) > count) or (
                size is not None and sum(event.size_bytes for event in matching) > size
            )
            if not exceeds_limit and (age is None or oldest.wall_ms + age > wall_ms):
                return
            matching.pop(0)
            self.events.remove(oldest)
            self.gone.append(oldest)


topics, patterns = st.sampled_from(TOPICS), st.sampled_from(PATTERNS)
bound = st.none() | st.integers(1, 6)
size = st.none() | st.integers(1, 120)
steps = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), topics, st.lists(st.integers(0, 9), min_size=1, max_size=4)),
        st.tuples(st.just("wait"), st.integers(1, 30)),
        st.tuples(st.just("set"), patterns, st.none() | st.integers(1, 40), bound, size),
        st.tuples(st.just("delete"), patterns),
        st.tuples(st.just("group"), st.sampled_from("gh"), patterns, st.booleans()),
        st.tuples(st.just("seek"), st.sampled_from("gh"), st.integers(1, 40)),
        st.tuples(st.just("settle"), st.integers(1, 5)),
    ),
    max_size=40,
)  # fmt: skip


@pytest.mark.slow
@given(steps, st.none() | st.tuples(st.integers(1, 12), size))
def test_retention_matches_a_naive_model(
    steps: list[Any], cap: tuple[int, int | None] | None
) -> None:
    """With random rules, groups and a cap, events, counts and compaction notices match the
    model."""
    machine, model = SmallMachine(), Model()
    if cap is not None:
        assert machine.do(retention_rules.set_cap, *cap) is True
        model.cap = cap
    for step in [*steps, ("settle", ALL)]:
        _do(machine, model, step, cap is not None)
    assert retention.is_due(machine.connection, machine.wall_ms) is False
    _check_counts(machine, model)
    for pattern in (*PATTERNS, *TOPICS):
        for start in range(1, model.last + 2):
            _check_compaction_notice(machine, model, pattern, start)


def _do(machine: SmallMachine, model: Model, step: Any, capped: bool) -> None:
    match step:
        case ("publish", topic, sizes):
            publish(machine, topic, *sizes)
            _follow(machine, model)
        case ("wait", ms):
            machine.wall_ms += ms
        case ("set", pattern, *bounds):
            # The model trims all at once, so finish trimming before the rules change.
            _settle(machine, model, ALL)
            machine.do(retention_rules.set_rule, pattern, *bounds)
            model.rules[pattern] = tuple(bounds)
            model.rules = {rule: model.rules[rule] for rule in sorted(model.rules, key=specificity)}
        case ("delete", pattern):
            _settle(machine, model, ALL)
            result = machine.do(retention_rules.delete_rule, pattern)
            assert (result is True) == (pattern in model.rules)
            model.rules.pop(pattern, None)
        case ("group", name, pattern, protected):
            if name not in model.floors:
                options = {"protected": protected}
                floor = machine.do(groups.define, name, pattern, 1, "latest", 1, options)
                model.floors[name] = (pattern, floor, protected)
        case ("seek", name, start):
            if name in model.floors:
                _settle(machine, model, ALL)
                floor = machine.do(groups.seek, name, start)
                if not isinstance(floor, Rejection):
                    pattern, _, protected = model.floors[name]
                    model.floors[name] = (pattern, floor, protected)
        case ("settle", batches_max):
            _settle(machine, model, ALL if capped else batches_max)


def _settle(machine: SmallMachine, model: Model, batches_max: int) -> None:
    while retention.is_due(machine.connection, machine.wall_ms):
        settle(machine, batches_max)
        _follow(machine, model)  # the cap may have emitted an event
        model.settle(machine.wall_ms)
        assert revisions(machine) == [event.revision for event in model.events]
    model.settle(machine.wall_ms)
    assert revisions(machine) == [event.revision for event in model.events]


def _follow(machine: SmallMachine, model: Model) -> None:
    model.events += log.read(machine.connection, model.last + 1, ALL, 1 << 30)
    model.last = machine.revision


def _check_counts(machine: SmallMachine, model: Model) -> None:
    for rule in retention_rules.listing(machine.connection):
        if rule["events"] is not None:
            pattern = rule["pattern"]
            matching = [e for e in model.events if pattern is None or model.rule_of(e) == pattern]
            assert rule["events"] == len(matching)
            assert rule["bytes"] == sum(event.size_bytes for event in matching)


def _check_compaction_notice(machine: SmallMachine, model: Model, pattern: str, start: int) -> None:
    missed = [
        event.revision
        for event in model.gone
        if event.revision >= start and Pattern(pattern).matches(event.topic)
    ]
    compacted = retention.compacted(machine.connection, pattern, start)
    if missed:
        assert compacted is not None
        assert compacted.first_revision > max(missed)
    elif all(event.revision < start for event in model.gone):
        assert compacted is None


@pytest.mark.slow
@given(
    st.lists(st.from_regex(r"([ab*]\.){0,3}[ab*>]", fullmatch=True), unique=True, max_size=12),
    st.from_regex(r"([abc]\.){0,4}[abc]", fullmatch=True),
)
def test_a_topic_belongs_to_its_most_specific_rule(patterns: list[str], topic: str) -> None:
    """Matching all rules at once gives the same rule as trying them in order."""
    rules = [
        retention_rules.RetentionRow(each, 1, None, None)
        for each in sorted(patterns, key=specificity)
    ]
    expected = next((rule for rule in rules if rule.matches(topic)), None)
    assert retention._RuleMatcher(rules).rule_of(topic) is expected


def test_the_newest_event_stays(machine: SmallMachine) -> None:
    """The newest event is never deleted, because the next revision is derived from it."""
    machine.do(retention_rules.set_rule, ">", 1, 1)
    publish(machine, "x", 1, 1, 1)
    machine.wall_ms += 1_000

    settle(machine)

    assert revisions(machine) == [3]
    assert log.last_revision(machine.connection) == 3


def test_one_trim_is_bounded_in_batches(machine: SmallMachine) -> None:
    """One trim command scans a limited number of batches, and the next one continues from there."""
    for _ in range(10):
        publish(machine, "x", 1)
    machine.do(retention_rules.set_rule, "x", None, 1)

    assert [machine.do(retention.trim, 3) for _ in range(4)] == [2, 3, 3, 1]
    assert revisions(machine) == [10]


def test_one_trim_is_bounded_in_bytes(
    machine: SmallMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trim command stops at RETENTION_SLICE_BYTES_MAX, however many batches it may scan."""
    monkeypatch.setattr(retention, "RETENTION_SLICE_BYTES_MAX", 2_500)
    for _ in range(6):
        publish(machine, "x", 1_000)
    machine.do(retention_rules.set_rule, "x", 1)
    machine.wall_ms += 10

    assert machine.do(retention.trim, ALL) == 2
    assert settle(machine) == 2


def test_an_idle_log_is_left_alone(machine: SmallMachine) -> None:
    """No trim is due while nothing changes, even if a group is holding back expired events."""
    publish(machine, "x", 1, 1)
    machine.do(groups.define, "g", "x", 1, "earliest", 1)
    machine.do(retention_rules.set_rule, "x", 10, 1)
    machine.wall_ms += 100
    settle(machine)

    assert revisions(machine) == [1, 2]
    assert not retention.is_due(machine.connection, machine.wall_ms + 1_000_000)


def test_retention_follows_a_protected_group(machine: SmallMachine) -> None:
    """Only the events that a protected group has passed are deleted."""
    publish(machine, "x", 1, 1, 1, 1)
    machine.do(groups.define, "g", "x", 1, "earliest", 1)
    machine.do(retention_rules.set_rule, ">", 10)
    machine.wall_ms += 100
    machine.do(groups.seek, "g", 3)

    settle(machine)

    assert revisions(machine) == [3, 4]
    listed = retention_rules.listing(machine.connection)[0]
    assert (listed["holder"], listed["holder_floor"], listed["trimmed_to"]) == ("g", 2, 2)


def test_other_groups_hold_nothing(machine: SmallMachine) -> None:
    """Groups that are unprotected or read other topics do not hold back retention."""
    publish(machine, "x", 1, 1, 1)
    machine.do(groups.define, "g", "y.>", 1, "earliest", 1)
    machine.do(groups.define, "h", "x", 1, "earliest", 1, {"protected": False})
    machine.do(retention_rules.set_rule, "x", None, 1)

    settle(machine)

    assert revisions(machine) == [3]


def test_protected_groups_hold_addressed_events(machine: SmallMachine) -> None:
    """A protected group holds back replay events even though its pattern does not match them."""
    publish(machine, "hooks.group.event_replayed", 1, 1)
    machine.do(groups.define, "g", "orders.>", 1, "earliest", 1)
    machine.do(retention_rules.set_rule, "hooks.group.*", None, 1)

    settle(machine)

    assert revisions(machine) == [1, 2]


def test_the_cap_overrides_groups_and_reports_it_once(machine: SmallMachine) -> None:
    """The cap overrides groups and reports those that lost events, once until they catch up."""
    machine.do(groups.define, "g", "x", 1, "earliest", 1)
    machine.do(groups.define, "h", "y", 1, "earliest", 1)
    machine.do(retention_rules.set_cap, 3)
    cap_events: Callable[[], list[tuple[int, Any]]] = lambda: [  # noqa: E731
        (event.revision, event.data)
        for event in events(machine)
        if event.topic == "hooks.system.retention_capped"
    ]
    publish(machine, "x", 1, 1, 1, 1, 1)
    settle(machine)
    assert cap_events() == [(6, (3, ("g",)))]
    assert revisions(machine) == [4, 5, 6]

    publish(machine, "x", 1)
    settle(machine)
    assert cap_events() == [(6, (3, ("g",)))]  # already reported

    machine.do(groups.seek, "g", 7)
    publish(machine, "x", 1, 1, 1, 1)
    settle(machine)
    assert cap_events() == [(12, (9, ("g",)))]


def test_a_cap_can_be_removed(machine: SmallMachine) -> None:
    """Setting both limits to None removes the cap."""
    machine.do(retention_rules.set_cap, 1)
    assert machine.do(retention_rules.set_cap, None) is True
    publish(machine, "x", 1, 1)

    assert settle(machine) == 0
    assert retention_rules.listing(machine.connection) == []


def test_a_rule_without_limits_keeps_events_forever(machine: SmallMachine) -> None:
    """A rule without limits exempts its topics from less specific rules."""
    publish(machine, "logs.audit", 1)
    publish(machine, "logs.debug", 1)
    publish(machine, "x", 1)
    machine.do(retention_rules.set_rule, "logs.audit", None)
    machine.do(retention_rules.set_rule, "logs.>", None, None, 1)
    settle(machine)

    assert revisions(machine) == [1, 3]
    assert retention.compacted(machine.connection, "logs.audit", 1) is None
    assert retention.compacted(machine.connection, "logs.debug", 1) == Compacted(3)
    assert retention.compacted(machine.connection, "logs.debug", 3) is None


def test_a_new_rule_does_not_hide_earlier_deletions(machine: SmallMachine) -> None:
    """Readers are still notified of earlier deletions after a new rule protects the topic."""
    publish(machine, "logs.audit", 1, 1, 1)
    machine.do(retention_rules.set_rule, "logs.>", None, 1)
    settle(machine)
    machine.do(retention_rules.delete_rule, "logs.>")
    machine.do(retention_rules.set_rule, "logs.audit", None)

    assert retention.compacted(machine.connection, "logs.audit", 1) == Compacted(3)


def test_the_trim_history_is_bounded(
    machine: SmallMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The trim history is bounded, and its oldest rows are then reported for all topics."""
    monkeypatch.setattr(retention_rules, "RETENTION_TRIMS_MAX", 3)
    for number in range(6):
        retention_rules.record_trim(machine.connection, f"t{number}", number + 1)

    count = machine.connection.execute("SELECT count(*) FROM retention_trims").get
    assert count == 3
    compacted = [retention.compacted(machine.connection, f"t{number}", 1) for number in range(6)]
    assert all(compacted)
    assert compacted[5] == Compacted(7)


def test_rules_are_bounded(machine: SmallMachine) -> None:
    """At the rule limit, which excludes the cap, new rules are rejected but updates succeed."""
    machine.do(retention_rules.set_cap, 5)
    for number in range(limits.RETENTION_RULES_MAX):
        assert machine.do(retention_rules.set_rule, f"t{number}", 5) is True

    assert rejection_code(machine.do(retention_rules.set_rule, "new", 5)) == "limit_exceeded"
    assert machine.do(retention_rules.set_rule, "t0", 6) is False


@pytest.mark.parametrize(
    ("operation", "arguments", "expected"),
    [
        (retention_rules.set_rule, ("a..b", 1), "malformed"),
        (retention_rules.set_rule, ("", 1), "malformed"),
        (retention_rules.set_rule, ("a", 0), "malformed"),
        (retention_rules.set_rule, ("a", None, "5"), "malformed"),
        (retention_rules.set_rule, ("a", None, None, True), "malformed"),
        (retention_rules.set_cap, (0,), "malformed"),
        (retention_rules.set_cap, (None, -1), "malformed"),
        (retention_rules.delete_rule, ("",), "unknown_rule"),
        (retention_rules.delete_rule, (5,), "malformed"),
        (retention.trim, (0,), "malformed"),
        (retention.trim, (None,), "malformed"),
    ],
)
def test_bad_arguments_change_nothing(
    machine: SmallMachine, operation: Any, arguments: Any, expected: str
) -> None:
    """Invalid arguments are rejected and leave the state unchanged."""
    machine.do(retention_rules.set_cap, 5)
    before = machine.dump()

    assert rejection_code(machine.do(operation, *arguments)) == expected
    assert machine.dump() == before


def test_a_misspelt_rule_gets_a_suggestion(machine: SmallMachine) -> None:
    """The error for an unknown rule suggests the closest existing pattern."""
    machine.do(retention_rules.set_rule, "orders.>", 5)

    result = machine.do(retention_rules.delete_rule, "order.>")

    assert result == Rejection(
        "unknown_rule", 'there is no retention rule "order.>"; did you mean "orders.>"?'
    )


def test_an_entry_reports_the_revision_it_trimmed_to(machine: SmallMachine) -> None:
    """`Apply.trimmed_to` holds the newest deleted revision, only in the entry that deleted it."""
    publish(machine, "x", 1, 1, 1)
    machine.do(retention_rules.set_rule, "x", None, 1)
    seen: list[int] = []

    def trim(apply: Apply) -> None:
        retention.trim(apply, ALL)
        seen.append(apply.trimmed_to)

    machine.do(trim)
    machine.do(trim)

    assert seen == [2, 0]

"""The `hooks.hook.executed` and `hooks.hook.failed` events that a checkpoint emits or omits."""

from typing import Any

import pytest

from cluster.core.machine import operations
from cluster.core.machine.operations import REGULAR
from pubsub import group_reads
from pubsub.consumer_groups import group_control
from pubsub.group_state.group_tables import truncate_error
from tests.harness.entries import Driver
from tremula.limits.events import EFFECT_HOPS_MAX, ERROR_BYTES_MAX, EXECUTED_MAX, SKIPPED_MAX
from tremula.values.rejection import Rejection

MEMBER = "a/2f"
REFUSED = ["put", ["guarded", b"", None, 99]]


class Handler:
    """A handler with one partition, on node `a` by default, that submits checkpoints."""

    def __init__(
        self, driver: Driver, group: str = "hook.audit", pattern: str = ">", member: str = MEMBER
    ) -> None:
        self.driver, self.group, self.member = driver, group, member
        driver.do("group.define", group, pattern, 1, "earliest", 0)
        driver.do("group.join", group, member, 60_000)
        (assignment,) = [
            each
            for each in group_reads.assignments(driver.connection, member)
            if each.group == group
        ]
        self.token = assignment.token

    def arguments(
        self,
        floor: int,
        dead: list[Any] | None = None,
        skipped: list[Any] | None = None,
        effects: list[Any] | None = None,
        executed: list[Any] | None = None,
    ) -> list[Any]:
        row: list[Any] = [0, self.token, floor, [], False, 1, dead or []]
        if skipped is not None or executed is not None:
            row.append(skipped or [])
        if executed is not None:
            row.append(executed)
        return [self.group, self.member, [row], effects or []]

    def checkpoint(self, *arguments: Any, **named: Any) -> Any:
        return self.driver.do(
            "group.checkpoint", *self.arguments(*arguments, **named), actor="hooks@a"
        )

    def dead_letters(self) -> list[int]:
        """Return the revisions of the handler's dead letters."""
        return [
            row["revision"] for row in group_reads.dead_letters(self.driver.connection, self.group)
        ]


def failed(driver: Driver) -> list[tuple[Any, ...]]:
    """Return the data of all `hooks.hook.failed` events."""
    return [event.data for event in driver.events() if event.topic == "hooks.hook.failed"]


def executed(driver: Driver) -> list[tuple[Any, ...]]:
    """Return the data of all `hooks.hook.executed` events."""
    return [event.data for event in driver.events() if event.topic == "hooks.hook.executed"]


def test_execution_is_reported_and_linked_to_its_event() -> None:
    """An `executed` event follows the effects in the same log entry, once per event or batch."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"", actor="alice", meta=["corr", None, 3])
    driver.do("publish_batch", [["orders.created", "k", b""]] * 3)
    handler = Handler(driver)
    effects = [[0, 1, [["put", ["seen", b""]]]]]
    executions = [[4, 1, 9, 3], [1, 2, 7, 1]]
    assert handler.checkpoint(4, effects=effects, executed=executions) == []
    assert executed(driver) == [
        ("audit", 1, "orders.created", "k", 2, 1, "a", 7),
        ("audit", 4, "orders.created", "k", 1, 3, "a", 9),
    ]
    effect, event, _ = driver.events(5)
    assert (effect.topic, effect.log_index) == ("hooks.kv.write_committed", event.log_index)
    assert (event.key, event.actor, event.causation_id) == (None, "hooks@a", 1)
    assert (event.correlation_id, event.hops) == ("corr", 3)


def test_repeated_or_rejected_checkpoint_reports_no_execution() -> None:
    """An execution is reported exactly once, by the checkpoint that first completes the event."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 2)
    handler = Handler(driver)
    handler.token -= 1
    refused = handler.checkpoint(1, executed=[[1, 1, 5, 1]])
    assert isinstance(refused, Rejection)
    handler.token += 1
    assert executed(driver) == []
    for floor, executions in (
        (1, [[1, 1, 5, 1]]),
        (1, [[1, 1, 5, 1]]),
        (2, [[1, 1, 5, 1], [2, 1, 5, 1]]),
    ):
        assert handler.checkpoint(floor, executed=executions) == []
    assert [data[1] for data in executed(driver)] == [1, 2]


def test_event_with_rejected_effects_is_not_reported_as_executed() -> None:
    """If the effects of a batch are rejected, each of its events is reported as failed instead."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 3)
    handler = Handler(driver)
    executions = [[2, 1, 5, 2], [3, 1, 5, 1]]
    assert len(handler.checkpoint(3, effects=[[0, 2, [REFUSED], [1]]], executed=executions)) == 2
    assert [data[1] for data in executed(driver)] == [3]
    assert [data[1] for data in failed(driver)] == [1, 2]


def test_executions_of_hook_events_are_not_reported() -> None:
    """Handling a `hooks.hook.*` event emits no `executed` event, as that could loop forever."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    handler.checkpoint(1, executed=[[1, 1, 5, 1]])
    assert driver.events(2)[0].topic == "hooks.hook.executed"
    handler.checkpoint(2, executed=[[2, 1, 5, 1]])
    assert driver.machine.revision == 2
    revision, _ = driver.do("hook.trigger", "hooks.hook.executed", "k", b"{}")
    handler.checkpoint(revision, executed=[[revision, 1, 5, 1]])
    assert driver.machine.revision == revision


def test_loop_through_executed_events_stops_at_the_hop_limit() -> None:
    """A loop in which each `executed` event makes another handler publish ends at the hop limit."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    reporter, responder = (
        Handler(driver, "hook.reports"),
        Handler(driver, "hook.answers", member="b/1"),
    )
    rounds = 0
    while True:
        revision = driver.machine.revision
        if driver.events(revision)[0].topic == "orders.created":
            reporter.checkpoint(revision, executed=[[revision, 1, 5, 1]])
            assert driver.machine.revision == revision + 1
            continue
        again = [["publish", ["orders.created", "k", b""]]]
        if responder.checkpoint(revision, effects=[[0, revision, again]]):
            break
        rounds += 1
    assert rounds == EFFECT_HOPS_MAX


def test_dead_letter_is_reported_and_linked_to_its_event() -> None:
    """A dead letter emits a `failed` event with the original event, the node and the causation."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"", actor="alice", meta=["corr", None, 3])
    handler = Handler(driver)
    assert handler.checkpoint(1, [[1, 4, "it broke"]]) == []
    assert failed(driver) == [
        ("audit", 1, "orders.created", "k", 4, "it broke", "a", "dead_letter"),
    ]
    (event,) = driver.events(2)
    assert (event.key, event.actor) == (None, "hooks@a")
    assert (event.correlation_id, event.causation_id, event.hops) == ("corr", 1, 3)
    assert handler.dead_letters() == [1]


def test_skipped_event_is_reported_but_not_dead_lettered() -> None:
    """A skipped event emits a `failed` event and counts as completed, not as a dead letter."""
    driver = Driver()
    driver.do("put", "key", b"value")
    handler = Handler(driver)
    assert handler.checkpoint(1, skipped=[[1, 2, "e" * 9_000]]) == []
    error = truncate_error("e" * 9_000)
    assert len(error) == ERROR_BYTES_MAX
    assert failed(driver) == [
        ("audit", 1, "hooks.kv.write_committed", "key", 2, error, "a", "skipped")
    ]
    assert handler.dead_letters() == []
    described = group_reads.describe(driver.connection, "hook.audit")
    assert described is not None
    assert (described["completed"], described["dead"]) == (1, 0)


def test_rejected_effects_are_reported_with_the_reason() -> None:
    """When a batch's effects are rejected, each of its events is dead-lettered with the reason."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 4)
    handler = Handler(driver)
    effects = [[0, 2, [REFUSED], [1, 3]], [0, 4, [["put", ["seen", b""]]]]]
    refused = handler.checkpoint(4, effects=effects)
    assert [row[:3] for row in refused] == [
        [0, revision, "revision_mismatch"] for revision in (2, 1, 3)
    ]
    assert handler.dead_letters() == [1, 2, 3]
    assert [data[1] for data in failed(driver)] == [1, 2, 3]
    assert failed(driver)[0][4:] == (
        1, 'effects refused: revision_mismatch: key "guarded" is at revision 0, expected 99', "a",
        "dead_letter",
    )  # fmt: skip
    assert driver.machine.get("seen") is not None


def test_batch_with_applied_effects_has_no_dead_letters() -> None:
    """When a batch's effects are applied, all of its events complete without a failure."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 2)
    handler = Handler(driver)
    assert handler.checkpoint(2, effects=[[0, 2, [["put", ["seen", b""]]], [1]]]) == []
    assert handler.dead_letters() == []
    assert failed(driver) == []


def test_repeated_checkpoint_reports_no_failure_twice() -> None:
    """A repeated checkpoint reports no dead letter, skipped event or rejected effect again."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 3)
    handler = Handler(driver)
    given = {"dead": [[1, 1, "x"]], "skipped": [[2, 1, "y"]], "effects": [[0, 3, [REFUSED]]]}
    assert len(handler.checkpoint(3, **given)) == 1
    before = failed(driver)
    assert [data[1] for data in before] == [1, 2, 3]
    assert handler.checkpoint(3, **given) == []
    assert failed(driver) == before


def test_failures_on_hook_events_are_not_reported() -> None:
    """Failing on a `hooks.hook.*` event emits no `failed` event, as that could loop forever."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    handler.checkpoint(1, [[1, 1, "x"]])
    assert driver.machine.revision == 2
    handler.checkpoint(2, [[2, 1, "x"]])
    assert handler.dead_letters() == [1, 2]
    assert driver.machine.revision == 2


@pytest.mark.parametrize(
    ("topic", "says"),
    [("orders.created", 1), ("hooks.hook.failed", 0), ("hooks.kv.ttl_expired", 1)],
)
def test_triggered_event_is_reported_under_the_imitated_topic(topic: str, says: int) -> None:
    """For a triggered event, the imitated topic decides whether and how a failure is reported."""
    driver = Driver()
    handler = Handler(driver)
    revision, names = driver.do("hook.trigger", topic, "k", b"{}")
    assert names == ["audit"]
    handler.checkpoint(revision, [[revision, 1, "x"]])
    expected = ("audit", revision, topic, "k", 1, "x", "a", "dead_letter")
    assert failed(driver) == [expected] * says


def test_redriven_event_is_reported_under_the_original_topic() -> None:
    """A redriven event that fails again is reported with its original topic and new revision."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    handler.checkpoint(1, [[1, 1, "x"]])
    ((_, again),) = driver.do("dlq.redrive", "hook.audit", [1])
    handler.checkpoint(again, [[again, 1, "y"]])
    assert failed(driver)[1][:4] == ("audit", again, "orders.created", "k")


def test_failure_on_another_handlers_redrive_reports_the_redrive_event() -> None:
    """A failure on another handler's redrive is reported with the redrive event's topic."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    Handler(driver).checkpoint(1, [[1, 1, "x"]])
    ((_, again),) = driver.do("dlq.redrive", "hook.audit", [1])
    Handler(driver, "hook.watcher").checkpoint(again, [[again, 1, "y"]])
    fact = "hooks.group.event_redriven"
    assert failed(driver)[1][:4] == ("watcher", again, fact, "k")


def test_failure_on_a_trimmed_event_is_not_reported() -> None:
    """A failure on a trimmed event is not reported, because it might have been a hook event."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    group_control.protect(driver.machine._apply, "hook.audit", False)
    driver.do("retention.cap", 1, None)
    driver.do("publish", "orders.created", "k", b"")
    driver.do("retention.trim", 100)
    assert driver.events()[0].revision > 1
    last = driver.do("publish", "orders.created", "k", b"")
    handler.checkpoint(last, [[1, 1, "x"], [last, 1, "y"]])
    assert [data[1] for data in failed(driver)] == [last]
    assert handler.dead_letters() == [1, last]


def test_loop_through_failed_events_stops_at_the_hop_limit() -> None:
    """A loop in which each `failed` event makes another handler publish ends at the hop limit."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    broken, healing = Handler(driver, "hook.broken"), Handler(driver, "hook.healing", member="b/1")
    rounds = 0
    while True:
        revision = driver.machine.revision
        newest = driver.events(revision)[0]
        if newest.topic == "orders.created":
            broken.checkpoint(revision, [[revision, 1, "x"]])
        else:
            retry = [["publish", ["orders.created", "k", b""]]]
            if healing.checkpoint(revision, effects=[[0, revision, retry]]):
                break
            rounds += 1
        assert driver.machine.revision > revision
    assert rounds == EFFECT_HOPS_MAX
    assert driver.events(driver.machine.revision)[0].topic == "hooks.hook.failed"


@pytest.mark.parametrize("group", ["readers", "hooks", "audit"])
def test_ordinary_consumer_groups_emit_no_hook_events(group: str) -> None:
    """A checkpoint of a group that does not belong to a handler emits no events."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 2)
    handler = Handler(driver, group)
    handler.checkpoint(2, [[1, 1, "x"]], executed=[[2, 1, 5, 1]])
    assert handler.dead_letters() == [1]
    assert driver.machine.revision == 2


def test_failure_names_the_handler_and_the_node_if_known() -> None:
    """A `failed` event names the handler without the `@node` suffix, and has no node if the
    member's name contains none."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    Handler(driver, "hook.audit@a").checkpoint(1, [[1, 1, "x"]])
    Handler(driver, "hook.other", member="somebody").checkpoint(1, [[1, 1, "x"]])
    assert [(data[0], data[6]) for data in failed(driver)] == [("audit", "a"), ("other", None)]


def test_fenced_checkpoint_emits_nothing() -> None:
    """A checkpoint with a stale fencing token is rejected as a whole and emits no event."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    handler.token -= 1
    refused = handler.checkpoint(1, [[1, 1, "x"]])
    assert isinstance(refused, Rejection)
    assert refused.code == "fenced"
    assert driver.machine.revision == 1


LETTER = [1, 1, "x"]
DONE = [1, 1, 5, 1]


@pytest.mark.parametrize(
    ("given", "code"),
    [
        ({"skipped": 5}, "malformed"),
        ({"skipped": [[1, 1]]}, "malformed"),
        ({"skipped": [[1, 1, None]]}, "malformed"),
        ({"skipped": [[2, 1, "beyond"]]}, "malformed"),
        ({"skipped": [LETTER], "effects": [[0, 1, []]]}, "malformed"),
        ({"skipped": [LETTER], "dead": [LETTER]}, "malformed"),
        ({"skipped": [LETTER] * (SKIPPED_MAX + 1)}, "limit_exceeded"),
        ({"skipped": [LETTER, LETTER]}, "malformed"),
        ({"executed": 5}, "malformed"),
        ({"executed": [[1, 1, 5]]}, "malformed"),
        ({"executed": [[1, 1, 5, 0]]}, "malformed"),
        ({"executed": [[1, 1, None, 1]]}, "malformed"),
        ({"executed": [[2, 1, 5, 1]]}, "malformed"),
        ({"executed": [DONE, DONE]}, "malformed"),
        ({"executed": [DONE], "dead": [LETTER]}, "malformed"),
        ({"executed": [DONE], "skipped": [LETTER]}, "malformed"),
        ({"executed": [DONE] * (EXECUTED_MAX + 1)}, "limit_exceeded"),
        ({"effects": [[0, 1, [], 5]]}, "malformed"),
        ({"effects": [[0, 1, [], ["1"]]]}, "malformed"),
        ({"effects": [[0, 1, [], [1]]]}, "malformed"),
        ({"effects": [[0, 1, [], [2]]]}, "malformed"),
        ({"effects": [[0, 1, [], [], []]]}, "malformed"),
    ],
)
def test_invalid_checkpoint_changes_nothing(given: dict[str, Any], code: str) -> None:
    """A checkpoint with malformed, contradictory or too many outcomes is rejected as a whole."""
    driver = Driver()
    driver.do("publish", "orders.created", "k", b"")
    driver.do("publish", "orders.created", "k", b"")
    handler = Handler(driver)
    before = driver.rows()
    assert handler.checkpoint(1, **given).code == code
    assert driver.rows() == before


def test_version_1_checkpoint_keeps_its_old_behaviour() -> None:
    """A version 1 checkpoint emits no events, and allows only seven items per partition and three
    per effect."""
    driver = Driver()
    driver.do("publish_batch", [["orders.created", "k", b""]] * 2)
    handler = Handler(driver)

    def older(*arguments: Any, **named: Any) -> Any:
        given = handler.arguments(*arguments, **named)
        operation = operations.pack(0, 0, "group.checkpoint", given)
        body = operations.seal([operation], driver.wall_ms, driver.elapsed_ms, 1)
        (result,) = driver.apply(bytes((REGULAR,)) + body).results
        return result

    before = driver.rows()
    assert older(1, skipped=[]).code == "malformed"
    assert older(1, effects=[[0, 1, [], []]]).code == "malformed"
    assert driver.rows() == before
    assert older(2, [[1, 1, "x"]], effects=[[0, 2, [REFUSED]]]) == [
        [0, 2, "revision_mismatch", 'key "guarded" is at revision 0, expected 99']
    ]
    assert handler.dead_letters() == [1, 2]
    assert driver.machine.revision == 2

"""The log's cap removes only the events that no reader needs, and refuses writes beyond that."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations
from cluster.features.schedules.node_plugin import _firings
from pubsub import retention
from pubsub.consumer_groups import losses
from pubsub.group_state.group_tables import load_group
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

CAP = 40


class Log:
    """A state machine with a cap, and the group `g` for `orders`."""

    def __init__(self, group: str = "g", options: Any = None, **driver: Any) -> None:
        self.driver = Driver(**driver)
        self.do = self.driver.do
        self.group = group
        self.do("group.define", group, "orders", 1, "earliest", 1, options)
        self.do("group.join", group, "m", 3_600_000)
        self.do("retention.cap", CAP, None)

    def publish(self, topic: str, count: int = 1) -> list[Any]:
        results = []
        for _ in range(count):
            results.append(self.do("publish", topic, "k", b"x"))
            self.trim()
        return results

    def trim(self, after_ms: int = 0) -> None:
        """Do what the leader does. It must come to an end."""
        self.driver.wall_ms += after_ms
        self.driver.elapsed_ms += after_ms
        self.do("session.expire", 0)
        for _ in range(20):
            if not retention.is_due(self.driver.connection, self.driver.machine.steady_ms):
                return
            self.do("retention.trim", 100)
        raise AssertionError("retention stays due")

    def complete(self, revisions: list[int], floor: int = 0) -> None:
        row = [0, 1, floor, revisions, False, len(revisions), []]
        assert self.do("group.checkpoint", self.group, "m", [row], []) == []

    def kept(self, topic: str = "orders") -> list[int]:
        return [event.revision for event in self.driver.events() if event.topic == topic]

    def lost(self) -> int:
        group = load_group(self.driver.connection, self.group)
        assert group is not None
        return losses.undismissed(self.driver.connection, group.id)


def is_refused(result: object) -> bool:
    return isinstance(result, Rejection) and result.code == "log_full"


def test_other_events_go_around_the_needed_ones() -> None:
    """The group is not told of a gap either."""
    log = Log()
    orders = log.publish("orders", 10)
    assert not any(map(is_refused, log.publish("cache", 3 * CAP)))
    assert (log.kept(), len(log.driver.events()), log.lost()) == (orders, CAP, 0)
    first = losses.expected_from(log.driver.connection, "g", 1)
    assert retention.compacted(log.driver.connection, "orders", first) is None


def test_one_unfinished_event_stops_no_writer() -> None:
    """The completed events above it go, also those that were needed when the cap met them."""
    log = Log()
    held, *late = log.publish("orders", 10)
    for _ in range(3 * CAP):
        log.complete(log.publish("orders"))
    assert log.kept()[:10] == [held, *late]
    log.complete(late)
    for _ in range(CAP):
        log.trim(after_ms=1_000)
        log.complete(log.publish("orders"))
    assert log.kept()[0] == held
    assert not {*late} & {*log.kept()}


def test_a_full_log_refuses_only_what_would_add_to_it(tmp_path: Any) -> None:
    """That holds in batches and series, and after a restart. Attempts and schedules do not lose."""
    log = Log(path=tmp_path / "state.db")
    results = log.publish("orders", 2 * CAP)
    accepted = [each for each in results if not is_refused(each)]
    assert CAP <= len(accepted) <= CAP * 9 // 8 + 1
    assert 'group "g"' in results[-1].detail
    log.driver.reopen()
    order = ["publish", ["orders", "k", b"x"]]
    assert is_refused(log.do("batch", [["put", "a", b""], ["publish", *order[1]]]))
    assert is_refused(log.do("publish_batch", [order[1]]))
    client = log.do("session.open")
    series = log.do("each", "publish", [order[1], ["cache", "k", b"x"]], client=client, seq=1)
    assert [*map(is_refused, series)] == [True, False]
    assert not is_refused(log.do("put", "a", b""))
    of_attempt = operations.pack(0, 0, *order, "ann", [None, None, [1, "hook:h"]])
    (revision,) = log.driver.entry(of_attempt).results
    assert log.kept()[-1] == revision
    row = [0, 1, 0, accepted[:1], False, 1, []]
    assert log.do("group.checkpoint", "g", "m", [row], [[0, accepted[0], [order]]]) == []
    for name, effect in (("waits", order), ("runs", ["put", ["a", b""]])):
        definition = {"timing": {"every_ms": 1_000, "from_ms": 1}, "effects": [effect]}
        assert log.do("schedule.define", name, definition, 1_001, 1_001) is True
    assert [name for name, *_ in _firings(log.driver.connection, 2_000_000)] == ["runs"]
    log.complete([], floor=revision)
    log.trim()
    assert not is_refused(log.publish("orders")[0])
    assert log.lost() == 0


def test_a_higher_cap_ends_the_refusals_at_once() -> None:
    """It is the remedy that the refusal names."""
    log = Log()
    assert is_refused(log.publish("orders", 2 * CAP)[-1])
    log.do("retention.cap", 2 * CAP, None)
    assert not is_refused(log.do("publish", "orders", "k", b"x"))


def test_a_competing_group_needs_what_it_has_leased_or_will_redeliver() -> None:
    """Its cursor is beyond those."""
    log = Log(options={"mode": "competing"})
    leased, acked, nacked = log.publish("orders", 3)
    token, *_ = log.do("group.fetch", "g", "m", 10, 1 << 20)
    answers = [[acked, token, "ack", None], [nacked, token, "nack", [60_000, None]]]
    assert log.do("group.settle", "g", "m", answers, []) == []
    log.publish("cache", 2 * CAP)
    assert log.kept() == [leased, nacked]


@pytest.mark.parametrize(
    ("policy", "is_enabled"),
    [({}, False), ({"is_webhook": True}, True)],
    ids=["disabled", "webhook"],
)
def test_some_handlers_lose_their_oldest_events(policy: dict[str, Any], is_enabled: bool) -> None:
    """The loss is reported until it is dismissed, and then only a further one."""
    log = Log("hook.h")
    fields = {"name": "h", "pattern": "orders", "version": 1, "partitions": 1, "scope": "cluster"}
    log.do("hook.register", "n1", [[{**fields, "type": "in_process", **policy}, is_enabled, None]])
    orders = log.publish("orders", 2 * CAP)
    lost = len(orders) - len(log.kept())
    assert log.kept() == orders[lost:]
    assert log.lost() == log.do("group.dismiss", "hook.h") == lost > 0
    log.publish("orders")
    assert log.lost() == 1


def test_older_entries_remove_needed_events() -> None:
    """A log of 0.9 replays as it was."""
    log = Log(version=16)
    log.publish("orders", 2 * CAP)
    assert log.lost() >= CAP


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from(["orders", "cache", "complete", "wait"]), st.integers(1, 30))
    )
)
def test_no_sequence_loses_an_event_or_outgrows_the_cap(steps: list[tuple[str, int]]) -> None:
    """Once the group has caught up, writes are accepted again."""
    log, unfinished = Log(), list[int]()
    for step, count in steps[:12]:
        if step == "wait":
            log.trim(after_ms=100 * count)
        elif step == "complete":
            done = unfinished[count % 2 :: 1 + count % 3]
            unfinished = [each for each in unfinished if each not in done]
            log.complete(done)
        else:
            results = [each for each in log.publish(step, count) if not is_refused(each)]
            unfinished += results if step == "orders" else []
        assert {*unfinished} <= {*log.kept()}
        assert len(log.driver.events()) <= CAP * 5 // 4 + 2
    log.complete(unfinished)
    log.trim(after_ms=60_000)
    assert not is_refused(log.publish("orders")[0])

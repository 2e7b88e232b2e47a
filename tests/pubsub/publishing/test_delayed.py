"""Tests that delayed events are published once, in order and never early."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub.publishing import delayed
from tests.harness.entries import Driver
from tremula.limits.events import DELAYED_PUBLISHED_BYTES_MAX
from tremula.values.rejection import Rejection


def publish_delayed(driver: Driver, payload: bytes, delay_ms: int, **options: Any) -> Any:
    """Schedule a delayed event on topic "t" and return its id."""
    return driver.do("publish_later", "t", "k", payload, None, None, options or None, delay_ms)


def totals(driver: Driver) -> tuple[int, int]:
    """Return the number of pending delayed events and their total size in bytes."""
    events, size = driver.connection.execute("SELECT events, bytes FROM delayed_totals").get
    return events, size


def test_event_is_published_when_due() -> None:
    """A delayed event is published when due, with the actor and correlation id of its request."""
    driver = Driver()
    event = ["t", "k", b"p", "text/plain", {"h": "v"}, {"schema_version": "2"}]
    event_id = driver.do("publish_later", *event, 500, actor="ann", meta=["corr", None, 2, None])
    assert driver.machine.revision == 0
    assert delayed.next_due(driver.connection) == driver.wall_ms + 500
    driver.wall_ms += 499
    assert driver.do("delayed.publish", driver.wall_ms + 10**6, 10, actor="system") == 0
    driver.wall_ms += 1
    assert driver.do("delayed.publish", driver.wall_ms, 10, actor="system") == 1
    (found,) = driver.events()
    assert (found.topic, found.key, found.wall_ms) == ("t", "k", driver.wall_ms)
    assert found.data == (b"p", "text/plain", {"h": "v"}, "2")
    assert (found.actor, found.correlation_id, found.hops) == ("ann", "corr", 2)
    assert driver.do("delayed.cancel", event_id) is False
    assert totals(driver) == (0, 0)
    assert driver.machine.topics("", 5) == ([("t", 1)], False)


def test_ids_are_never_reused(tmp_path: Path) -> None:
    """Ids are not reused when no event is pending, so a late cancel cannot hit another event."""
    driver = Driver(tmp_path / "state.db")
    assert publish_delayed(driver, b"", 5) == 1
    assert driver.do("delayed.cancel", 1) is True
    driver.reopen()
    assert publish_delayed(driver, b"", 5) == 2


def test_message_id_deduplicates_delayed_events() -> None:
    """A repeated message id returns the first delayed event's id, and immediate events do not
    count."""
    driver = Driver()
    assert driver.do("publish", "t", None, b"", None, None, {"message_id": "m"}) == 1
    assert publish_delayed(driver, b"", 5, message_id="m") == 1
    assert publish_delayed(driver, b"", 5, message_id="m") == 1
    assert publish_delayed(driver, b"", 5, message_id="n") == 2
    assert totals(driver)[0] == 2


def test_pending_events_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pending events are limited in number and bytes until they are published or cancelled."""
    driver = Driver()
    monkeypatch.setattr(delayed, "DELAYED_EVENTS_MAX", 2)
    assert [publish_delayed(driver, b"x", 5), publish_delayed(driver, b"x", 5)] == [1, 2]
    rejection = publish_delayed(driver, b"x", 5, message_id="m")
    assert isinstance(rejection, Rejection)
    assert rejection.code == "limit_exceeded"
    driver.do("delayed.cancel", 1)
    assert publish_delayed(driver, b"x", 5, message_id="m") == 3, "the refused id was not used up"
    monkeypatch.setattr(delayed, "DELAYED_EVENTS_MAX", 9)
    monkeypatch.setattr(delayed, "DELAYED_BYTES_MAX", 100)
    assert isinstance(publish_delayed(driver, bytes(100), 5), Rejection)


def test_one_command_is_bounded_in_bytes() -> None:
    """One `delayed.publish` operation publishes only as many events as fit its byte limit."""
    driver = Driver()
    size = DELAYED_PUBLISHED_BYTES_MAX // 5
    for _ in range(7):
        publish_delayed(driver, bytes(size), 0)
    counts = [driver.do("delayed.publish", driver.wall_ms, 1_000) for _ in range(3)]
    assert counts == [4, 3, 0]


def test_listing_is_paged_by_id() -> None:
    """Pending events are listed in pages ordered by id, with their due time, topic and key."""
    driver = Driver()
    for number in range(5):
        publish_delayed(driver, bytes(number), 50 - number)
    page, more = delayed.page(driver.connection, 0, 3)
    assert more
    assert [event.id for event in page] == [1, 2, 3]
    assert page[0][:4] == (1, driver.wall_ms + 50, "t", "k")
    rest, more = delayed.page(driver.connection, 3, 3)
    assert ([event.id for event in rest], more) == ([4, 5], False)


@pytest.mark.parametrize("args", [[-1, 5], ["x", 5], [5, -1], [5, None]])
def test_malformed_arguments_are_rejected(args: list[Any]) -> None:
    """`delayed.publish` and `delayed.cancel` reject malformed arguments."""
    assert isinstance(Driver().do("delayed.publish", *args), Rejection)
    assert isinstance(Driver().do("delayed.cancel", "x"), Rejection)


steps = st.lists(
    st.one_of(
        st.tuples(st.just("later"), st.integers(0, 30)),
        st.tuples(st.just("at"), st.integers(-20, 30)),
        st.tuples(st.just("cancel"), st.integers(1, 12)),
        st.tuples(st.just("publish"), st.integers(0, 4)),
        st.tuples(st.just("clock"), st.sampled_from([-5, 0, 1, 7, 1_000])),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(steps)
def test_delayed_events_match_a_simple_model(script: list[tuple[str, int]]) -> None:
    """Events are published once, never early and in (due, id) order, even if the clock jumps
    forward or backward."""
    driver = Driver(commits_each=False)
    pending: dict[int, int] = {}
    published: list[int] = []
    last_id = 0
    clock = 0
    for name, number in script:
        if name == "clock":
            driver.wall_ms += number
            continue
        clock = max(clock, driver.wall_ms)
        if name in ("later", "at"):
            last_id += 1
            due = clock + number
            times = [number] if name == "later" else [None, due]
            payload = str(last_id).encode()
            assert (
                driver.do("publish_later", "t", None, payload, None, None, None, *times) == last_id
            )
            pending[last_id] = due
        elif name == "cancel":
            assert driver.do("delayed.cancel", number) is (pending.pop(number, None) is not None)
        else:
            due_now = sorted((due, event_id) for event_id, due in pending.items() if due <= clock)
            expected = [event_id for _, event_id in due_now[:number]]
            assert driver.do("delayed.publish", clock + 10**9, number) == len(expected)
            for event_id in expected:
                assert pending.pop(event_id) <= clock
            published += expected
        assert totals(driver)[0] == len(pending)
        assert delayed.next_due(driver.connection) == min(pending.values(), default=None)
    assert [int(event.data[0]) for event in driver.events()] == published
    driver.connection.close()

"""Request and reply in the state machine: one accepted reply, in time, and nothing left behind."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cluster.machine import operations
from pubsub import limits
from pubsub.limits import REPLY_KEPT_MS
from pubsub.publishing import replies
from pubsub.rejection import Rejection
from tests.cluster.entries import Driver


def ask(driver: Driver, timeout_ms: int = 500, **options: Any) -> Any:
    """Publish a request of "ann"; returns its id."""
    arguments = ["prices.get", "k", b"apples", None, {"h": "v"}, options or None, timeout_ms]
    return driver.do("emit", *arguments, actor="ann")


def rows(driver: Driver) -> tuple[int, int, int]:
    """How many rows there are, and what the totals say of them."""
    execute = driver.connection.execute
    count = execute("SELECT count(*) FROM reply_waits").get
    return count, *replies.totals(driver.connection)


def test_a_request_is_an_event_that_says_until_when_it_waits() -> None:
    """Like any other of its topic, with one header more."""
    driver = Driver()
    identity = ask(driver)
    (event,) = driver.events()
    assert (event.revision, event.topic, event.payload) == (identity, "prices.get", b"apples")
    assert event.headers == {"h": "v", "reply-until": str(driver.wall_ms + 500)}
    assert rows(driver) == (1, 1, 0)


def test_the_first_reply_wins() -> None:
    """A later one is told so, and changes nothing."""
    driver = Driver()
    identity = ask(driver)
    assert driver.do("respond", identity, b"1.20", "text/plain", {"a": "b"}, actor="bob") is True
    assert driver.do("respond", identity, b"9.99", actor="eve") is False
    found = replies.find(driver.connection, identity)
    assert found is not None
    assert found.reply == [b"1.20", "text/plain", {"a": "b"}, "bob", driver.wall_ms]


def test_a_reply_after_the_due_time_is_refused() -> None:
    """Up to that millisecond it counts."""
    driver = Driver()
    in_time, late = ask(driver), ask(driver)
    driver.wall_ms += 500
    assert driver.do("respond", in_time, b"") is True
    driver.wall_ms += 1
    assert driver.do("respond", late, b"") is False
    assert driver.do("respond", 99, b"") is False


def test_nothing_is_left_behind(tmp_path: Path) -> None:
    """A row goes when its reply was fetched, at its due time without one, and a while later with
    one that nobody fetched."""
    driver = Driver(tmp_path / "state.db")
    fetched, unanswered, unfetched = ask(driver), ask(driver), ask(driver)
    driver.do("respond", fetched, b"1")
    driver.do("respond", unfetched, b"2")
    assert driver.do("reply.forget", fetched, actor="eve") is False
    assert driver.do("reply.forget", fetched, actor="ann") is True
    assert driver.do("reply.forget", fetched, actor="ann") is False
    assert replies.next_due(driver.connection) == driver.wall_ms + 501
    driver.wall_ms += 501
    driver.reopen()
    assert driver.do("reply.expire", driver.wall_ms + 10**9) == 1
    assert replies.find(driver.connection, unanswered) is None
    assert rows(driver)[:2] == (1, 1)
    driver.wall_ms += REPLY_KEPT_MS
    assert driver.do("reply.expire", driver.wall_ms) == 1
    assert rows(driver) == (0, 0, 0)
    assert replies.next_due(driver.connection) is None


def test_a_fetched_reply_may_stay_for_a_while() -> None:
    """For who asks again since the answer got lost; never longer than it would have."""
    driver = Driver()
    early, late = ask(driver), ask(driver)
    for identity in (early, late):
        driver.do("respond", identity, b"1")
    driver.wall_ms += 100
    assert driver.do("reply.forget", early, True, actor="ann") is True
    assert replies.next_due(driver.connection) == driver.wall_ms + REPLY_KEPT_MS + 1
    driver.wall_ms += REPLY_KEPT_MS
    assert driver.do("reply.forget", late, True, actor="ann") is True
    driver.wall_ms += 401
    assert driver.do("reply.expire", driver.wall_ms) == 2
    assert rows(driver) == (0, 0, 0)


def test_a_repetition_is_the_same_request() -> None:
    """By the number in its session, and by a message id."""
    driver = Driver()
    first = ask(driver, message_id="m")
    assert ask(driver, message_id="m") == first
    client = driver.do("session.open")
    arguments = ["t", None, b"", None, None, None, 500]
    again = operations.pack(client, 1, "emit", arguments)
    assert driver.entry(again, again).results == [first + 1, first + 1]
    assert rows(driver)[0] == 2


@pytest.mark.parametrize(
    "arguments",
    [
        ["t", None, b"", None, None, None, 0],
        ["t", None, b"", None, None, None, limits.REPLY_MS_MAX + 1],
        ["t", None, b"", None, None, None, None],
        ["t", None, b"", None, ["x"], None, 5],
        ["hooks.t", None, b"", None, None, None, 5],
        ["t", None, "text", None, None, None, 5],
        ["t", None, b"", None, {str(number): "" for number in range(32)}, None, 5],
    ],
)
def test_a_refused_request_does_nothing(arguments: list[Any]) -> None:
    """No event without its row, and no row without its event."""
    driver = Driver()
    assert isinstance(driver.do("emit", *arguments), Rejection)
    assert (driver.events(), rows(driver)) == ([], (0, 0, 0))


def test_what_waits_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of requests, and the bytes of replies that nobody fetched."""
    monkeypatch.setattr(replies, "REQUESTS_WAITING_MAX", 2)
    monkeypatch.setattr(replies, "REPLIES_BYTES_MAX", 120)
    driver = Driver()
    first, second = ask(driver), ask(driver)
    assert ask(driver).code == "limit_exceeded"
    assert driver.do("respond", first, b"x" * 80) is True
    assert driver.do("respond", second, b"x" * 80).code == "limit_exceeded"
    assert driver.do("respond", second, b"x") is True


def test_a_handler_replies_with_its_completion() -> None:
    """An effect is a reply, and no reason to fail when it comes late."""
    driver = Driver()
    identity = ask(driver)
    machine = driver.machine
    machine._apply.begin(9, driver.wall_ms, driver.elapsed_ms, machine.revision)
    machine._apply.version = operations.VERSION
    assert machine._run_nested("respond", [identity, b"yes"]) is True
    assert machine._run_nested("respond", [identity, b"no"]) is False

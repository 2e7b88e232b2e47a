"""Tests for request-reply in the state machine: first reply wins, deadlines and cleanup."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import operations
from pubsub.publishing import replies
from tests.harness.entries import Driver
from tremula.limits import events as limits
from tremula.limits.events import REPLY_KEPT_MS
from tremula.values.rejection import Rejection


def send_request(driver: Driver, timeout_ms: int = 500, **options: Any) -> Any:
    """Publish a request as "ann" and return its id."""
    arguments = ["prices.get", "k", b"apples", None, {"h": "v"}, options or None, timeout_ms]
    return driver.do("emit", *arguments, actor="ann")


def rows(driver: Driver) -> tuple[int, int, int]:
    """Return the actual row count, followed by the tracked totals of rows and bytes."""
    execute = driver.connection.execute
    count = execute("SELECT count(*) FROM reply_waits").get
    return count, *replies.totals(driver.connection)


def test_request_is_an_event_with_a_deadline_header() -> None:
    """A request is an ordinary event with an additional `reply-until` header."""
    driver = Driver()
    request_id = send_request(driver)
    (event,) = driver.events()
    assert (event.revision, event.topic, event.payload) == (request_id, "prices.get", b"apples")
    assert event.headers == {"h": "v", "reply-until": str(driver.wall_ms + 500)}
    assert rows(driver) == (1, 1, 0)


def test_the_first_reply_wins() -> None:
    """The first reply is stored, and later ones return False and change nothing."""
    driver = Driver()
    request_id = send_request(driver)
    assert driver.do("respond", request_id, b"1.20", "text/plain", {"a": "b"}, actor="bob") is True
    assert driver.do("respond", request_id, b"9.99", actor="eve") is False
    found = replies.find(driver.connection, request_id)
    assert found is not None
    assert found.reply == [b"1.20", "text/plain", {"a": "b"}, "bob", driver.wall_ms]


def test_reply_after_the_deadline_is_refused() -> None:
    """A reply is accepted up to the exact millisecond of the deadline, and not after it."""
    driver = Driver()
    in_time, late = send_request(driver), send_request(driver)
    driver.wall_ms += 500
    assert driver.do("respond", in_time, b"") is True
    driver.wall_ms += 1
    assert driver.do("respond", late, b"") is False
    assert driver.do("respond", 99, b"") is False


def test_request_rows_are_always_cleaned_up(tmp_path: Path) -> None:
    """A request's row is removed when its reply is fetched, at the deadline if there is no reply,
    or `REPLY_KEPT_MS` later if the reply is never fetched."""
    driver = Driver(tmp_path / "state.db")
    fetched, unanswered, unfetched = (
        send_request(driver),
        send_request(driver),
        send_request(driver),
    )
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


def test_fetched_reply_can_be_kept_for_retries() -> None:
    """A fetched reply can be kept for a client's retry, but never beyond its original expiry."""
    driver = Driver()
    early, late = send_request(driver), send_request(driver)
    for request_id in (early, late):
        driver.do("respond", request_id, b"1")
    driver.wall_ms += 100
    assert driver.do("reply.forget", early, True, actor="ann") is True
    assert replies.next_due(driver.connection) == driver.wall_ms + REPLY_KEPT_MS + 1
    driver.wall_ms += REPLY_KEPT_MS
    assert driver.do("reply.forget", late, True, actor="ann") is True
    driver.wall_ms += 401
    assert driver.do("reply.expire", driver.wall_ms) == 2
    assert rows(driver) == (0, 0, 0)


def test_repeated_request_is_deduplicated() -> None:
    """A request is deduplicated by its message id or its session sequence number."""
    driver = Driver()
    first = send_request(driver, message_id="m")
    assert send_request(driver, message_id="m") == first
    client = driver.do("session.open")
    arguments = ["t", None, b"", None, None, None, 500]
    repeated = operations.pack(client, 1, "emit", arguments)
    assert driver.entry(repeated, repeated).results == [first + 1, first + 1]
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
    """A rejected request creates neither an event nor a row."""
    driver = Driver()
    assert isinstance(driver.do("emit", *arguments), Rejection)
    assert (driver.events(), rows(driver)) == ([], (0, 0, 0))


def test_pending_requests_and_replies_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of pending requests and the bytes of unfetched replies are limited."""
    monkeypatch.setattr(replies, "REQUESTS_WAITING_MAX", 2)
    monkeypatch.setattr(replies, "REPLIES_BYTES_MAX", 120)
    driver = Driver()
    first, second = send_request(driver), send_request(driver)
    assert send_request(driver).code == "limit_exceeded"
    assert driver.do("respond", first, b"x" * 80) is True
    assert driver.do("respond", second, b"x" * 80).code == "limit_exceeded"
    assert driver.do("respond", second, b"x") is True


def test_handler_can_reply_through_an_effect() -> None:
    """A handler can reply through an effect, and a late reply returns False instead of failing."""
    driver = Driver()
    request_id = send_request(driver)
    machine = driver.machine
    machine._apply.begin(9, driver.wall_ms, driver.elapsed_ms, machine.revision)
    machine._apply.version = operations.VERSION
    assert machine._run_nested("respond", [request_id, b"yes"]) is True
    assert machine._run_nested("respond", [request_id, b"no"]) is False

"""Tests for the retry window: a request applies once, however often and in any order it arrives."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations, sessions, state
from cluster.core.machine.sessions import NEW, Sessions
from tests.harness.entries import Driver, put
from tests.rejections import code
from tremula.limits.keys import (
    SESSION_BYTES_MAX,
    SESSION_GAPS_MAX,
    SESSION_IDLE_MS,
    SESSION_RESULT_BYTES_MAX,
    SESSION_RESULTS_MIN,
    SESSION_RESULTS_SLACK,
    SESSION_TOUCH_MS,
)
from tremula.values.rejection import Rejection

EXPIRED = "session_expired"
LIFETIME_MS = SESSION_IDLE_MS + SESSION_TOUCH_MS


def test_a_retry_returns_the_same_result_and_applies_nothing() -> None:
    """A retry gets the stored result, whether it is in a later entry or in the same one."""
    driver = Driver()
    client = driver.do("session.open")
    first = driver.do("put", "a", b"1", client=client, seq=1)
    driver.do("put", "a", b"2", client=client, seq=2)
    assert driver.do("put", "a", b"1", client=client, seq=1) == first
    applied = driver.entry(
        put("b", client=client, seq=3), put("b", client=client, seq=3), put("b", b"other")
    )
    assert applied.results == [3, 3, 4]
    assert driver.machine.revision == 4
    assert driver.machine.duplicates == 2


def test_a_session_belongs_to_the_principal_that_opened_it(tmp_path: Path) -> None:
    """Other principals cannot use or close the session, even with `each` or after a restart."""
    driver = Driver(tmp_path / "state.db")
    client = driver.do("session.open", actor="ann")
    assert driver.do("put", "a", b"1", client=client, seq=1, actor="ann") == 1
    for _ in range(2):
        assert code(driver.do("put", "a", b"2", client=client, seq=2, actor="bob")) == EXPIRED
        assert code(driver.do("put", "a", b"1", client=client, seq=1, actor="bob")) == EXPIRED
        assert code(driver.do("put", "a", b"1", client=client, seq=1)) == EXPIRED
        together = driver.do("each", "put", [["a", b"2"]], client=client, seq=2, actor="bob")
        assert [code(result) for result in together] == [EXPIRED]
        assert driver.do("session.close", client, actor="bob") is False
        driver.reopen()
    assert driver.do("put", "a", b"2", client=client, seq=2, actor="ann") == 2
    assert driver.do("session.close", client, actor="ann") is True
    assert "session_owners" not in driver.rows()


@pytest.mark.parametrize(("version", "expected"), [(9, EXPIRED), (10, None)])
def test_the_operator_keeps_its_session_on_another_member(
    version: int, expected: str | None
) -> None:
    """The operator token has another name on each node. A name of no member does not count."""
    driver = Driver(version=version)
    members = [[name, f"uid-{name}", f"{name}:1", "voter"] for name in "ab"]
    driver.membership("added_learner", "b", "b:1", members)
    client = driver.do("session.open", actor="operator@a")
    first = driver.do("put", "k", b"", client=client, seq=1, actor="operator@a")
    retried = driver.do("put", "k", b"", client=client, seq=1, actor="operator@b")
    assert code(retried) == expected
    assert driver.machine.revision == first
    assert code(driver.do("put", "k", b"", client=client, seq=2, actor="operator@c.org")) == EXPIRED


def test_a_refusal_is_remembered_too() -> None:
    """The retry of a refused request does not become a success because the state moved on."""
    driver = Driver()
    client = driver.do("session.open")
    refused = driver.do("put", "a", b"", None, 1, client=client, seq=1)
    assert code(refused) == "revision_mismatch"
    driver.do("put", "a", b"")
    assert driver.do("put", "a", b"", None, 1, client=client, seq=1) == refused


def test_stored_results_survive_a_restart(tmp_path: Path) -> None:
    """Results of every kind are the same after the state was opened again."""
    driver = Driver(tmp_path / "state.db")
    client = driver.do("session.open")
    requests: list[tuple[str, list[Any]]] = [
        ("put", ["a", b"1"]),
        ("delete", ["missing"]),
        ("batch", [[["put", "b", b""], ["put", "c", b""]]]),
        ("txn", [[], [["get", "a"], ["range", "a", "c"]], []]),
        ("put", ["a", b"", None, 99]),
        ("no such thing", []),
    ]
    results = [
        driver.do(name, *args, client=client, seq=seq)
        for seq, (name, args) in enumerate(requests, 1)
    ]
    before = driver.rows()
    driver.reopen()
    again = [
        driver.do(name, *args, client=client, seq=seq)
        for seq, (name, args) in enumerate(requests, 1)
    ]
    assert again == results
    assert [type(recalled) for recalled in again] == [type(recalled) for recalled in results]
    assert driver.rows() == before


def test_sequence_numbers_may_arrive_in_any_order() -> None:
    """A skipped sequence number is applied once when it arrives."""
    driver = Driver()
    client = driver.do("session.open")
    for seq in (5, 2, 9, 1, 3):
        assert code(driver.do("put", f"k{seq}", b"", client=client, seq=seq)) is None
    revision = driver.machine.revision
    for seq in (1, 2, 3, 5, 9):
        driver.do("put", f"k{seq}", b"", client=client, seq=seq)
    assert driver.machine.revision == revision == 5
    for seq in (4, 6, 7, 8, 10):
        driver.do("put", f"k{seq}", b"", client=client, seq=seq)
    assert driver.machine.revision == 10


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
def test_an_old_request_is_refused_and_never_applied_again(tmp_path: Path, restart: bool) -> None:
    """Requests that have left the window are refused, and the newest are all remembered."""
    driver = Driver(tmp_path / "state.db")
    client = driver.do("session.open")
    total = 2 * (SESSION_RESULTS_MIN + SESSION_RESULTS_SLACK)
    for seq in range(1, total + 1):
        driver.do("put", "k", b"", client=client, seq=seq)
    if restart:
        driver.reopen()
    outcomes = [
        code(driver.do("put", "k", b"", client=client, seq=seq)) for seq in range(1, total + 1)
    ]
    assert driver.machine.revision == total
    refused = outcomes.count("request_too_old")
    assert outcomes == ["request_too_old"] * refused + [None] * (total - refused)
    assert SESSION_RESULTS_MIN <= total - refused < SESSION_RESULTS_MIN + SESSION_RESULTS_SLACK


def test_a_large_entry_is_remembered_whole() -> None:
    """An entry with more requests than the window holds stays until the next ones fill it."""
    driver = Driver()
    client = driver.do("session.open")
    many = SESSION_RESULTS_MIN * 2
    driver.entry(*[put("k", client=client, seq=seq) for seq in range(1, many + 1)])
    driver.do("put", "k", b"", client=client, seq=many + 1)
    assert driver.do("put", "k", b"", client=client, seq=1) == 1
    rest = range(many + 2, many + 2 + SESSION_RESULTS_MIN + SESSION_RESULTS_SLACK)
    driver.entry(*[put("k", client=client, seq=seq) for seq in rest])
    assert code(driver.do("put", "k", b"", client=client, seq=1)) == "request_too_old"


def test_an_unknown_session_is_refused() -> None:
    """Nothing is applied for a session that does not exist."""
    driver = Driver()
    assert code(driver.do("put", "a", b"", client=7, seq=1)) == "session_expired"
    assert driver.machine.revision == 0


def test_a_session_expires_only_when_idle() -> None:
    """Requests extend a session, and the proposer cannot expire it ahead of the cluster's clock."""
    driver = Driver()
    client = driver.do("session.open")
    assert sessions.next_expiry(driver.connection) == driver.elapsed_ms + LIFETIME_MS
    driver.elapsed_ms += SESSION_IDLE_MS
    driver.do("put", "a", b"", client=client, seq=1)
    driver.elapsed_ms += SESSION_IDLE_MS
    assert driver.do("session.expire", driver.elapsed_ms + 2 * LIFETIME_MS) == 0
    driver.do("put", "a", b"", client=client, seq=1)  # a retry also extends the session
    driver.elapsed_ms += LIFETIME_MS
    assert driver.do("session.expire", driver.elapsed_ms - 1) == 0, (
        "expiry stops at the proposed time"
    )
    assert driver.do("session.expire", driver.elapsed_ms) == 1
    assert code(driver.do("put", "a", b"", client=client, seq=2)) == "session_expired"
    assert driver.machine.sessions_count == 0
    assert driver.rows()["session_results"] == []


def test_a_session_never_expires_in_the_entry_that_uses_it() -> None:
    """A request before the expiry in one entry counts, although it is stored only at the end."""
    driver = Driver()
    client = driver.do("session.open")
    driver.elapsed_ms += 2 * LIFETIME_MS
    applied = driver.entry(
        put("a", client=client, seq=1),
        operations.pack(0, 0, "session.expire", [driver.elapsed_ms]),
        put("b", client=client, seq=2),
    )
    assert applied.results == [1, 0, 2]


def test_session_ids_are_never_reused(tmp_path: Path) -> None:
    """An id is not reused even after its session is closed and the state is reopened."""
    driver = Driver(tmp_path / "state.db")
    first, second = driver.do("session.open"), driver.do("session.open")
    assert driver.do("session.close", second) is True
    assert driver.do("session.close", second) is False
    driver.reopen()
    assert driver.do("session.open") not in (0, first, second)


def test_a_session_can_close_itself() -> None:
    """The closing request succeeds, and the next one finds no session."""
    driver = Driver()
    client = driver.do("session.open")
    applied = driver.entry(
        put("a", client=client, seq=1),
        operations.pack(client, 2, "session.close", [client]),
        put("b", client=client, seq=3),
    )
    assert applied.results[:2] == [1, True]
    assert code(applied.results[2]) == "session_expired"
    assert driver.rows()["session_results"] == []


def test_a_result_too_large_is_forgotten_and_not_applied_again() -> None:
    """The retry gets `result_forgotten`, which means that the request was applied."""
    driver = Driver()
    driver.do("put", "big", bytes(SESSION_RESULT_BYTES_MAX))
    client = driver.do("session.open")
    request: tuple[str, list[Any], list[Any]] = ("txn", [], [["put", "a", b""], ["get", "big"]])
    assert driver.do(*request, client=client, seq=1)[0] is True
    assert code(driver.do(*request, client=client, seq=1)) == "result_forgotten"
    assert driver.machine.revision == 2


def test_stored_results_are_bounded_in_bytes() -> None:
    """Large results evict older ones before the count limit is reached."""
    driver = Driver()
    driver.do("put", "big", bytes(SESSION_RESULT_BYTES_MAX - 100))
    client = driver.do("session.open")
    many = 4 * SESSION_BYTES_MAX // SESSION_RESULT_BYTES_MAX
    for seq in range(1, many + 1):
        driver.do("txn", [], [["get", "big"]], client=client, seq=seq)
    kept = sum(len(row[-1]) for row in driver.rows()["session_results"])
    assert SESSION_BYTES_MAX // 2 < kept <= SESSION_BYTES_MAX
    assert code(driver.do("txn", [], [["get", "big"]], client=client, seq=1)) == "request_too_old"
    assert code(driver.do("txn", [], [["get", "big"]], client=client, seq=many)) is None


@pytest.mark.slow
@given(
    st.lists(st.lists(st.integers(1, 40), min_size=1, max_size=8), max_size=20),
    st.sets(st.integers(0, 20)),
    st.integers(1, 3),
)
def test_no_order_of_requests_applies_one_twice(
    script: list[list[int]], reloads: set[int], clients: int
) -> None:
    """A request is new exactly once and then has the same result, even after a reload."""
    connection = state.open_state(":memory:")
    kept = Sessions(connection, windows_max=1)  # forces constant reloading of sessions
    applied: dict[tuple[int, int], int] = {}
    for client in range(1, clients + 1):
        kept.open(client, 0, None)
    for index, requests in enumerate(script):
        if index in reloads:
            kept = Sessions(connection)
        for position, number in enumerate(requests):
            client, seq = 1 + number % clients, number
            recalled = kept.lookup(client, seq, None)
            assert (recalled is NEW) == ((client, seq) not in applied)
            if recalled is NEW:
                result = index * 100 + position
                applied[client, seq] = result
                kept.record_result(client, seq, result)
            else:
                assert recalled == applied[client, seq]
        kept.flush(index, 0)
    connection.close()


def test_the_oldest_gaps_are_dropped_at_the_limit(tmp_path: Path) -> None:
    """Gap tracking is bounded, so the oldest gaps are refused, both before and after a restart."""
    driver = Driver(tmp_path / "state.db")
    client = driver.do("session.open")
    numbers = range(2, 2 * SESSION_GAPS_MAX + 20, 2)
    for seq in numbers:
        driver.do("put", "k", b"", client=client, seq=seq)
    for restart in (False, True):
        if restart:
            driver.reopen()
        assert code(driver.do("put", "k", b"", client=client, seq=5)) == "request_too_old"
        assert driver.do("put", "k", b"", client=client, seq=4) == 2
        assert (
            code(driver.do("put", "k", b"", client=client, seq=numbers[-2 - restart] + 1)) is None
        )
    assert driver.machine.revision == len(numbers) + 2


@pytest.mark.slow
def test_a_window_decides_the_same_after_a_restart(tmp_path: Path) -> None:
    """Eviction depends only on stored state, never on how long the node has been running."""
    steady, restarting = Driver(tmp_path / "steady.db"), Driver(tmp_path / "restarting.db")
    client = steady.do("session.open")
    assert restarting.do("session.open") == client
    seq = 1
    for size in [300, 1, 1, 700, 1, 2, 3, 640, *[9] * 150, 1200, *[9] * 150, *[1] * 20]:
        payloads = [put("k", client=client, seq=seq + offset) for offset in range(size)]
        seq += size
        assert steady.digest_after(*payloads) == restarting.digest_after(*payloads)
        restarting.reopen()
    assert steady.rows() == restarting.rows()


@pytest.mark.parametrize("argument", [-1, "x", None, 1.5, 2**63])
def test_session_operations_refuse_garbage(argument: Any) -> None:
    """Invalid arguments are rejected as malformed, as for every operation."""
    driver = Driver()
    assert code(driver.do("session.expire", argument)) == "malformed"
    assert code(driver.do("session.close", argument)) == "malformed"


def test_the_wording_of_rejections_does_not_decide_what_is_trimmed() -> None:
    """Two releases keep the same results, and each repeats its own message to a retry."""
    stored = []
    for message in ("short", "much longer " * 80):
        connection = state.open_state(state.MEMORY)
        table = Sessions(connection)
        table.open(1, 0, None)
        for seq in range(1, 200):
            assert table.lookup(1, seq, None) is NEW
            table.record_result(1, seq, Rejection("conflict", message) if seq % 2 else bytes(9_000))
            table.flush(seq, 0)
        assert code(table.lookup(1, 1, None)) == "request_too_old"
        assert Sessions(connection).lookup(1, 199, None) == ("conflict", message)
        rows = connection.execute("SELECT * FROM sessions NATURAL JOIN session_results").fetchall()
        stored.append(rows)
        assert connection.execute("SELECT count(*) FROM session_messages").get < len(rows)
        table.close(1)
        assert connection.execute("SELECT count(*) FROM session_messages").get == 0
    assert stored[0] == stored[1]

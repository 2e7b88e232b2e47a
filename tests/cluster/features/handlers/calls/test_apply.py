"""Calls and timers in the state machine: whose they are, and what they cost."""

import pytest

from cluster.features.handlers.timers import next_purge
from pubsub.group_state import call_table, timer_table
from tests.cluster.features.handlers.calls.scenarios import commit, deploy
from tests.harness.entries import Driver
from tremula import Effect, cancel_timer, publish_later, put
from tremula.limits.events import CALLS_MAX

CALL = ("hook.call", "t", "k", b"", None, None, "h", 1_000)


def timer(key: str) -> Effect:
    return publish_later("t", b"", key=key, delay="0s", name="n")


def fire(driver: Driver) -> list[tuple[str, str | None]]:
    driver.do("delayed.publish", driver.machine.steady_ms, 100)
    return [(e.data[0], e.key) for e in driver.log() if e.topic == "hooks.group.timer_fired"]


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    deploy(driver, "h", "other")
    return driver


def test_only_its_handler_ends_a_call_and_only_once(driver: Driver) -> None:
    """A responder and another handler cannot."""
    (call_id,) = driver.do(*CALL)
    finish = Effect("call.finish", (call_id, "returned", b"1", None))
    assert driver.do("respond", call_id, b"") is False
    for number, name in enumerate(("other", "h", "h")):
        commit(driver, name, finish, put(str(number), b""))
    assert [driver.machine.get(key) is not None for key in "012"] == [False, True, False]


def test_a_late_result_is_discarded_and_nothing_remains(driver: Driver) -> None:
    """The deadline counts even before the leader has expired the call."""
    (call_id,) = driver.do(*CALL)
    driver.wall_ms += 1_000
    commit(driver, "h", Effect("call.finish", (call_id, "returned", b"", None)), put("k", b""))
    assert driver.machine.get("k") is None
    while (due_ms := call_table.next_due(driver.connection)) is not None:
        driver.wall_ms = due_ms
        assert driver.do("call.expire", due_ms) == 1
    assert driver.connection.execute("SELECT calls, bytes FROM call_totals").get == (0, 0)


def test_an_older_entry_refuses_calls() -> None:
    """The message names the upgrade."""
    assert "upgraded" in Driver(version=13).do(*CALL).detail


@pytest.mark.parametrize("version", [14, 15])
def test_a_series_of_calls_needs_version_15_and_applies_once(version: int) -> None:
    """Each call has its own result, which a retry gets alone or in a series."""
    driver = Driver(version=version)
    deploy(driver, "h")
    client = driver.do("session.open")
    series = ("each", "hook.call", [CALL[1:], (*CALL[1:-2], "unknown", 1_000), CALL[1:]])
    results = driver.do(*series, client=client, seq=1)
    if version == 14:
        assert results.code == "malformed"
        return
    assert results[1].code == "unknown_handler"
    assert driver.do(*series, client=client, seq=1) == results
    assert driver.do(*CALL, client=client, seq=3) == results[2]
    assert driver.connection.execute("SELECT calls FROM call_totals").get == 2


def test_a_call_beyond_the_limit_is_not_counted(driver: Driver) -> None:
    """The last one within it is."""
    driver.connection.execute("INSERT INTO call_totals VALUES(0, ?, 0)", (CALLS_MAX - 1,))
    assert driver.do(*CALL) == [driver.machine.revision]
    assert driver.do(*CALL).code == "limit_exceeded"
    assert driver.connection.execute("SELECT calls FROM call_totals").get == CALLS_MAX


def test_timers_follow_a_rename_and_its_rollback(driver: Driver) -> None:
    """Another handler's timers are separate."""
    commit(driver, "h", timer("a"), timer("b"), timer("c"))
    commit(driver, "other", cancel_timer("n", key="c"))
    deploy(driver, "new", renamed_from="h")
    commit(driver, "new", timer("a"), cancel_timer("n", key="b"))
    assert fire(driver) == [("hook.new", "c"), ("hook.new", "a")]
    commit(driver, "new", timer("d"))
    deploy(driver, "h")
    driver.do("hook.forget", "new")
    timer_table.transfer(driver.connection, "hook.h", "hook.other", "another.topic")
    assert fire(driver)[2:] == [("hook.h", "d")]


def test_forgetting_a_handler_deletes_its_timers(driver: Driver) -> None:
    """One that is due before the purge does not fire."""
    commit(driver, "h", timer("a"), publish_later("t", b"", delay="1d", name="n"))
    deploy(driver)
    assert driver.do("hook.forget", "h") is True
    assert fire(driver) == []
    while next_purge(driver.connection) is not None:
        driver.do("timer.purge", 0)
    for table in ("timers", "timer_owners", "delayed_events"):
        assert driver.connection.execute(f"SELECT count(*) FROM {table}").get == 0


def test_replacing_a_timer_does_not_read_the_others(driver: Driver) -> None:
    """SQLite does the same work with a thousand of them."""

    def count_instructions() -> int:
        instructions: list[None] = []
        driver.connection.set_progress_handler(lambda: bool(instructions.append(None)), 1)
        commit(driver, "h", timer("0"))
        driver.connection.set_progress_handler(None)
        return len(instructions)

    commit(driver, "h", timer("0"))
    alone = count_instructions()
    commit(driver, "h", *(timer(str(key)) for key in range(1_000)))
    assert count_instructions() < alone + 500

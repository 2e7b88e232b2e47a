"""Tests for the limits on the cost of applying one request, which blocks every node."""

from typing import Any

import pytest

from cluster.core.machine import kv_table, operations, transactions
from cluster.core.machine.machine import UNCOMMITTED_BYTES_MAX
from cluster.core.machine.operations import REGULAR
from hooks.schedules import runs
from pubsub.consumer_groups import dead_letters, purging
from pubsub.group_state import competing_tables, effect_unit, job_tables
from tests.harness.entries import Driver
from tremula.limits.events import EXPIRE_MEMBERSHIPS_MAX, LEASES_EXPIRED_EVENTS_MAX
from tremula.limits.keys import (
    EXPIRED_BYTES_MAX,
    TXN_COMPARED_BYTES_MAX,
    TXN_ROWS_MAX,
    VALUE_BYTES_MAX,
)

KEYS = 500
LARGE = bytes(20_000)


def filled() -> Driver:
    """Return a driver whose state has `KEYS` short keys."""
    driver = Driver()
    driver.do("batch", [["put", f"{number:x}", b""] for number in range(KEYS)])
    return driver


def test_transaction_reads_a_bounded_number_of_rows() -> None:
    """A transaction that reads too many rows is rejected, however small the request and rows
    are."""
    driver = filled()
    max_count = TXN_ROWS_MAX // KEYS
    assert driver.do("txn", [], [["range", "", "", None, None, True]] * max_count)[0] is True
    rejection = driver.do("txn", [], [["put", "x", b""], *[["range", "", ""]] * (max_count + 1)])
    assert (rejection.code, str(TXN_ROWS_MAX) in rejection.detail) == ("limit_exceeded", True)
    assert driver.machine.get("x") is None


def test_older_entry_has_no_row_limit() -> None:
    """The row limit does not apply to older entries, which nodes without the limit also apply."""
    driver = filled()
    items = [["range", "", "", None, None, True]] * (20_000 // KEYS + 1)
    packed = operations.pack(0, 0, "txn", [[], items])
    applied = driver.apply(bytes((REGULAR,)) + operations.seal([packed], 1, 1, 3))
    assert applied.results[0][0] is True


def test_released_entries_keep_their_row_limit() -> None:
    """Entries before version 10 may scan 20,000 rows."""
    driver = Driver(version=9)
    driver.do("batch", [["put", f"{number:x}", b""] for number in range(KEYS)])
    items = [["range", "", "", None, None, True]] * (20_000 // KEYS)
    assert driver.do("txn", [], items)[0] is True
    assert driver.do("txn", [], items + items[:1]).code == "limit_exceeded"


def test_compares_read_a_bounded_number_of_bytes() -> None:
    """Value comparisons count toward a byte limit, and other comparisons do not."""
    driver = Driver()
    driver.do("put", "k", bytes(VALUE_BYTES_MAX))
    many = TXN_COMPARED_BYTES_MAX // VALUE_BYTES_MAX + 1
    assert driver.do("txn", [["k", "version", "=", 1]] * many, []) == [True, []]
    rejection = driver.do("txn", [["k", "value", "!=", b""]] * many, [])
    assert rejection.code == "limit_exceeded"
    assert driver.do("txn", [["k", "value", "!=", b""]] * (many - 1), []) == [True, []]


def test_ranges_skip_a_bounded_number_of_expired_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Expired keys that are not yet removed count toward a limit for each range that skips them."""
    monkeypatch.setattr(transactions, "TXN_EXPIRED_ROWS_MAX", 3 * KEYS)
    driver = Driver()
    driver.do("batch", [["put", f"{number:x}", b"", 1] for number in range(KEYS)])
    driver.wall_ms += 1
    assert driver.do("txn", [], [["range", "", ""]] * 3) == [True, [[[], False]] * 3]
    assert driver.do("txn", [], [["range", "", ""]] * 4).code == "limit_exceeded"


def test_reads_in_handler_effects_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads in a handler's transaction are skipped, because no caller receives their results."""
    driver = filled()
    driver.do("group.define", "g", "t", 1, "latest", 1)
    driver.do("group.join", "g", "m", 10_000)
    revision = driver.do("publish", "t", None, b"")
    reads: list[str] = []
    monkeypatch.setattr(kv_table, "range_", lambda *args, **more: reads.append("range"))
    effect = ["txn", [[], [["range", "", ""], ["get", "1"], ["put", "done", b""]]]]
    row = [0, 1, revision, [], False, 1, []]
    assert driver.do("group.checkpoint", "g", "m", [row], [[0, revision, [effect]]]) == []
    assert driver.machine.get("done") is not None
    assert reads == []


@pytest.mark.slow
def test_large_values_expire_in_smaller_batches() -> None:
    """An expiry batch is limited in bytes, because each page of a value is freed separately."""
    driver = Driver()
    max_count = EXPIRED_BYTES_MAX // VALUE_BYTES_MAX
    for number in range(max_count + 1):
        driver.do("put", str(number), bytes(VALUE_BYTES_MAX), 1)
    driver.wall_ms += 1
    assert driver.do("kv.expire", driver.wall_ms) == max_count
    assert driver.do("kv.expire", driver.wall_ms) == 1


def test_member_leaves_many_groups_in_batches() -> None:
    """A member that leaves many groups releases its leases at once, without using up an attempt,
    and its partitions in batches."""
    driver = Driver()
    names = [f"g{number:03}" for number in range(EXPIRE_MEMBERSHIPS_MAX + 2)]
    for name in names:
        driver.do("group.define", name, "t", 1, "earliest", 1)
        driver.do("group.join", name, "m", 10_000)
    driver.do("group.define", "z", "t", 1, "earliest", 1, {"mode": "competing"})
    driver.do("group.join", "z", "m", 10_000)
    driver.do("publish", "t", None, b"")
    driver.do("group.fetch", "z", "m", 1, 1_000)

    assert driver.do("group.leave", "m") == len(names) + 1
    assert driver.rows()["competing_waiting"][0][2] == 0, "no attempt counts"
    assert len(driver.rows()["group_members"]) == 3
    assert driver.do("group.expire", driver.elapsed_ms) == 3
    assert driver.rows()["group_sessions"] == []


def test_joining_after_expiry_reassigns_many_groups_in_batches() -> None:
    """The expired run is fenced in every group, also in one that it joins again before its turn."""
    driver = Driver()
    names = [f"g{number:03}" for number in range(EXPIRE_MEMBERSHIPS_MAX + 3)]
    for name in names:
        driver.do("group.define", name, "t", 1, "earliest", 1)
        driver.do("group.join", name, "m", 1_000)
    driver.elapsed_ms += 1_000
    driver.do("group.join", names[0], "m", 1_000)
    assert len(driver.rows()["group_members"]) == 1
    driver.do("group.join", names[-1], "m", 1_000)
    old_run = [[0, 1, 0, [], False, 0, []]]
    assert driver.do("group.checkpoint", names[-1], "m", old_run, []).code == "fenced"
    assert driver.do("group.rebalance", driver.elapsed_ms) == 2
    assert [row[2] for row in driver.rows()["group_partitions"]].count("m") == 2
    assert driver.rows()["group_moves"] == []


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale the limits on stored bytes down to two `LARGE` values."""
    for module in (effect_unit, runs):
        monkeypatch.setattr(module, "REPLACED_BYTES_MAX", 50_000)
    monkeypatch.setattr(effect_unit, "_UNMEASURED_OPERATIONS_MAX", 2)
    monkeypatch.setattr(competing_tables, "FAILED_BYTES_MAX", 30_000)
    monkeypatch.setattr(job_tables, "JOBS_DELETED_BYTES_MAX", 30_000)


def lease_three(driver: Driver, payload: bytes) -> list[list[int]]:
    """Lease three events that have one delivery, and return the revision and token of each."""
    options = {"mode": "competing", "max_deliveries": 1, "lease_ms": 1_000}
    driver.do("group.define", "g", "t", 1, "latest", 1, options)
    driver.do("group.join", "g", "m", 10_000)
    return [
        [driver.do("publish", "t", None, payload), driver.do("group.fetch", "g", "m", 1, 1)[0]]
        for _ in range(3)
    ]


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize(("verdict", "argument"), [("dead", "e"), ("nack", None)])
@pytest.mark.parametrize("version", [9, operations.VERSION])
def test_large_events_are_dead_lettered_a_few_at_a_time(
    verdict: str, argument: Any, version: int
) -> None:
    """One event always fits, and older entries have no limit."""
    driver = Driver(version=version)
    first, *others = [[*each, verdict, argument] for each in lease_three(driver, LARGE)]
    result = driver.do("group.settle", "g", "m", others, [])
    assert result == [] if version == 9 else result.code == "too_costly"
    assert driver.do("group.settle", "g", "m", [first], []) == []


@pytest.mark.parametrize(("version", "left"), [(9, 0), (operations.VERSION, 2)])
def test_the_dead_letters_of_a_removed_group_are_deleted_in_slices(
    monkeypatch: pytest.MonkeyPatch, version: int, left: int
) -> None:
    """The group is gone at once, and a new one of its name does not inherit them."""
    monkeypatch.setattr(purging, "FAILED_BYTES_MAX", len(LARGE))
    driver = Driver(version=version)
    driver.do("group.settle", "g", "m", [[*e, "dead", "e"] for e in lease_three(driver, LARGE)], [])
    assert driver.do("group.remove", "g") is True
    driver.do("group.define", "g", "t", 1, "latest", 1)
    assert dead_letters.listing(driver.connection, "g") == []
    for _ in range(left):
        assert purging.next_due(driver.connection) == 0
        assert driver.do("group.purge", 0) == 1
    assert purging.next_due(driver.connection) is None
    for table in ("dead_letters", "dead_letter_failures", "dead_letter_events"):
        assert driver.connection.execute(f"SELECT count(*) FROM {table}").get == 0


def test_copying_a_large_event_makes_a_commit_due() -> None:
    """The entry is small, but a commit after several of them would take long."""
    driver = Driver()
    first, *_ = lease_three(driver, bytes(UNCOMMITTED_BYTES_MAX))
    driver.machine.commit()
    packed = operations.pack(0, 0, "group.settle", ["g", "m", [[*first, "dead", "e"]], []])
    command = bytes((REGULAR,)) + operations.seal([packed], 1, 1)
    driver.machine.apply(driver.machine.applied_index + 1, 1, command)
    assert driver.machine.is_commit_due


def lease_jobs(driver: Driver, count: int) -> list[list[int]]:
    """Submit and lease jobs, and return the id and token of each."""
    driver.do("txn", [], [["job.submit", "q", "n", b""]] * count)
    driver.do("group.join", "job.q", "m", 10_000)
    token, _, leased, *_ = driver.do("group.fetch", "job.q", "m", count, 1 << 20)
    return [[item[0], token] for item in leased]


@pytest.mark.parametrize("version", [9, operations.VERSION])
def test_outcomes_with_many_steps_are_applied_in_parts(version: int) -> None:
    """Older entries have no such limit."""
    driver = Driver(version=version)
    nacks = [[*each, "nack", None] for each in lease_jobs(driver, 900)]
    result = driver.do("group.settle", "job.q", "m", nacks, [])
    assert result == [] if version == 9 else result.code == "too_costly"
    assert len(driver.do("group.settle", "job.q", "m", nacks[:450], [])) == 450 * (version == 9)


def test_a_long_lease_expires_in_slices() -> None:
    """The rest of the lease stays expired until the timer releases it."""
    driver = Driver()
    *_, last = lease_jobs(driver, LEASES_EXPIRED_EVENTS_MAX + 2)
    driver.do("group.leave", "m")
    ((_, code, _),) = driver.do("group.settle", "job.q", "m", [[*last, "ack", None]], [])
    assert code == "fenced"
    assert [driver.do("lease.expire", driver.elapsed_ms) for _ in range(2)] == [2, 0]


@pytest.mark.usefixtures("small_limits")
def test_leases_of_large_events_expire_in_smaller_batches() -> None:
    """Each may become a dead letter with a copy of the event."""
    driver = Driver()
    lease_three(driver, LARGE)
    driver.elapsed_ms += 1_000
    assert [driver.do("lease.expire", driver.elapsed_ms) for _ in range(2)] == [2, 1]


@pytest.mark.usefixtures("small_limits")
def test_the_effects_of_one_event_replace_a_bounded_number_of_bytes() -> None:
    """Such effects cannot be split, so their event becomes a dead letter."""
    driver = Driver()
    driver.do("batch", [["put", key, LARGE] for key in "ab"])
    delayed = driver.do("publish_later", "u", None, LARGE, None, None, None, 60_000)
    (revision, token), *_ = lease_three(driver, b"")
    effects = [["delete", ["a"]], ["txn", [[], [["put", "b", b""]]]], ["delayed.cancel", [delayed]]]
    acks = [[revision, token, "ack", None]]
    ((_, code, _),) = driver.do("group.settle", "g", "m", acks, [[revision, effects]])
    assert (code, driver.machine.get("a").value) == ("limit_exceeded", LARGE)


@pytest.mark.usefixtures("small_limits")
def test_schedules_that_replace_large_values_fire_in_smaller_batches() -> None:
    """The other slots stay due."""
    driver = Driver()
    slot_ms = driver.wall_ms
    for key in "abc":
        driver.do("put", key, LARGE)
        driver.do("schedule.define", key, {"effects": [["delete", [key]]]}, slot_ms, slot_ms)
    firings = [[key, slot_ms, slot_ms, 0, None, None, None] for key in "abc"]
    assert [driver.do("schedule.fire", firings) for _ in range(2)] == [2, 1]


@pytest.mark.usefixtures("small_limits")
def test_large_jobs_fail_and_are_discarded_without_reading_them_all() -> None:
    """A failure follows the job's options from its summary. Discarding leaves some jobs to the
    timer that deletes ended ones."""
    driver = Driver()
    job = "q", "n", LARGE, None, None, {"max_attempts": 1}
    ids = [driver.do("job.submit", *job)[0] for _ in range(3)]
    driver.do("group.join", "job.q", "m", 10_000)
    token = driver.do("group.fetch", "job.q", "m", 3, 1 << 20)[0]
    driver.machine.connection.execute("UPDATE job_contents SET content = x'c1'")  # not msgpack
    driver.do("group.settle", "job.q", "m", [[each, token, "nack", None] for each in ids], [])
    assert driver.do("group.discard", "job.q", ids) == 3
    assert (len(driver.rows()["jobs"]), driver.rows()["dead_letters"]) == (1, [])
    driver.do("job.due", driver.wall_ms)
    assert driver.rows()["jobs"] == driver.rows()["job_summaries"] == []
    assert driver.rows()["job_queues"][0][1:4] == (0, 0, 0)

"""The key history in the state machine: its switch, its bounds, erasure and raised revisions."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine.key_history import history
from cluster.core.machine.operations import pack
from cluster.core.machine.weights import weigh
from cluster.core.raft.proposals import EXCLUSIVE_WEIGHT
from cluster.features.etcd import ranges
from cluster.features.etcd.operations import next_trim
from tests.cluster.features.erasure.stored_secret import VALUE, erase, tables_with_secret
from tests.cluster.features.etcd.model import URL, put, with_history
from tests.harness.entries import Driver
from tremula.events import ancestry
from tremula.limits.keys import OLDER_VALUE_BYTES_MAX, VALUE_BYTES_MAX

HOUR_MS = 3_600_000
DELETE_ALL = ["delete", b"\0", b"\0", False]


def bounds_of(driver: Driver) -> history.Bounds:
    """Return the bounds, which are the same in memory and on disk."""
    bounds = driver.machine.history_bounds
    assert bounds is not None
    assert bounds == history.bounds(driver.connection)
    return bounds


def changes(driver: Driver) -> list[history.HistoryChange]:
    """Return all changes from the floor on."""
    return history.read(driver.connection, bounds_of(driver).floor, bytes_max=1 << 30)[0]


def trim(driver: Driver) -> None:
    """Do what the leader's timer does."""
    while (due_ms := next_trim(driver.connection)) is not None and due_ms <= driver.wall_ms:
        driver.do("etcd.trim", driver.wall_ms)


def test_the_history_is_on_while_a_member_has_the_port() -> None:
    """It starts compacted unless the store is new, and is deleted with the last port."""
    assert bounds_of(with_history()).floor == -1
    driver = Driver()
    driver.do("put", "k", b"1")
    assert driver.do("etcd.txn", [], [put(b"k")]).code == "etcd_off"
    for node in "n1", "n2":
        driver.do("etcd.declare", node, URL)
    assert bounds_of(driver) == (2, 2, 2)
    assert driver.do("etcd.declare", "n1", None) is True
    driver.do("put", "k", b"2")
    assert [each.prev for each in changes(driver)] == [(b"k", b"1", 1, 1, 1, 0)]
    driver.membership("removed", "n2", "", [["n1", "u", "a:1", "voter"]])
    driver.do("put", "k", b"3")
    trim(driver)
    assert (driver.machine.history_bounds, driver.rows()["key_history"]) == (None, [])
    assert driver.do("etcd.declare", "n2", URL).code == "unknown_member"


def test_alarms_last_until_they_are_cleared_or_the_last_port_goes(tmp_path: Path) -> None:
    """Without a port, `etcdctl` could not clear them."""
    assert with_history(version=10).do("etcd.alarm", 1, True).code == "unknown_operation"
    driver = with_history(path=tmp_path / "state.db")
    calls = (2**64 - 1, True), (0, True), (0, True), (0, False), (0, False)
    assert [driver.do("etcd.alarm", *call) for call in calls] == [True, True, False, True, False]
    assert [each[1] for each in driver.audit_changes()].count("etcd.alarm") == 3
    driver.reopen()
    assert driver.machine.alarms == [2**64 - 1]
    driver.do("etcd.declare", "n1", None)
    assert driver.machine.alarms == []
    assert driver.do("etcd.alarm", 1, True).code == "etcd_off"


def test_only_changes_of_keys_move_the_head(tmp_path: Path) -> None:
    """Native revisions stay one for each event, also after a restart."""
    driver = with_history(path=tmp_path / "state.db")
    assert driver.do("etcd.txn", [], [put(b"a"), put(b"b")])[:2] == [2, driver.term]
    driver.do("publish", "t", None, b"")
    driver.reopen()
    assert (bounds_of(driver).head, driver.machine.revisions("b")) == (2, (3, 3, 1))
    assert [(each.revision, each.key) for each in driver.events()[:2]] == [(2, "a"), (3, "b")]
    assert driver.do("etcd.compact", 3).code == "future_revision"
    assert driver.do("etcd.compact", 2) == [2, driver.term]
    assert driver.do("etcd.compact", 2).code == "revision_compacted"


def test_age_and_size_bound_the_history() -> None:
    """The newest change always stays."""
    driver = with_history(HOUR_MS, 10_000)
    for _ in range(30):
        head = driver.do("put", "k", bytes(1_000))
    trim(driver)
    assert [each.revision for each in changes(driver)] == [*range(head - 10, head + 1)]
    driver.wall_ms += 2 * HOUR_MS
    trim(driver)
    assert (bounds_of(driver), len(driver.rows()["key_history"])) == ((head, head, head), 1)
    assert next_trim(driver.connection) is None


def test_an_entry_that_replaces_too_much_compacts_the_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No reader gets a value that was not copied."""
    monkeypatch.setattr(history, "REPLACED_BYTES_MAX", 10_000)
    driver, count = with_history(), 7
    for number in range(count):
        driver.do("put", str(number), bytes(2_000))
    head = driver.entry(*(pack(0, 0, "delete", [str(n)]) for n in range(count))).results[-1]
    assert bounds_of(driver) == (head, head, head)
    assert [each[2:4] for each in changes(driver)] == [(None, None)]


def test_deferred_values_leave_the_same_state_as_values_written_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Replicas of any release agree, also after a rollback or an erasure."""
    large, states = VALUE + bytes(2_000), []
    for slice_bytes in 0, 1 << 30:
        monkeypatch.setattr(history, "SLICE_BYTES", slice_bytes)
        driver = with_history(commits_each=False)
        driver.do("batch", [["put", key, large] for key in "abc"])
        applied = driver.entry(
            pack(0, 0, "batch", [[["put", "a", b""], ["delete", "b"]]]),
            pack(0, 0, "etcd.txn", [[], [DELETE_ALL, put(b"c", None)]]),
            pack(0, 0, "put", ["d", b""]),  # takes a revision that was rolled back
            pack(0, 0, "put", ["e", b""]),
            pack(0, 0, "erasure.start", ["a"]),
        )
        driver.entry(pack(0, 0, "erasure.step", [0]), pack(0, 0, "delete", ["c"]))
        driver.machine.commit()
        assert applied.results[1].code == "key_not_found"
        states.append((driver.rows(), driver.machine.digest))
    assert states[0] == states[1]
    query = "SELECT key, old_value FROM key_history WHERE old_value IS NOT NULL ORDER BY revision"
    assert driver.connection.execute(query).fetchall() == [("b", large), ("c", large)]


def test_an_expired_key_is_visible_until_its_event() -> None:
    """A transaction that puts it expires it first, at an earlier revision."""
    driver = with_history()
    driver.do("batch", [["put", key, b"old", 10] for key in "abc"])
    driver.do("etcd.txn", [], [put(b"c", b"new", None)])
    driver.wall_ms += 10
    driver.do("publish", "t", None, b"")
    assert driver.machine.get("c") is None  # a put that keeps the lease keeps a TTL too
    assert ranges.get(driver.connection, b"a") is not None
    items = [put(b"a"), ["delete", b"b", b"", False]]
    result = driver.do("etcd.txn", [[b"a", b"", "create", "=", 0]], items)
    assert result == [8, 1, True, [[8, None], [8, 1, []]]]
    topics = [each.topic.rpartition(".")[2] for each in driver.events(7)]
    assert topics == ["ttl_expired", "write_committed", "ttl_expired"]


def test_a_native_lock_and_etcds_recipe_share_one_queue() -> None:
    """The fencing token is the create revision."""
    driver = with_history()
    driver.do("lease.grant", HOUR_MS, 1)
    first = ["range", b"l/", b"l0", {"sort": "create", "limit": 1}]
    join = [[b"l/1", b"", "create", "=", 0]], [put(b"l/1", b"", 1), first]
    assert driver.do("etcd.txn", *join)[3][1][1][0][0] == b"l/1"
    token, is_holder = driver.do("lock.acquire", "l/2", b"", HOUR_MS)
    assert not is_holder
    driver.do("etcd.txn", [], [["delete", b"l/1", b"", False]])
    assert driver.do("txn", [["l", "lock", "=", token]], [])[0]
    assert driver.do("etcd.txn", *join)[3][1][1][0][:3] == [b"l/2", b"", token]


@pytest.mark.parametrize("target", [["k"], [None, 3]])
def test_erasure_covers_the_history_and_stored_results(target: list[Any]) -> None:
    """The history is compacted up to the change that replaced the value."""
    driver = with_history()
    session = driver.do("session.open")
    driver.do("etcd.txn", [], [put(b"a"), put(b"k", VALUE)])
    replaced = driver.do("etcd.txn", [], [put(b"k", b"new")], client=session, seq=1)[0]
    driver.do("put", "a", b"later")
    assert {"key_history", "session_results"} <= tables_with_secret(driver)
    erase(driver, *target)
    assert tables_with_secret(driver) == set()
    assert bounds_of(driver).intact_from == replaced
    assert [(each.key, bool(each.prev)) for each in changes(driver)] == [
        (b"k", False),
        (b"a", True),
    ]


@pytest.mark.parametrize("target", [["k"], [None, 2]])
def test_erasing_a_value_that_its_own_transaction_deleted_compacts_all_of_it(
    target: list[Any],
) -> None:
    """A watch would otherwise get the put with an empty value. The keys stay readable."""
    driver = with_history()
    revision = driver.do("etcd.txn", [], [put(b"k", VALUE), DELETE_ALL])[0]
    erase(driver, *target)
    assert tables_with_secret(driver) == set()
    assert bounds_of(driver) == (revision + 1,) * 3
    later = driver.do("put", "k", b"new")
    assert [each.revision for each in changes(driver)] == [later]


def test_a_value_that_its_own_transaction_deleted_is_always_copied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Compacting up to that transaction leaves its put in the history."""
    monkeypatch.setattr(history, "REPLACED_BYTES_MAX", 0)
    driver = with_history()
    driver.do("etcd.txn", [], [put(b"k", bytes(2_000)), DELETE_ALL])
    assert [each.kv and each.kv.value for each in changes(driver)] == [bytes(2_000), None]


def test_a_raised_revision_leaves_a_gap_that_is_neither_lag_nor_loss(tmp_path: Path) -> None:
    """It needs an entry without earlier events, and does nothing the second time."""
    driver = with_history(path=tmp_path / "state.db")
    raising = pack(0, 0, "etcd.raise_revision", [1_000])
    assert weigh(raising) > EXCLUSIVE_WEIGHT
    assert driver.entry(pack(0, 0, "put", ["a", b""]), raising).results[1].code == "try_again"
    assert driver.entry(raising, pack(0, 0, "put", ["b", b""])).results == [[1_001, 1], 1_002]
    cluster_id = driver.machine.cluster_id
    assert ancestry.count_revisions(cluster_id.ancestors, 1, 1_002) == 4
    assert ancestry.lost_with(cluster_id, 500) is None
    driver.reopen()
    assert driver.entry(raising).results == [[1_002, 1]]
    assert [each.revision for each in driver.log()] == [1, 2, 1_001, 1_002]
    assert bounds_of(driver).floor == 1_001


@pytest.mark.parametrize(("version", "limit"), [(9, OLDER_VALUE_BYTES_MAX), (10, VALUE_BYTES_MAX)])
def test_larger_values_need_entry_version_10(version: int, limit: int) -> None:
    """Nodes of the last release reject them."""
    driver = Driver(version=version)
    for size, is_accepted in (limit, True), (limit + 1, False):
        value = bytes(size)
        calls: list[Any] = [
            ("put", "k", value),
            ("batch", [["put", "k", value]]),
            ("txn", [["k", "value", "=", value]], []),
        ]
        assert [not hasattr(driver.do(*call), "code") for call in calls] == [is_accepted] * 3


@pytest.mark.parametrize(("version", "audited"), [(13, 1), (14, 0)])
def test_an_earlier_put_is_not_a_change_of_the_next_operation(version: int, audited: int) -> None:
    """A move of no jobs is not audited. Older entries keep their outcome."""
    driver = Driver(version=version)
    driver.do("etcd.declare", "n1", URL)
    job_id, _ = driver.do("job.submit", "one", "any", b"")
    driver.do("queue.define", "two", {})
    move = pack(0, 0, "job.move", ["one", [job_id], "two"])
    assert driver.entry(move).results == [1]
    before = len(driver.audit_changes())
    assert driver.entry(pack(0, 0, "put", ["k", b"v"]), move).results[1] == 0
    assert len(driver.audit_changes()) == before + audited

"""Tests that the state machine is deterministic, total, atomic per entry and crash-safe."""

import random
import shutil
from pathlib import Path
from typing import Any

import apsw
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import kv_table, operations, state
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import (
    EACH,
    NO_OP,
    REGULAR,
    VERSION,
    VERSION_MIN,
    UnsupportedEntry,
)
from cluster.core.machine.registry import OPERATIONS, RegisteredOperation, by_version
from cluster.core.machine.results import Applied
from pubsub import group_reads
from tests.harness.entries import Driver, dump, put
from tremula.limits.events import MEMBERS_MAX
from tremula.limits.keys import DIGESTS_MAX
from tremula.values.rejection import Rejection

MEMBERS = [["a", "uid-a", "a:1", "voter"], ["b", "uid-b", "b:1", "learner"]]


def script(seed: int, entries: int) -> list[tuple[int, int, bytes]]:
    """Generate a log with many kinds of operations, using a separate machine."""
    driver, rng = Driver(), random.Random(seed)
    driver.membership("added_learner", "b", "b:1", MEMBERS)
    clients = [driver.do("session.open") for _ in range(3)]
    seqs = dict.fromkeys(clients, 0)
    driver.do("group.define", "g", ">", 4, "earliest", 1)
    driver.do("group.join", "g", "m1", 60_000)
    for _ in range(entries):
        driver.wall_ms += rng.randrange(-50, 500)
        driver.elapsed_ms += rng.randrange(-50, 20_000)
        if rng.random() < 0.05:
            driver.term += 1
            driver.no_op(rng.choice("ab"), ["a"], ["b"])
        driver.entry(*[operation(rng, driver, seqs) for _ in range(rng.randrange(1, 12))])
    return driver.entries


def operation(rng: random.Random, driver: Driver, seqs: dict[int, int]) -> bytes:
    """Return a random packed operation, which is occasionally a retry or garbage."""
    client = rng.choice([0, *seqs])
    if client:
        seqs[client] += rng.choice([0, 1, 1, 1, 1, 2])
    key = f"k/{rng.randrange(30)}"
    put_item = ["put", key, rng.randbytes(rng.choice([3, 50, 3000])), rng.choice([None, 900])]
    members = [f"m{number}" for number in range(1, 4)]
    choices: list[list[Any]] = [
        put_item,
        put_item,
        ["put", key, b"", None, rng.randrange(100)],
        ["delete", key],
        ["batch", [put_item, ["delete", f"k/{rng.randrange(30)}"]]],
        ["txn", [[key, "exists", "=", True]], [put_item, ["get", key]], [["delete", key]]],
        ["publish", "orders.created", key, b"payload", None, {"h": "v"}],
        ["publish", "orders.paid", key, b"", None, None, {"message_id": key}],
        ["publish", "orders.paid", key, b"", None, None, {"expected_last_revision": 150}],
        ["publish_batch", [["t", key, b"", None, None, {"message_id": key}], ["u", key, b""]]],
        ["publish_later", "late", key, b"", None, None, None, rng.randrange(2_000)],
        ["delayed.cancel", rng.randrange(60)],
        ["delayed.publish", driver.wall_ms, 3],
        ["message.forget", driver.elapsed_ms],
        ["kv.expire", driver.wall_ms, 10],
        ["session.expire", driver.elapsed_ms],
        ["group.join", "g", rng.choice(members), 60_000],
        ["group.leave", rng.choice(members)],
        ["group.expire", driver.elapsed_ms],
        ["group.seek", "g", "latest"],
        checkpoint(rng, driver, key),
        ["unheard of", 1, 2],
    ]
    name, *args = rng.choice(choices)
    packed = operations.pack(client, seqs.get(client, 0), name, args, "actor", ["correlation"])
    return packed if rng.random() > 0.02 else packed[: rng.randrange(len(packed))]


def checkpoint(rng: random.Random, driver: Driver, key: str) -> list[Any]:
    """Build a checkpoint of a member's partitions, with an effect."""
    member = rng.choice(["m1", "m2", "m3"])
    owned = group_reads.assignments(driver.connection, member)
    progress = [
        [item.partition, item.token, item.floor + rng.randrange(3), [], False, 1, []]
        for item in owned
    ]
    effects = [
        [item.partition, item.floor + 1, [["put", [key, b"effect"]], ["publish", ["t", None, b""]]]]
        for item in owned[:1]
    ]
    return ["group.checkpoint", "g", member, progress, effects]


@pytest.mark.slow
def test_two_machines_agree_though_one_restarts(tmp_path: Path) -> None:
    """The same entries give the same rows, results and digests; a replay changes nothing."""
    entries = script(seed=1, entries=120)
    steady = Driver(tmp_path / "steady.db")
    restarting = Driver(tmp_path / "restarting.db")
    for position, entry in enumerate(entries):
        one = steady.machine.apply(*entry)
        other = restarting.machine.apply(*entry)
        assert one == other
        if position % 17 == 0:
            restarting.machine.commit()
            state.checkpoint(restarting.connection)
            restarting.reopen()
            for old in entries[max(0, position - 5) : position + 1]:
                again = restarting.machine.apply(*old)
                assert (again.results, again.batch) == ([], None)
    assert steady.machine.digest == restarting.machine.digest
    steady.machine.commit()
    restarting.machine.commit()
    assert steady.rows() == restarting.rows()
    assert state.load(steady.connection) == state.load(restarting.connection)
    assert state.verify(steady.connection) > 0
    assert any(steady.rows().values())


def test_different_entries_give_different_digests() -> None:
    """The digest covers the command, results and events, so it reveals a diverged node."""
    one, other = Driver(), Driver()
    assert one.digest_after(put("a")) == other.digest_after(put("a"))
    assert one.digest_after(put("b", b"1")) != other.digest_after(put("b", b"2"))
    assert one.digest_after(put("c")) != other.digest_after(put("c")), "differences stay"


def test_diverged_rows_change_the_digest_when_read() -> None:
    """A result that differs between nodes changes the digest, even if there is no event."""
    one, other = Driver(), Driver()
    for driver in (one, other):
        driver.do("put", "a", b"1")
    other.connection.execute("UPDATE kv SET value = ?", (b"2",))
    other.machine = Machine(other.connection)  # starts with no cached rows
    read = operations.pack(0, 0, "txn", [[], [["get", "a"]], []])
    assert one.digest_after(read) != other.digest_after(read)


def test_a_late_rejection_is_rolled_back() -> None:
    """A rejoin first ends the expired session, which is rolled back if the group is full."""
    driver = Driver()
    driver.do("group.define", "full", ">", 1, "earliest", 1)
    for number in range(MEMBERS_MAX):
        driver.do("group.join", "full", f"m{number}", 600_000)
    driver.do("group.define", "g", ">", 1, "earliest", 1)
    driver.do("group.join", "g", "late", 1_000)
    driver.elapsed_ms += 1_000
    before = driver.rows()
    refused = driver.do("group.join", "full", "late", 1_000)
    assert isinstance(refused, Rejection)
    assert driver.rows() == before


def test_an_early_result_holds_after_a_crash(tmp_path: Path) -> None:
    """A node that dies just after its response applies the entry again with the same result."""
    driver, reported = Driver(tmp_path / "state.db"), []
    client = driver.do("session.open")

    def apply_and_crash(seq: int, name: str, *args: object) -> None:
        def crash(index: int, term: int, results: list[object]) -> None:
            reported.extend(results)
            raise SystemExit

        body = operations.seal([operations.pack(client, seq, name, args)], 1, 1, driver.version)
        driver.machine.changed_metadata = False
        driver.machine.apply(driver.machine.applied_index + 1, 1, b"\0" + body, crash)
        driver.machine.commit()

    apply_and_crash(1, "lease.grant", 60_000)  # other components must see such a change first
    with pytest.raises(SystemExit):
        apply_and_crash(2, "put", "k", b"v")
    driver.reopen()
    assert driver.machine.get("k") is None
    assert reported == [driver.do("put", "k", b"v", client=client, seq=2)]


@pytest.mark.slow
def test_recovery_reapplies_exactly_the_missing_entries(tmp_path: Path) -> None:
    """Files copied before, between and during transactions all recover to the same state."""
    entries = script(seed=2, entries=60)
    driver = Driver(tmp_path / "state.db")
    copies: list[Path] = []
    applied: list[Applied] = []
    for position, entry in enumerate(entries):
        if position % 5 == 0:
            copies.append(copy_files(tmp_path, len(copies)))
        if position % 5 == 1:
            # Caches are small, so applied but uncommitted changes can be in the file too.
            driver.connection.cache_flush()
            copies.append(copy_files(tmp_path, len(copies)))
        if position % 3 == 0:
            driver.machine.commit()
        if position % 24 == 0:
            state.checkpoint(driver.connection)
        applied.append(driver.machine.apply(*entry))
    driver.machine.commit()
    rows = driver.rows()
    for path in copies:
        machine = Machine(state.open_state(path))
        present = machine.applied_index - 1
        again = [machine.apply(*entry) for entry in entries]
        assert again[present:] == applied[present:]
        assert not any(repeated.results or repeated.batch for repeated in again[:present])
        assert machine.digest == driver.machine.digest
        machine.commit()
        assert dump(machine.connection) == rows
        state.verify(machine.connection)
        machine.connection.close()


def copy_files(directory: Path, number: int) -> Path:
    """Copy the database and its write-ahead log, as a crash at this moment would leave them."""
    target = directory / f"crash-{number}.db"
    for suffix in ("", "-wal"):
        source = directory / f"state.db{suffix}"
        if source.exists():
            shutil.copy(source, directory / f"{target.name}{suffix}")
    return target


scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    st.text(max_size=5),
    st.sampled_from(["g", "m1", "put", "key", "latest", "a.b", ">", "hooks.x", "", "=", "ep_g"]),
    st.binary(max_size=5),
)  # fmt: skip
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=3), inner, max_size=3)
    ),
    max_leaves=12,
)
NAMES = [*OPERATIONS, EACH, "nothing"]
garbage = st.one_of(
    st.binary(max_size=40),
    st.tuples(
        st.integers(0, 3), st.integers(0, 5), st.sampled_from(NAMES), st.lists(values, max_size=6)
    ).map(lambda items: operations.pack(*items)),
    st.tuples(values, values, values, values, values, values).map(
        lambda items: operations.pack(*items)
    ),
)


@pytest.mark.slow
@given(st.lists(garbage, min_size=1, max_size=8))
def test_apply_is_total(payloads: list[bytes]) -> None:
    """Garbage never raises, and a rejection changes only the digest and the stored results."""
    driver = prepared()
    for payload in payloads:
        before, digest = rows_without_results(driver), driver.machine.digest
        applied = driver.entry(payload)
        assert len(applied.results) == 1
        if isinstance(applied.results[0], Rejection):
            assert rows_without_results(driver) == before
            assert applied.batch is None
        assert driver.machine.digest != digest
    driver.connection.close()


@pytest.mark.slow
@given(st.binary(max_size=40), st.integers(0, 2))
def test_no_command_breaks_the_machine(body: bytes, kind: int) -> None:
    """A malformed entry is rejected, and an entry from a newer release stops the node."""
    driver = prepared()
    before = rows_without_results(driver)
    try:
        applied = driver.apply(bytes((kind,)) + body)
    except UnsupportedEntry:
        pass
    else:
        assert [type(result) for result in applied.results] in ([], [Rejection])
    assert rows_without_results(driver) == before
    driver.connection.close()


def prepared() -> Driver:
    """Return a state in which the names and numbers in generated garbage can refer to something."""
    driver = Driver()
    driver.do("session.open")
    driver.do("session.open")
    driver.do("put", "key", b"value")
    driver.do("publish", "a.b", "key", b"")
    driver.do("group.define", "g", ">", 2, "earliest", 1)
    driver.do("group.join", "g", "m1", 1_000)
    driver.do("access.role", "key", ["observe"])
    driver.do("access.create", "g", "id", b"x" * 32, ["observe"], ["key"], 1_000)
    return driver


def rows_without_results(driver: Driver) -> dict[str, list[Any]]:
    """Return all rows except the stored session results."""
    rows = driver.rows()
    del rows["session_results"]
    return rows


def test_one_bad_operation_does_not_hide_its_neighbours() -> None:
    """Every operation in an entry has its own result at its own position."""
    driver = Driver()
    cut = put("b")[:-3]
    applied = driver.entry(put("a"), cut, b"", put("c"), b"\xff" * 9, put("d"))
    assert [result if type(result) is int else result.code for result in applied.results] == [
        1, "malformed", "malformed", 2, "malformed", 3,
    ]  # fmt: skip
    assert [event.key for event in driver.events()] == ["a", "c", "d"]


def test_an_applied_entry_is_ignored_and_a_gap_is_a_bug() -> None:
    """Raft may deliver an entry again after a restart, but never skips one."""
    driver = Driver()
    driver.do("put", "a", b"")
    before = driver.rows()
    for entry in [(1, 0, bytes((NO_OP,))), *driver.entries]:
        assert driver.machine.apply(*entry).results == []
    assert driver.rows() == before
    with pytest.raises(AssertionError):
        driver.machine.apply(4, 1, driver.entries[0][2])


def test_an_unexpected_exception_leaves_the_state_unchanged() -> None:
    """An exception inside `apply` rolls back the whole entry and stops the machine."""
    driver = Driver()
    driver.do("put", "a", b"")
    driver.connection.execute("CREATE TEMP TRIGGER bug BEFORE INSERT ON kv WHEN NEW.key = 'bug'"
                              " BEGIN SELECT RAISE(ABORT, 'bug'); END")  # fmt: skip
    before, digest = driver.rows(), driver.machine.digest
    with pytest.raises(apsw.ConstraintError, match="bug"):
        driver.entry(put("b"), put("bug"))
    driver.connection.exec_trace = None  # a failed machine refuses queries
    assert driver.rows() == before
    assert (driver.machine.applied_index, driver.machine.digest) == (2, digest)
    with pytest.raises(apsw.ConstraintError, match="bug"):
        driver.do("put", "c", b"")


def test_mutating_a_result_does_not_change_the_digest() -> None:
    """A list result is recorded before it is returned."""
    driver, other = Driver(), Driver()
    driver.commits_each = False
    batch = operations.pack(0, 0, "publish_batch", [[["t", None, b"v"]]])
    driver.entry(batch).results[0].clear()
    assert driver.machine.digest == other.digest_after(batch)


def test_a_storage_error_stops_the_machine() -> None:
    """Everything since the last commit is rolled back, and later calls fail too."""
    driver = Driver()
    driver.do("put", "a", b"")
    driver.machine.commit()
    before = driver.rows()
    driver.connection.execute("CREATE TEMP TRIGGER full BEFORE INSERT ON event_batches"
                              " BEGIN SELECT RAISE(ABORT, 'full'); END")  # fmt: skip
    driver.commits_each = False
    with pytest.raises(apsw.ConstraintError, match="full"):
        driver.entry(put("b"))
    with pytest.raises(apsw.ConstraintError, match="full"):
        driver.machine.commit()
    with pytest.raises(apsw.ConstraintError, match="full"):
        driver.entry(put("c"))
    with pytest.raises(apsw.ConstraintError, match="full"):
        driver.rows()
    driver.connection.exec_trace = None
    assert driver.rows() == before


def entry_of(version: int, *payloads: bytes, kind: int = REGULAR) -> bytes:
    """Build an entry with the given version."""
    return bytes((kind,)) + operations.seal(payloads, 1, 1, version)


def test_an_entry_of_a_newer_release_stops_the_machine() -> None:
    """The machine does not guess the meaning of an unknown kind or version."""
    driver = Driver()
    with pytest.raises(UnsupportedEntry):
        driver.apply(b"\x03")
    driver = Driver()
    with pytest.raises(UnsupportedEntry):
        driver.apply(bytes((REGULAR,)) + msgpack.packb([VERSION + 1, 0, 0, []]))


def test_an_older_entry_allows_only_the_operations_of_its_version() -> None:
    """A later release must return the same results as the release that wrote the entry."""
    older = RegisteredOperation(lambda apply: 0, 0, 0)
    newer = RegisteredOperation(lambda apply: 0, 0, 0, since=VERSION)
    registries = by_version(OPERATIONS | {"older": older, "newer": newer})
    assert registries[VERSION_MIN]["older"] is registries[VERSION]["older"] is older
    assert "newer" not in registries[VERSION_MIN]
    assert registries[VERSION]["newer"] is newer


def test_a_rejection_caused_by_an_older_member_gives_the_cause() -> None:
    """An operation of the newer release is rejected in an entry of the older version."""
    driver = Driver()
    correct = operations.pack(0, 0, "clock.correct", [0])
    (result,) = driver.apply(entry_of(VERSION_MIN, correct)).results
    assert result.code == "unknown_operation"
    assert "are upgraded" in result.detail
    assert "older" not in driver.do("no.such.operation").detail


def test_an_entry_that_no_release_wrote_stops_the_machine() -> None:
    """There is no version 2."""
    with pytest.raises(UnsupportedEntry, match="before the first release"):
        Driver().apply(entry_of(2, put("a")))


def test_the_newest_version_of_an_entry_is_kept(tmp_path: Path) -> None:
    """Once a version has been applied, every later leader may write it, even after a restart."""
    driver = Driver(tmp_path / "state.db")
    assert driver.machine.entry_version == VERSION_MIN
    driver.apply(entry_of(VERSION_MIN, put("a")))
    assert driver.machine.entry_version == VERSION_MIN
    driver.entry(put("b"))
    driver.machine.commit()
    driver.reopen()
    assert driver.machine.entry_version == VERSION


def test_published_topics_survive_a_restart(tmp_path: Path) -> None:
    """The topic filter takes effect at once, and is None while all topics are published."""
    driver = Driver(tmp_path / "state.db")
    topics = ("hooks.cluster.node_added", "hooks.kv.ttl_expired", "orders.created")

    def published() -> list[bool] | None:
        is_published = driver.machine.is_published
        return None if is_published is None else [is_published(topic) for topic in topics]

    assert published() is None
    driver.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
    assert published() == [True, False, True]
    driver.reopen()
    assert published() == [True, False, True]
    driver.do("hook.settings", {"publish_topics": []})
    assert published() is None


def test_the_clocks_never_run_backwards() -> None:
    """The clocks are monotonic regardless of the timestamps of successive leaders."""
    driver = Driver()
    driver.entry(put("a"))
    wall_ms, elapsed_ms = driver.wall_ms, driver.elapsed_ms
    driver.wall_ms -= 900
    driver.elapsed_ms -= 900
    assert driver.entry(put("b", b"", 1_000)).wall_ms == wall_ms
    row = kv_table.get(driver.connection, "b")
    assert row is not None
    assert row.expires_ms == wall_ms + 1_000
    assert (driver.machine.wall_ms, driver.machine.elapsed_ms) == (wall_ms, elapsed_ms)


def test_digests_of_the_newest_entries_are_remembered() -> None:
    """A bounded number of digests is kept by index, for comparison with other nodes."""
    driver = Driver()
    digests = {driver.machine.applied_index: driver.machine.digest}
    for _ in range(DIGESTS_MAX + 10):
        applied = driver.apply(bytes((NO_OP,)))
        digests[applied.index] = driver.machine.digest
    newest = sorted(digests)[-DIGESTS_MAX:]
    assert driver.machine.digests == {index: digests[index] for index in newest}


def test_operations_are_counted_by_name_and_outcome() -> None:
    """Unknown names are not counted, because they would make the metric labels unbounded."""
    driver = Driver()
    driver.do("put", "a", b"")
    driver.do("put", "a", b"", None, 9)
    driver.do("nonsense")
    assert driver.machine.operations["put"] == [1, 1]
    assert "nonsense" not in driver.machine.operations

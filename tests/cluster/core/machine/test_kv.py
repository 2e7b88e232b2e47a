"""Tests for the key-value store's operations, input validation and reads."""

from typing import Any

import pytest

from cluster.core.machine import kv_table
from tests.harness.entries import Driver
from tests.rejections import rejection_code
from tremula.limits.keys import (
    BATCH_OPERATIONS_MAX,
    HEADERS_MAX,
    KEY_BYTES_MAX,
    TTL_MS_MAX,
    TXN_RESULT_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from tremula.protocol import prefix_range


def assert_rejected(driver: Driver, name: str, *args: Any) -> str:
    """Assert that an operation is rejected without side effects, and return the code."""
    driver.entry()  # the very first entry records its version
    before, revision = driver.rows(), driver.machine.revision
    result = driver.do(name, *args)
    assert driver.rows() == before
    assert driver.machine.revision == revision
    return rejection_code(result)


def test_a_put_creates_and_updates() -> None:
    """A put creates or updates a key and tracks its revisions and version."""
    driver = Driver()
    assert driver.do("put", "a", b"1") == 1
    assert driver.do("put", "b", b"x") == 2
    assert driver.do("put", "a", b"2") == 3
    assert kv_table.get(driver.connection, "a") == kv_table.KeyRow("a", b"2", 1, 3, 2, None)
    assert kv_table.get(driver.connection, "missing") is None


def test_change_events_record_the_previous_state() -> None:
    """Write and delete events record the key's previous revision and the actor."""
    driver = Driver()
    driver.do("put", "a", b"1", 500, actor="alice")
    driver.do("put", "a", b"2")
    driver.do("delete", "a", actor="bob", meta=["trace-1"])
    create, update, delete = driver.events()
    expires_ms = driver.wall_ms + 500
    assert (create.topic, create.key) == ("hooks.kv.write_committed", "a")
    assert create.data == (b"1", 1, 1, 0, expires_ms)
    assert create.actor == "alice"
    assert update.data == (b"2", 1, 2, 1, None)
    assert (delete.topic, delete.data) == ("hooks.kv.delete_committed", (2, 2))
    assert (delete.actor, delete.correlation_id) == ("bob", "trace-1")
    assert [event.revision for event in (create, update, delete)] == [1, 2, 3]


def test_recreated_key_starts_at_version_1() -> None:
    """A key that is put after a delete has version 1 and a new create revision."""
    driver = Driver()
    driver.do("put", "a", b"1")
    assert driver.do("delete", "a") == 2
    assert kv_table.get(driver.connection, "a") is None
    driver.do("put", "a", b"2")
    assert kv_table.get(driver.connection, "a") == kv_table.KeyRow("a", b"2", 3, 3, 1, None)


def test_deleting_a_missing_key_does_nothing() -> None:
    """Deleting a missing key returns 0 and emits no event."""
    driver = Driver()
    assert driver.do("delete", "a") == 0
    assert driver.events() == []


def test_an_expected_revision_guards_a_key() -> None:
    """A conditional write requires the key to be at the expected revision, or missing for 0."""
    driver = Driver()
    assert assert_rejected(driver, "put", "a", b"1", None, 1) == "revision_mismatch"
    assert driver.do("put", "a", b"1", None, 0) == 1
    assert assert_rejected(driver, "put", "a", b"2", None, 0) == "revision_mismatch"
    assert driver.do("put", "a", b"2", None, 1) == 2
    assert assert_rejected(driver, "delete", "a", 1) == "revision_mismatch"
    assert assert_rejected(driver, "delete", "b", 7) == "revision_mismatch"
    assert driver.do("delete", "b", 0) == 0
    assert driver.do("delete", "a", 2) == 3


@pytest.mark.parametrize(
    ("name", "args", "expected"),
    [
        ("put", [], "malformed"),
        ("put", ["a"], "malformed"),
        ("put", ["a", b"", None, None, None, None, None], "malformed"),
        ("put", ["a", b"", None, None, None, 1], "malformed"),
        ("put", ["", b""], "malformed"),
        ("put", [b"a", b""], "malformed"),
        ("put", ["a", "text"], "malformed"),
        ("put", ["a", b"", 0], "malformed"),
        ("put", ["a", b"", True], "malformed"),
        ("put", ["a", b"", 1.0], "malformed"),
        ("put", ["a", b"", TTL_MS_MAX + 1], "malformed"),
        ("put", ["a", b"", None, -1], "malformed"),
        ("put", ["a" * (KEY_BYTES_MAX + 1), b""], "limit_exceeded"),
        ("put", ["\N{SNOWMAN}" * (KEY_BYTES_MAX // 3 + 1), b""], "limit_exceeded"),
        ("put", ["a", bytes(VALUE_BYTES_MAX + 1)], "limit_exceeded"),
        ("delete", [""], "malformed"),
        ("delete", ["a" * (KEY_BYTES_MAX + 1)], "limit_exceeded"),
        ("delete", ["a", "1"], "malformed"),
        ("batch", [[]], "malformed"),
        ("batch", ["put"], "malformed"),
        ("batch", [[["frobnicate", "a"]]], "malformed"),
        ("batch", [[["put", "a"]]], "malformed"),
        ("batch", [[["put", "ok", b""], ["put", "", b""]]], "malformed"),
        ("batch", [[["delete", "a"]] * (BATCH_OPERATIONS_MAX + 1)], "limit_exceeded"),
        ("txn", [[], [["frobnicate"]]], "malformed"),
        ("txn", [[["a", "value", "=", 5]], []], "malformed"),
        ("txn", [[["a", "colour", "=", b""]], []], "malformed"),
        ("txn", [[["a", "version", "~", 5]], []], "malformed"),
        ("txn", [[["a", "exists", "<", True]], []], "malformed"),
        ("txn", [[["", "version", "=", 5]], []], "malformed"),
        ("txn", [[], [], [["range", "a", "b", 0]]], "malformed"),
        ("txn", [[], [["range", "a", "b", None, 5]]], "malformed"),
        ("txn", [[], [["put", "ok", b""], ["publish", "hooks.x", None, b""]]], "reserved_topic"),
        ("publish", ["hooks.kv.write_committed", None, b""], "reserved_topic"),
        ("publish", ["hooks", None, b""], "reserved_topic"),
        ("publish", ["a..b", None, b""], "malformed"),
        ("publish", ["a." * 20 + "b", None, b""], "malformed"),
        ("publish", ["a", "", b""], "malformed"),
        ("publish", ["a", None, "text"], "malformed"),
        ("publish", ["a", None, bytes(VALUE_BYTES_MAX + 1)], "limit_exceeded"),
        ("publish", ["a", None, b"", 5], "malformed"),
        ("publish", ["a", None, b"", None, {"h": 5}], "malformed"),
        ("publish", ["a", None, b"", None, {f"{i}": "" for i in range(HEADERS_MAX + 1)}],
         "limit_exceeded"),
        ("publish_batch", [[["a", None, b""], ["hooks.x", None, b""]]], "reserved_topic"),
        ("publish_batch", [[["a", None]]], "malformed"),
        ("publish_batch", [[]], "malformed"),
        ("kv.expire", [-1], "malformed"),
        ("kv.expire", [5, 0], "malformed"),
        ("put ", ["a", b""], "unknown_operation"),
    ],
)  # fmt: skip
def test_invalid_operation_is_rejected(name: str, args: list[Any], expected: str) -> None:
    """An invalid operation is rejected with an error code and changes nothing."""
    driver = Driver()
    driver.do("put", "a", b"before")
    assert assert_rejected(driver, name, *args) == expected


def test_the_largest_put_is_accepted() -> None:
    """A put whose key, value and TTL are exactly at their limits is accepted."""
    driver = Driver()
    key, value = "k" * KEY_BYTES_MAX, bytes(VALUE_BYTES_MAX)
    assert driver.do("put", key, value, TTL_MS_MAX) == 1
    row = kv_table.get(driver.connection, key)
    assert row is not None
    assert row.value == value


def test_key_expires_only_by_the_cluster_clock() -> None:
    """A key's row stays until `kv.expire` is applied, and no proposer can expire it early."""
    driver = Driver()
    driver.do("put", "a", b"1", 1_000)
    due = driver.wall_ms + 1_000
    assert kv_table.next_expiry(driver.connection) == due
    assert driver.do("kv.expire", due + 5) == 0, "the clock of the cluster is not there yet"
    driver.wall_ms = due
    assert kv_table.get(driver.connection, "a") is not None
    assert driver.do("kv.expire", due - 1) == 0, "the proposer said how far"
    assert driver.do("kv.expire", due) == 1
    assert kv_table.get(driver.connection, "a") is None
    assert kv_table.next_expiry(driver.connection) is None
    expired = driver.events()[-1]
    assert (expired.topic, expired.key) == ("hooks.kv.ttl_expired", "a")
    assert expired.data == (1, 1, due)


def test_put_without_ttl_clears_the_expiry() -> None:
    """Each put replaces the key's TTL, and a put without one clears it."""
    driver = Driver()
    driver.do("put", "a", b"1", 1_000)
    driver.do("put", "a", b"2")
    driver.wall_ms += 5_000
    assert driver.do("kv.expire", driver.wall_ms) == 0
    driver.do("put", "a", b"3", 10)
    driver.wall_ms += 10
    assert driver.do("kv.expire", driver.wall_ms) == 1


def test_keys_expire_in_batches_oldest_first() -> None:
    """`kv.expire` removes a bounded number of keys, in order of expiry time."""
    driver = Driver()
    for position in range(5):
        driver.do("put", f"k{position}", b"", 500 - position)
    driver.wall_ms += 1_000
    assert driver.do("kv.expire", driver.wall_ms, 2) == 2
    assert [event.key for event in driver.events(6)] == ["k4", "k3"]
    assert driver.do("kv.expire", driver.wall_ms, 100) == 3


def test_a_batch_is_one_operation_with_an_event_for_each_change() -> None:
    """A batch emits one event per change and returns the first revision and the count."""
    driver = Driver()
    driver.do("put", "gone", b"")
    result = driver.do(
        "batch", [["put", "a", b"1"], ["delete", "gone"], ["delete", "never"], ["put", "a", b"2"]]
    )
    assert result == [2, 3]
    assert kv_table.get(driver.connection, "a") == kv_table.KeyRow("a", b"2", 2, 4, 2, None)
    assert [event.revision for event in driver.events()] == [1, 2, 3, 4]


def test_a_batch_takes_the_items_of_a_transaction() -> None:
    """From entry version 10, it has the same events as a transaction, and is as atomic."""
    job = ["job.submit", "q", "send", b""]
    items = [["put", "a", b""], ["publish", "t", None, b""], ["get", "a"], job]
    driver, in_txn = Driver(), Driver()
    assert (
        assert_rejected(driver, "batch", [*items, [*job, None, None, {"what": 1}]]) == "malformed"
    )
    in_txn.do("txn", [], items)
    assert driver.do("batch", items) == [1, len(in_txn.events())]
    assert [each[:4] for each in driver.events()] == [each[:4] for each in in_txn.events()]
    assert assert_rejected(Driver(version=9), "batch", items) == "malformed"


def test_failed_condition_rolls_back_the_batch() -> None:
    """A failed condition rolls back the rows, events and revisions of the whole batch."""
    driver = Driver()
    driver.do("put", "a", b"1")
    batch = [["put", "b", b""], ["put", "a", b"2", None, 1], ["put", "a", b"3", None, 1]]
    assert assert_rejected(driver, "batch", batch) == "revision_mismatch"
    assert driver.do("put", "c", b"") == 2, "no revision was lost"
    assert driver.do("batch", batch[:2]) == [3, 2]


@pytest.mark.parametrize(
    ("compare", "expected"),
    [
        (["a", "value", "=", b"m"], True),
        (["a", "value", "!=", b"m"], False),
        (["a", "value", "<", b"n"], True),
        (["a", "value", ">=", b"m"], True),
        (["missing", "value", "!=", b"m"], False),
        (["missing", "value", "=", b""], False),
        (["a", "version", "=", 2], True),
        (["a", "create_revision", "=", 1], True),
        (["a", "mod_revision", ">", 1], True),
        (["a", "mod_revision", "<=", 1], False),
        (["missing", "mod_revision", "=", 0], True),
        (["missing", "version", "<", 1], True),
        (["a", "exists", "=", True], True),
        (["missing", "exists", "=", True], False),
        (["missing", "exists", "!=", True], True),
    ],
)
def test_comparisons_select_the_transaction_branch(compare: list[Any], expected: bool) -> None:
    """Comparisons select the branch, and a missing key has revision 0 and no value."""
    driver = Driver()
    driver.do("put", "a", b"l")
    driver.do("put", "a", b"m")
    result = driver.do("txn", [compare], [["put", "then", b""]], [["put", "else", b""]])
    assert result == [expected, [3]]
    assert driver.events()[-1].key == ("then" if expected else "else")


def test_a_transaction_sees_its_own_writes() -> None:
    """Transaction items run in order, see earlier writes and return their results in order."""
    driver = Driver()
    driver.do("put", "a/1", b"old")
    driver.do("put", "a/2", b"old")
    result = driver.do(
        "txn",
        [["a/1", "exists", "=", True]],
        [
            ["put", "a/1", b"new"],
            ["delete", "a/2"],
            ["publish", "orders.created", "k", b"payload"],
            ["get", "a/1"],
            ["get", "a/2"],
            ["range", "a/", "a0"],
            ["delete", "never"],
        ],
    )
    row = ["a/1", b"new", 1, 3, 2, None]
    assert result == [True, [3, 4, 5, row, None, [[row], False], 0]]


@pytest.mark.slow
def test_late_rejection_rolls_back_the_transaction() -> None:
    """A revision mismatch or an oversized result rolls back a transaction's earlier writes."""
    driver = Driver()
    for number in range(6):
        driver.do("put", f"big/{number}", bytes(VALUE_BYTES_MAX - KEY_BYTES_MAX))
    put = ["put", "a", b""]
    mismatching = [put, ["put", "b", b"", None, 9]]
    assert assert_rejected(driver, "txn", [], mismatching) == "revision_mismatch"
    pages = [put, *(["get", f"big/{number}"] for number in range(6))]
    assert 6 * VALUE_BYTES_MAX > TXN_RESULT_BYTES_MAX
    assert assert_rejected(driver, "txn", [], pages) == "limit_exceeded"
    assert driver.do("txn", [["a", "exists", "=", True]], [], None) == [False, []]


def test_publish_creates_user_events() -> None:
    """A published event has the given topic, key, payload, content type, headers and actor."""
    driver = Driver()
    revision = driver.do(
        "publish", "orders.created", "k", b"{}", "application/json", {"h": "v"}, actor="alice"
    )
    (event,) = driver.events()
    assert event.revision == revision == 1
    assert (event.topic, event.key, event.actor) == ("orders.created", "k", "alice")
    assert event.data == (b"{}", "application/json", {"h": "v"})
    assert driver.do("publish_batch", [["a", None, b"1"], ["b", "k", b"2", "text/plain"]]) == [2, 2]
    assert [event.topic for event in driver.events(2)] == ["a", "b"]


def test_range_is_paged_in_key_order() -> None:
    """Range pages are in key order and have no gaps or overlaps."""
    driver = Driver()
    keys = [f"k/{number:02}" for number in range(10)]
    for key in reversed(keys):
        driver.do("put", key, key.encode())
    driver.do("put", "other", b"")
    seen: list[str] = []
    after, more = None, True
    while more:
        rows, more = kv_table.range_(driver.connection, "k/", "k0", 3, after)
        seen += [row.key for row in rows]
        after = seen[-1]
    assert seen == keys
    rows, more = kv_table.range_(driver.connection, "k/", "k0", 10)
    assert (len(rows), more) == (10, False)


def test_range_supports_each_kind_of_end() -> None:
    """Ranges support a single key, an open end, an exclusive end and `keys_only`."""
    driver = Driver()
    for key in ("a", "b", "c"):
        driver.do("put", key, b"v")

    def keys(*args: Any, **more: Any) -> list[str]:
        return [row.key for row in kv_table.range_(driver.connection, *args, **more)[0]]

    assert keys("b", None) == ["b"]
    assert keys("x", None) == []
    assert keys("b", "") == ["b", "c"]
    assert keys("a", "c") == ["a", "b"]
    assert keys("", "", after="b") == ["c"]
    rows, _ = kv_table.range_(driver.connection, "a", "", keys_only=True)
    assert [row.value for row in rows] == [None, None, None]
    assert kv_table.count(driver.connection, "a", "c") == 2
    assert kv_table.count(driver.connection, "", "") == 3


def test_a_page_is_bounded_in_bytes() -> None:
    """A page stops before the row that would exceed its byte limit, but has at least one row."""
    driver = Driver()
    for key in ("a", "b", "c"):
        driver.do("put", key, bytes(100))
    rows, more = kv_table.range_(driver.connection, "", "", bytes_max=250)
    assert ([row.key for row in rows], more) == (["a", "b"], True)
    rows, more = kv_table.range_(driver.connection, "", "", bytes_max=10)
    assert ([row.key for row in rows], more) == (["a"], True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ("", "")),
        ("a", ("a", "b")),
        ("a/", ("a/", "a0")),
        ("\ud7ff", ("\ud7ff", "\ue000")),
        ("a\U0010ffff", ("a\U0010ffff", "b")),
        ("\U0010ffff", ("\U0010ffff", "")),
    ],
)
def test_prefix_converts_to_a_range(text: str, expected: tuple[str, str]) -> None:
    """A prefix range ends at the first later string that does not start with the prefix."""
    assert prefix_range(text) == expected


def test_keys_are_ordered_by_code_point() -> None:
    """Keys are sorted by code point (UTF-8 byte order), without collation or locale."""
    driver = Driver()
    keys = ["A", "a", "\xe4", "\ufffd", "\U0001f600", "Z"]
    for key in keys:
        driver.do("put", key, b"")
    rows, _ = kv_table.range_(driver.connection, "", "")
    assert [row.key for row in rows] == sorted(keys)

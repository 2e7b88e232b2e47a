"""Leases in the state machine."""

from typing import Any

import pytest

from cluster.core.machine import kv_table
from cluster.core.machine.operations import pack
from cluster.core.machine.weights import weigh
from cluster.core.raft.proposals import ROWS_WEIGHT
from cluster.features.leases import operations, table
from tests.harness.entries import Driver
from tremula.events.publisher import payload
from tremula.limits.keys import LEASE_BYTES_MAX, LEASE_KEYS_MAX, LEASE_RENEW_IDS_MAX


def leased(key: str, lease: Any, value: bytes = b"v") -> list[Any]:
    """Return a put with a lease, as an item of a batch."""
    return ["put", key, value, None, None, lease]


def expire(driver: Driver, limit: int = 1_000) -> Any:
    """Expire leases, with a proposed time far ahead of the cluster's clock."""
    return driver.do("kv.expire_leases", 1 << 50, limit)


def leases_by_key(driver: Driver) -> dict[str, int | None]:
    """Return the lease of every key, after checking that the cache and the counters agree."""
    rows, _ = kv_table.range_(driver.connection, "", "")
    assert rows == [driver.machine.get(row.key) for row in rows]
    for lease in map(table.LeaseRow._make, driver.rows()["leases"]):
        own = [row for row in rows if row.lease == lease.id]
        assert [row.key for row in own] == table.keys_of(driver.connection, lease.id)
        assert (len(own), sum(len(row.value or b"") for row in own)) == lease[-2:]
    return {row.key: row.lease for row in rows}


@pytest.fixture
def driver() -> Driver:
    """A state with the leases 1 and 2, of one and two seconds, and the keys a and b on lease 1."""
    driver = Driver()
    assert [driver.do("lease.grant", 1_000 * each, each) for each in (1, 2)] == [1, 2]
    driver.do("batch", [leased("b", 1), leased("a", 1)])
    return driver


def test_a_lease_expires_with_its_keys_one_ttl_after_its_last_renewal(driver: Driver) -> None:
    """Only the elapsed clock counts, and only the deletions are events."""
    driver.wall_ms += 60_000
    driver.elapsed_ms += 999
    assert driver.do("lease.renew", [1, 7, 1]) == [7]
    driver.elapsed_ms += 999
    assert expire(driver) == 0
    driver.elapsed_ms += 1
    assert expire(driver) == 1
    events = driver.events(3)
    assert [(event.topic, event.key) for event in events] == [
        ("hooks.kv.ttl_expired", key) for key in "ab"
    ]
    assert payload(events[0]).items() >= {"reason": "lease_expired", "lease": f"{1:016}"}.items()
    assert leases_by_key(driver) == {}
    assert table.totals(driver.connection)[:3] == (2, 0, 1)


def test_a_lease_past_its_deadline_is_gone_before_its_keys_are(driver: Driver) -> None:
    """Keys disappear only together with their events."""
    driver.elapsed_ms += 1_000
    before = driver.rows()
    assert driver.do("lease.renew", [1]) == [1]
    assert driver.do(*leased("c", 1)).code == "unknown_lease"
    assert driver.do("lease.revoke", 1).code == "unknown_lease"
    assert driver.do("lease.grant", 1_000, 1).code == "lease_exists"
    assert driver.rows() == before
    assert leases_by_key(driver) == {"a": 1, "b": 1}


def test_revoking_deletes_only_the_keys_that_are_still_attached(driver: Driver) -> None:
    """An overwrite or a delete detaches a key, also if a new key reuses its row."""
    driver.do("txn", [], [leased(key, 1) for key in "cde"])
    driver.do("batch", [["put", "a", b"plain"], leased("b", 2), leased("c", 1, b"longer")])
    driver.do("batch", [["delete", "e"], ["put", "f", b"v"], ["put", "d", b"v", 5_000]])
    assert leases_by_key(driver) == {"a": None, "b": 2, "c": 1, "d": None, "f": None}
    assert driver.do("lease.revoke", 1, actor="ann") == 1
    event = driver.events()[-1]
    assert (event.key, event.actor, payload(event)["reason"]) == ("c", "ann", "lease_revoked")
    assert leases_by_key(driver) == {"a": None, "b": 2, "d": None, "f": None}
    assert driver.machine.get("d").expires_ms is not None
    driver.do(*leased("d", 2))
    assert driver.machine.get("d")[5:] == (None, 2)


@pytest.mark.parametrize(
    ("call", "code"),
    [
        (["lease.grant", 499], "malformed"),
        (["lease.grant", 500, 0], "malformed"),
        (["lease.grant", 500, 1 << 63], "malformed"),
        (["lease.grant", 500, 2], "lease_exists"),
        (["lease.renew", [1, True]], "malformed"),
        (["lease.renew", [1] * (LEASE_RENEW_IDS_MAX + 1)], "limit_exceeded"),
        (["lease.revoke", "1"], "malformed"),
        (leased("a", 0), "malformed"),
        (["put", "a", b"v", 5, None, 1], "malformed"),
        (["put", "a", b"v", None, 99, 2], "revision_mismatch"),
        (["batch", [["put", "c", b"v"], leased("a", 2), leased("b", 7)]], "unknown_lease"),
        (["txn", [], [["delete", "a"], leased("b", 7)]], "unknown_lease"),
    ],
)
def test_bad_input_changes_nothing(driver: Driver, call: list[Any], code: str) -> None:
    """That includes the earlier items of a batch or a transaction."""
    before = driver.rows()
    driver.elapsed_ms += 1
    assert driver.do(*call).code == code
    assert driver.rows() == before
    assert leases_by_key(driver) == {"a": 1, "b": 1}


def test_the_keys_and_bytes_of_a_lease_and_the_number_of_leases_are_limited(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key of a full lease can still be overwritten."""
    large = bytes(LEASE_BYTES_MAX // 8)
    driver.do("batch", [leased(f"k{n}", 1) for n in range(LEASE_KEYS_MAX - 2)])
    driver.do("batch", [leased(f"l{n}", 2, large) for n in range(LEASE_BYTES_MAX // len(large))])
    for lease, key, value in (1, "a", b"v"), (2, "l0", large):
        assert driver.do(*leased("new", lease)).code == "limit_exceeded"
        assert driver.do(*leased(key, lease, value)) == driver.machine.revision
    monkeypatch.setattr(operations, "LEASES_MAX", 2)
    assert driver.do("lease.grant", 500).code == "limit_exceeded"
    driver.do("lease.revoke", 2)
    assert driver.do("lease.grant", 500, 2) == 2


def test_expiry_works_in_slices_of_whole_leases(driver: Driver) -> None:
    """A lease with more keys than the slice is still deleted at once."""
    for _ in range(3):
        driver.do("lease.grant", 3_000)
    driver.elapsed_ms += 3_000
    assert expire(driver, 2) == 1
    assert leases_by_key(driver) == {}
    assert [expire(driver, 3) for _ in range(3)] == [3, 1, 0]


def test_generated_ids_are_large_and_never_repeat(driver: Driver) -> None:
    """They skip an id that a client chose."""
    first = driver.do("lease.grant", 500)
    driver.do("lease.revoke", first)
    driver.do("lease.grant", 500, first + 1)
    assert first > 1 << 32
    assert driver.do("lease.grant", 500) == first + 2


def test_older_entries_have_no_leases() -> None:
    """They are rejected as they were when such entries were written."""
    driver = Driver(version=9)
    assert "until all members of the cluster are upgraded" in driver.do("lease.grant", 500).detail
    assert driver.do(*leased("a", None)).code == "malformed"
    assert driver.do("txn", [], [leased("a", None)]).code == "malformed"
    assert driver.do("batch", [leased("a", None)]).code == "malformed"


def test_a_revocation_counts_as_a_costly_operation() -> None:
    """So one entry does not hold many of them."""
    assert weigh(pack(1 << 62, 1 << 62, "lease.revoke", [1])) > ROWS_WEIGHT
    assert weigh(pack(1, 1, "lease.renew", [[1]])) < ROWS_WEIGHT


def test_an_operation_limited_to_own_leases_cannot_revoke_another() -> None:
    """The inverted fingerprint marks it."""
    driver = Driver()
    driver.do("lease.grant", 1_000, 1, actor="ann")
    bob, ann = (
        pack(0, 0, "lease.revoke", [1], actor, ~driver.machine.fingerprints[actor])
        for actor in ("bob", "ann")
    )
    refused, deleted = driver.entry(bob, ann).results
    assert (refused.code, deleted) == ("unknown_lease", 0)

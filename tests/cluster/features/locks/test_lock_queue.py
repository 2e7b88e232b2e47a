"""The queue of a lock in the state machine: order, handover, events and fencing."""

from typing import Any

import pytest

from cluster.core.server.cost import check_replaced_bytes
from cluster.features.locks.queue import LockChanges
from tests.harness.entries import Driver
from tremula.errors import LimitExceeded
from tremula.events import publisher
from tremula.values.rejection import Rejection

TTL_MS = 1_000


def acquire(
    driver: Driver, lease: int, name: str = "x", ttl_ms: int = TTL_MS, **options: Any
) -> Any:
    """Join a queue with a new lease."""
    return driver.do("lock.acquire", f"{name}/{lease:x}", b"v%d" % lease, ttl_ms, options)


def holders(driver: Driver) -> list[int]:
    """Return the leases of all holders."""
    query = "SELECT lease FROM lock_contenders WHERE NOT is_waiting ORDER BY token"
    return [lease for (lease,) in driver.connection.execute(query)]


def lock_events(driver: Driver) -> list[str]:
    """Return each lock event as its verb, its value and its reason."""
    events = [event for event in driver.events() if event.topic.startswith("hooks.lock.")]
    return [
        f"{event.topic[11:]} {fields['value']} {fields.get('reason', '')}".strip()
        for event, fields in zip(events, map(publisher.payload, events), strict=True)
    ]


def is_fenced_in(driver: Driver, token: int, name: str = "x") -> bool:
    """Evaluate the fence."""
    return bool(driver.do("txn", [[name, "lock", "=", token]], [])[0])


def test_a_release_hands_over_in_order_and_in_one_entry() -> None:
    """The token is the key's create revision, and nothing is left at the end."""
    driver = Driver()
    first, second, third = (acquire(driver, lease) for lease in (3, 2, 1))
    assert [first[1], second[1], third[1]] == [True, False, False]
    assert driver.machine.revisions("x/2") == (second[0], second[0], 1)
    assert is_fenced_in(driver, first[0])
    assert not is_fenced_in(driver, second[0])
    assert not is_fenced_in(driver, first[0], "y")
    assert driver.do("lock.release", "x/3", True) == [True, True]
    assert len({event.log_index for event in driver.events()[-3:]}) == 1
    assert (is_fenced_in(driver, first[0]), is_fenced_in(driver, second[0])) == (False, True)
    assert driver.do("lock.release", "x/1", True) == [False, True]
    assert driver.do("lock.release", "x/2", True) == [True, True]
    assert lock_events(driver) == ["acquired v3", "released v3", "acquired v2", "released v2"]
    assert not any(driver.rows()[table] for table in ("kv", "leases", "lock_contenders"))


@pytest.mark.parametrize(
    ("operation", "reason"),
    [
        (("delete", "x/1"), "deleted"),
        (("batch", [["delete", "x/1"]]), "deleted"),
        (("put", "x/1", b"no lease"), "overwritten"),
        (("lease.revoke", 1), "lease_revoked"),
    ],
)
def test_any_removal_of_the_key_is_a_loss(operation: tuple[Any, ...], reason: str) -> None:
    """The event has the last value."""
    driver = Driver()
    acquire(driver, 1)
    acquire(driver, 2)
    driver.do("put", "x/1", b"new", None, None, 1)
    driver.do(*operation)
    assert lock_events(driver) == ["acquired v1", f"lost new {reason}", "acquired v2"]


def test_an_expired_lease_fails_the_fence_and_never_gets_the_lock() -> None:
    """Both hold before the expiry is applied."""
    driver = Driver()
    token, _ = acquire(driver, 1)
    acquire(driver, 2)
    acquire(driver, 3, ttl_ms=2 * TTL_MS)
    driver.elapsed_ms += TTL_MS
    assert not is_fenced_in(driver, token)
    assert driver.do("lock.release", "x/1", True) == [False, True]
    driver.do("kv.expire_leases", driver.elapsed_ms, 1)
    assert holders(driver) == []
    driver.do("kv.expire_leases", driver.elapsed_ms, 1)
    assert lock_events(driver) == ["acquired v1", "lost v1 lease_expired", "acquired v3"]


def test_a_semaphore_frees_one_slot_for_one_waiter() -> None:
    """Any holder's release counts, and only the contenders that changed are woken."""
    driver = Driver()
    tokens = [acquire(driver, lease, kind="semaphore", limit=2)[0] for lease in (1, 2, 3, 4)]
    driver.machine.states[LockChanges].contenders.clear()
    driver.do("lock.release", "x/2")
    assert holders(driver) == [1, 3]
    assert list(driver.machine.states[LockChanges].contenders) == tokens[1:3]


def test_plain_keys_take_part_without_events() -> None:
    """A plain key excludes native holders in both directions, even those of a semaphore."""
    driver = Driver()
    acquire(driver, 1, kind="semaphore", limit=3)
    driver.do("lease.grant", TTL_MS, 10)
    driver.do("txn", [["x/a", "create_revision", "=", 0]], [["put", "x/a", b"", None, None, 10]])
    acquire(driver, 2, kind="semaphore", limit=3)
    acquire(driver, 3, kind="semaphore", limit=3)
    assert holders(driver) == [1]
    driver.do("lock.release", "x/1")
    assert holders(driver) == [10]
    driver.do("delete", "x/a")
    assert lock_events(driver) == ["acquired v1", "released v1", "acquired v2", "acquired v3"]


def test_nested_names_and_data_keys_do_not_block() -> None:
    """Only a key that is named after its lease is a contender."""
    driver = Driver()
    acquire(driver, 1, "a/b")
    driver.do("put", "a/7", b"")
    driver.do("put", "a/8", b"", None, None, 1)
    assert acquire(driver, 2, "a", wait=False)[1]


def test_a_transaction_that_is_rolled_back_hands_nothing_over() -> None:
    """The queue is part of the same savepoint."""
    driver = Driver()
    acquire(driver, 1)
    acquire(driver, 2)
    assert isinstance(driver.do("batch", [["delete", "x/1"], ["delete", "y", 9]]), Rejection)
    assert (holders(driver), lock_events(driver)) == ([1], ["acquired v1"])


def test_a_release_keeps_a_lease_that_has_other_keys_or_another_owner() -> None:
    """It must not delete what the caller's grants and the veto rules were not checked for."""
    driver = Driver()
    acquire(driver, 1)
    driver.do("put", "other", b"", None, None, 1)
    assert driver.do("lock.release", "x/1", True) == [True, False]
    driver.do("lease.grant", TTL_MS, 2, actor="ann")
    assert driver.do("lock.release", "x/2", True, actor="bob") == [False, True]  # as if unknown
    driver.do("lock.acquire", "x/2", b"", actor="ann")
    assert driver.do("lock.release", "x/2", True, actor="bob") == [True, False]


def test_capture_rules_keep_the_value_out_of_events() -> None:
    """The value of a lock is the value of a key."""
    driver = Driver()
    assert not isinstance(driver.do("capture.set", "x/", "hash"), Rejection)
    acquire(driver, 1)
    assert lock_events(driver) == ["acquired None"]


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("x/2", b"", TTL_MS, {"wait": False}), "lock_held"),
        (("x/2", b"", TTL_MS, {"kind": "semaphore", "limit": 2}), "lock_limit_mismatch"),
        (("x/1", b""), "revision_mismatch"),
        (("x/1", b"", TTL_MS), "lease_exists"),
        (("x/2", b""), "unknown_lease"),
        (("y/9", b"", TTL_MS), "revision_mismatch"),
        (("x/2", bytes(1025), TTL_MS), "limit_exceeded"),
        (("x" * 257 + "/2", b"", TTL_MS), "limit_exceeded"),
        (("x/2", b"", 1), "malformed"),
        (("x/0", b"", TTL_MS), "malformed"),
        (("x/" + "f" * 16, b""), "malformed"),
        (("x", b"", TTL_MS), "malformed"),
        (("x/2", b"", TTL_MS, {"limit": 2}), "malformed"),
        (("x/2", b"", TTL_MS, {"kind": []}), "malformed"),
    ],
)
def test_a_rejected_acquisition_changes_nothing(arguments: tuple[Any, ...], code: str) -> None:
    """It leaves no lease either."""
    driver = Driver()
    acquire(driver, 1)
    driver.do("put", "y/9", b"data")
    before = driver.rows()
    assert driver.do("lock.acquire", *arguments).code == code
    assert driver.rows() == before


def test_a_batch_cannot_hand_over_too_many_locks() -> None:
    """Its cost depends on the state, like that of replacing large values."""
    driver = Driver()
    for lease in range(1, 258):
        acquire(driver, lease)
    deletes = [["delete", f"x/{lease:x}"] for lease in range(1, 258)]
    check_replaced_bytes(driver.connection, "batch", [deletes[:200]])
    with pytest.raises(LimitExceeded):
        check_replaced_bytes(driver.connection, "batch", [deletes])


def test_older_entries_do_not_know_the_fence() -> None:
    """They apply as in the release that wrote them."""
    assert Driver(version=9).do("txn", [["x", "lock", "=", 1]], []).code == "malformed"

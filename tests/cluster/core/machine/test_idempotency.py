"""The records of idempotency keys in the state machine."""

from typing import Any

import pytest

from cluster.core.machine import idempotency, operations
from cluster.core.machine.sessions import FORGOTTEN
from tests.harness.entries import Driver
from tremula.limits.keys import IDEMPOTENCY_EXPIRED_MAX, IDEMPOTENCY_RECORD_BYTES
from tremula.values.rejection import Rejection

DAY_MS = 86_400_000


def keyed(key: str, name: str, *args: Any, actor: str = "ann", bytes_max: int = 1 << 30) -> bytes:
    """Pack an operation with an idempotency key."""
    fields = [f"{actor} {key}".encode(), actor.encode(), name.encode(), DAY_MS, bytes_max]
    number: Any = [0, fields]
    return operations.pack(0, number, name, args, actor)


def do(driver: Driver, *args: Any, **options: Any) -> Any:
    return driver.entry(keyed(*args, **options)).results[0]


def test_a_key_holds_for_its_window_and_then_leaves_nothing() -> None:
    """Duplicates in one entry apply once too."""
    driver = Driver()
    publish = keyed("a", "publish", "t", None, b"", None, None, {"message_id": "a"})
    assert driver.entry(publish, publish).results == [1, 1]
    driver.wall_ms += DAY_MS - 1
    driver.elapsed_ms += DAY_MS - 1
    assert driver.do("idempotency.expire", driver.wall_ms + DAY_MS) == 0
    assert driver.entry(publish).results == [1]
    driver.wall_ms += 1
    assert driver.do("idempotency.expire", driver.wall_ms) == 1
    assert idempotency.next_expiry(driver.connection) is None
    assert driver.rows()["idempotency_usage"] == [(b"", 0)]
    assert driver.entry(publish).results == [2]


def test_a_caller_at_its_bound_keeps_its_keys_and_leaves_space_for_others() -> None:
    """Each caller gets half of what the earlier ones have left."""
    driver, bytes_max = Driver(), 64 * (IDEMPOTENCY_RECORD_BYTES + 1)
    for full, (actor, share) in enumerate([("ann", 32), ("bob", 16), ("cy", 8)]):
        assert idempotency.count_full_callers(driver.connection, bytes_max) == full
        results = [
            do(driver, str(number), "put", "k", b"", actor=actor, bytes_max=bytes_max)
            for number in range(40)
        ]
        assert [each.code for each in results[share:]] == ["idempotency_keys_full"] * (40 - share)
        assert not any(isinstance(each, Rejection) for each in results[:share])
    assert do(driver, "0", "put", "k", b"", bytes_max=bytes_max) == 1


def test_the_message_id_of_another_caller_does_not_drop_an_event() -> None:
    """A topic's publishers share its message ids, but not their idempotency keys."""
    driver, event = Driver(), ("t", None, b"", None, None, {"message_id": "a"})
    for name, args in ("publish", event), ("publish_later", (*event, 1_000)):
        first = driver.do(name, *args, actor="bob")
        assert do(driver, name, name, *args) == first + 1
        assert do(driver, name, name, *args, actor="bob") == first


def test_erasure_covers_stored_results_and_replies() -> None:
    """A large result is stored whole. An erased one still keeps its request from applying again."""
    driver = Driver()
    driver.do("put", "secret", b"hunter2" * 10_000)
    read = "txn", [], [["get", "secret"], ["delete", "secret"]]
    assert do(driver, "read", *read) == do(driver, "read", *read)
    request = do(driver, "ask", "emit", "t", None, b"?", None, None, None, 1_000)
    assert do(driver, "ask", idempotency.ATTACH, "hunter2") == []
    assert do(driver, "ask", idempotency.ATTACH, None) == ["hunter2"]
    driver.do("erasure.start", "secret")
    driver.do("erasure.start", None, request)
    for _ in range(10):
        driver.do("erasure.step", driver.elapsed_ms)
    assert "hunter2" not in repr(driver.rows())
    assert do(driver, "read", *read) == FORGOTTEN
    assert do(driver, "ask", idempotency.ATTACH, None) == [None]


@pytest.mark.parametrize(
    ("version", "fields"),
    [(10, [b"d", b"c", b"f", 1, 1]), (11, [b"d", b"", b"f", 1, 1]), (11, [b"d"]), (11, 7)],
)
def test_an_invalid_or_premature_key_is_rejected(version: int, fields: Any) -> None:
    """Older entry versions have no keys."""
    driver = Driver(version=version)
    number: Any = [0, fields]
    assert driver.do("put", "k", b"", seq=number).code == "malformed"


@pytest.mark.slow
def test_the_cost_does_not_grow_with_the_stored_keys() -> None:
    """This counts SQLite's steps for a new key, a repetition, an expiry and an erasure."""

    def steps(stored: int) -> int:
        driver, counted = Driver(), []
        driver.entry(*(keyed(str(each), "delete", "k") for each in range(stored)))
        driver.connection.set_progress_handler(lambda: bool(counted.append(1)), 1)
        assert do(driver, "new", "put", "k", b"") == do(driver, "new", "put", "k", b"")
        driver.do("erasure.start", "k")
        driver.do("erasure.step", driver.elapsed_ms)
        driver.wall_ms = idempotency.next_expiry(driver.connection) or 0
        assert driver.do("idempotency.expire", driver.wall_ms) == IDEMPOTENCY_EXPIRED_MAX
        return len(counted)

    assert steps(5_000) < steps(600) + 100


def in_session(client: int, seq: int, name: str, *args: Any) -> bytes:
    """Pack a numbered request. All have the same idempotency key."""
    number: Any = [seq, [b"key", b"ann", name.encode(), DAY_MS, 1 << 30]]
    return operations.pack(client, number, name, args, "ann")


def expire_key(driver: Driver) -> None:
    driver.wall_ms += DAY_MS
    assert driver.do("idempotency.expire", driver.wall_ms) == 1


@pytest.mark.parametrize(("version", "resent"), [(12, 2), (13, 1)])
def test_a_repetition_is_resent_after_its_key_has_expired(version: int, resent: int) -> None:
    """Entries of version 12 must still apply it a second time."""
    driver = Driver(version=version)
    client = driver.do("session.open", actor="ann")
    first, repetition = (in_session(client, seq, "put", "k", b"") for seq in (1, 2))
    assert driver.entry(first, repetition).results == [1, 1]
    expire_key(driver)
    assert driver.entry(repetition).results == [resent]


@pytest.mark.parametrize("later", [("put", "k", b""), ("delete", "k")])
def test_a_resent_request_keeps_its_result_when_its_key_is_used_again(later: Any) -> None:
    """Without its session it is refused, because the key cannot tell whose result it holds."""
    driver = Driver()
    client = driver.do("session.open", actor="ann")
    first = in_session(client, 1, "put", "k", b"")
    assert driver.entry(first).results == [1]
    expire_key(driver)
    driver.entry(in_session(client, 2, *later))
    assert driver.entry(first).results == [1]
    driver.do("session.close", client, actor="ann")
    assert driver.entry(first).results[0].code == "session_expired"


def test_a_repetition_copies_no_value_into_its_session() -> None:
    """The key provides the result while it lasts, and the request never applies again."""
    driver = Driver()
    client = driver.do("session.open", actor="ann")
    read = "txn", [], [["put", "k", b"hunter2"], ["get", "k"]]
    driver.entry(in_session(0, 0, *read))
    repetition = in_session(client, 1, *read)
    assert repr(driver.entry(repetition, repetition).results).count("hunter2") == 2
    assert "hunter2" not in repr(driver.rows()["session_results"])
    expire_key(driver)
    assert driver.entry(repetition).results == [FORGOTTEN]

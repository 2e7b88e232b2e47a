"""Tests for the operation `increment`, on its own and as an item."""

from typing import Any

import pytest

from cluster.core.access.permissions import needs_for_effects
from tests.cluster.core.machine.access.quotas import CI, limited, used
from tests.cluster.features.erasure.stored_secret import erase
from tests.harness.entries import Driver
from tests.rejections import code
from tremula.values.counters import COUNTER_MAX, COUNTER_MIN


def value(driver: Driver, key: str) -> bytes | None:
    row = driver.machine.get(key)
    return row and row.value


def test_an_increment_is_a_put_of_the_sum() -> None:
    """The events and rows are those of the puts, and the result is the new row."""
    counting, putting = Driver(), Driver()
    for amount, total in ([], b"1"), ([None], b"2"), ([-5], b"-3"), ([0], b"-3"):
        row = counting.do("increment", "n", *amount)
        putting.do("put", "n", total)
        assert tuple(row) == putting.machine.get("n")
    assert counting.events() == putting.events()
    assert counting.rows() == putting.rows()


def test_a_retry_counts_once() -> None:
    """It gets the first result."""
    driver = Driver()
    session = driver.do("session.open")
    results = [driver.do("increment", "n", 2, client=session, seq=1) for _ in range(2)]
    assert [result[1] for result in results] == [b"2", b"2"]
    assert value(driver, "n") == b"2"


@pytest.mark.parametrize(
    ("stored", "amount"),
    [
        *((text, 1) for text in (b"", b"1.0", b" 1", b"1\n", b"+1", b"01", b"1_0", b'"1"')),
        (b"9" * 5_000, 1),
        (b"%d" % (COUNTER_MAX + 1), -1),
        (b"%d" % COUNTER_MAX, 1),
        (b"%d" % COUNTER_MIN, -1),
    ],
    ids=lambda each: repr(each)[:24],
)
def test_only_integers_of_64_bits_are_counters(stored: bytes, amount: int) -> None:
    """The rejection also undoes the earlier items of a batch."""
    driver = Driver()
    driver.do("put", "n", stored)
    rows = driver.rows()
    assert code(driver.do("increment", "n", amount)) == "invalid_counter"
    items = [["increment", "other"], ["increment", "n", amount]]
    assert code(driver.do("batch", items)) == "invalid_counter"
    assert driver.rows() == rows


@pytest.mark.parametrize("args", [[""], [1], [[]], ["n", True], ["n", 1.0], ["n", 2**63]], ids=str)
def test_malformed_arguments(args: list[Any]) -> None:
    """An item is validated even in the branch that is not taken."""
    driver = Driver()
    assert code(driver.do("increment", *args)) == "malformed"
    assert code(driver.do("batch", [["increment", *args]])) == "malformed"
    assert code(driver.do("txn", [], [], [["increment", *args]])) == "malformed"


def test_items_see_earlier_items() -> None:
    """A deleted key starts again at 0."""
    items = [["put", "n", b"7"], ["increment", "n"], ["delete", "n"], ["increment", "n", -2]]
    _, results = Driver().do("txn", [], items)
    assert (results[1][1], results[3][1]) == (b"8", b"-2")


def test_a_key_keeps_its_expiry_until_that_passes() -> None:
    """Then it counts as missing, and the count of a batch does not include the expiry."""
    driver = Driver()
    driver.do("put", "n", b"5", 1_000)
    expires_ms = driver.do("txn", [], [["get", "n"]])[1][0][5]
    driver.wall_ms += 500
    assert driver.do("increment", "n")[5] == driver.events()[-1].data[4] == expires_ms
    driver.wall_ms += 500
    _, count = driver.do("batch", [["increment", "n"]])
    row = driver.machine.get("n")
    assert row is not None
    assert (count, row.value, row.version, row.expires_ms) == (1, b"1", 1, None)


def test_a_key_keeps_its_lease() -> None:
    """It is deleted with the lease, and can be incremented until then."""
    driver = Driver()
    driver.do("lease.grant", 10_000, 7)
    driver.do("put", "n", b"9", None, None, 7)
    assert driver.do("increment", "n")[1] == b"10"
    driver.elapsed_ms += 20_000
    assert driver.do("increment", "n")[1] == b"11"
    assert driver.connection.execute("SELECT key_count, size_bytes FROM leases").get == (1, 2)
    driver.do("kv.expire_leases", driver.elapsed_ms, 10)
    assert value(driver, "n") is None


def test_a_cluster_with_an_old_member_refuses() -> None:
    """Entry version 12 knows neither the operation nor the item."""
    driver = Driver(version=12)
    assert "until all members" in driver.do("increment", "n").detail
    assert code(driver.do("batch", [["increment", "n"]])) == "malformed"


def test_a_quota_applies() -> None:
    """Increments are charged until it is used up."""
    driver = limited(1_000)
    codes = [code(driver.do("increment", "n", actor=CI)) for _ in range(10)]
    assert (codes[0], codes[-1]) == (None, "quota_exceeded")
    assert value(driver, "n") == b"%d" % codes.count(None)
    assert 0 < used(driver) <= 1_000


def test_an_erasure_reaches_the_result_kept_for_a_retry() -> None:
    """The retry is not applied again either."""
    driver = Driver()
    session = driver.do("session.open")
    driver.do("increment", "pin", 4711, client=session, seq=1)
    driver.do("delete", "pin")
    erase(driver, "pin")
    assert code(driver.do("increment", "pin", 4711, client=session, seq=1)) == "result_forgotten"
    assert value(driver, "pin") is None


def test_an_effect_needs_both_grants() -> None:
    """With only the grant to write, a search for the amount that overflows would read the value."""
    effects = [["batch", [[["increment", "n"]]]]]
    needs = needs_for_effects(effects, Driver().connection)
    assert sorted(map(str, needs)) == ["keys.read:n", "keys.write:n"]

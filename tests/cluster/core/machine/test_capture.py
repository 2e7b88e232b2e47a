"""Tests for capture rules, which control by key prefix how much of a value the log stores."""

from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations
from cluster.core.machine.operations import REGULAR
from hooks import capture
from hooks.capture import PrefixRule, Rules, cut
from tests.harness.entries import Driver, put
from tremula.events.publisher import payload
from tremula.limits.events import CAPTURE_BYTES_DEFAULT, CAPTURE_BYTES_MAX, CAPTURE_RULES_MAX
from tremula.values.rejection import Rejection

VALUE = b"0123456789"
DIGEST = sha256(VALUE).hexdigest()


def written(driver: Driver, key: str, value: bytes = VALUE) -> tuple[Any, ...]:
    """Put the key and return the data of the resulting event."""
    driver.do("put", key, value)
    return driver.events()[-1].data


def test_event_has_the_full_value_without_rules() -> None:
    """Without capture rules, an event has the full value and no further item."""
    assert written(Driver(), "k") == (VALUE, 1, 1, 0, None)


@pytest.mark.parametrize(
    ("mode", "size", "kept", "captured"),
    [
        ("none", None, None, ("none", 10, None)),
        ("hash", None, None, ("hash", 10, DIGEST)),
        ("truncated", 4, b"0123", ("truncated", 10, DIGEST)),
    ],
)
def test_rule_reduces_the_value_in_the_event(
    mode: str, size: int | None, kept: Any, captured: Any
) -> None:
    """A rule reduces the value in the event and records how, while the store keeps it in full."""
    driver = Driver()
    assert driver.do("capture.set", "secrets/", mode, size) is True
    data = written(driver, "secrets/a")
    assert data == (kept, 3, 1, 0, None, captured)
    found = driver.machine.get("secrets/a")
    assert found is not None
    assert found.value == VALUE
    assert written(driver, "others") == (VALUE, 4, 1, 0, None)


def test_short_value_is_not_truncated() -> None:
    """A truncation rule leaves a value unchanged if it is within the limit."""
    driver = Driver()
    driver.do("capture.set", "", "truncated", len(VALUE))
    assert written(driver, "k") == (VALUE, 3, 1, 0, None)
    driver.do("capture.set", "", "truncated")
    long = b"x" * (CAPTURE_BYTES_DEFAULT + 1)
    assert written(driver, "k", long)[0] == long[:-1]


def test_the_longest_prefix_wins() -> None:
    """The rule with the longest prefix applies, even if it is `full` below a `none` rule."""
    driver = Driver()
    for prefix, mode in (("", "hash"), ("a/", "none"), ("a/public/", "full")):
        driver.do("capture.set", prefix, mode)
    assert written(driver, "a/public/k")[0] == VALUE
    assert written(driver, "a/k")[5][0] == "none"
    assert written(driver, "a")[5][0] == "hash"
    assert driver.do("capture.delete", "a/") is True
    assert written(driver, "a/k")[5][0] == "hash"


def test_rules_apply_to_every_kind_of_write() -> None:
    """Rules apply to batches, transactions and later puts in the entry that sets the rule."""
    driver = Driver()
    rule = operations.pack(0, 0, "capture.set", ["s/", "none"])
    driver.entry(put("s/0"), rule, put("s/1"))
    driver.do("batch", [["put", "s/2", VALUE]])
    driver.do("txn", [], [["put", "s/3", VALUE]])
    writes = [event for event in driver.events() if event.topic == "hooks.kv.write_committed"]
    assert [event.data[0] for event in writes] == [b"v", None, None, None]


def test_rules_survive_a_restart(tmp_path: Path) -> None:
    """Capture rules are part of the replicated state and survive a restart."""
    driver = Driver(tmp_path / "state.db")
    driver.do("capture.set", "s/", "none")
    driver.reopen()
    assert written(driver, "s/k")[0] is None
    driver.do("capture.delete", "s/")
    driver.reopen()
    assert written(driver, "s/k")[0] == VALUE


def test_only_a_real_change_emits_an_event() -> None:
    """A rule change emits a settings event with the rule and actor, and a no-op emits none."""
    driver = Driver()
    assert driver.do("capture.set", "s/", "truncated", 3, actor="ann") is True
    assert driver.do("capture.set", "s/", "truncated", 3) is False
    assert driver.do("capture.delete", "s/") is True
    first, second = driver.events()
    assert payload(first) == {
        "name": "capture",
        "value": {"prefix": "s/", "mode": "truncated", "bytes": 3},
        "actor": "ann",
    }
    assert payload(second)["value"] == {"prefix": "s/", "mode": "full", "bytes": None}


@pytest.mark.parametrize(
    ("arguments", "detail"),
    [
        (("s/", "hsah"), 'did you mean "hash"?'),
        (("s/", 3), "mode: expected one of full, truncated, hash, none"),
        ((3, "hash"), "prefix: expected a string"),
        (("x" * 1025, "hash"), "prefix: expected a string of at most 1024 bytes"),
        (("s/", "hash", 10), 'requires mode "truncated"'),
        (("s/", "truncated", 0), "an integer from 1"),
        (("s/", "truncated", True), "an integer from 1"),
        (("s/", "truncated", CAPTURE_BYTES_MAX + 1), "an integer from 1"),
    ],
)
def test_invalid_rule_is_rejected(arguments: tuple[Any, ...], detail: str) -> None:
    """An invalid rule is rejected with the reason and leaves the state unchanged."""
    driver = Driver()
    driver.do("put", "k", VALUE)
    before = driver.rows()
    result = driver.do("capture.set", *arguments)
    assert isinstance(result, Rejection)
    assert result.code == "malformed"
    assert detail in result.detail
    assert driver.rows() == before


def test_an_unknown_rule_cannot_be_deleted() -> None:
    """Deleting an unknown rule fails with an error that suggests the closest prefix."""
    driver = Driver()
    driver.do("capture.set", "secrets/", "none")
    result = driver.do("capture.delete", "secret/")
    assert isinstance(result, Rejection)
    assert (result.code, 'did you mean "secrets/"?' in result.detail) == ("unknown_rule", True)
    assert driver.do("capture.delete", 3) == Rejection("malformed", "prefix: expected a string")


def test_number_of_rules_is_limited() -> None:
    """At the rule limit, new rules are rejected but existing ones can still be changed."""
    driver = Driver()
    for number in range(CAPTURE_RULES_MAX):
        assert driver.do("capture.set", f"{number}/", "none") is True
    result = driver.do("capture.set", "more/", "none")
    assert isinstance(result, Rejection)
    assert result.code == "limit_exceeded"
    assert driver.do("capture.set", "0/", "hash") is True


def test_only_the_first_file_seeds_rules() -> None:
    """The first configuration file with rules seeds them, and later ones only get the
    differences."""
    driver = Driver()
    assert driver.do("capture.seed", []) == []
    assert not capture.is_configured(driver.connection)
    assert driver.do("capture.seed", [["s/", "none", None], ["t/", "truncated", None]]) == []
    assert capture.listing(driver.connection) == [
        PrefixRule("s/", "none"),
        PrefixRule("t/", "truncated", CAPTURE_BYTES_DEFAULT),
    ]
    assert driver.do("capture.seed", [["s/", "hash", None], ["u/", "none", None]]) == [
        "s/",
        "t/",
        "u/",
    ]
    assert len(capture.listing(driver.connection)) == 2


def test_seeding_does_not_restore_a_deleted_rule() -> None:
    """Seeding at a node's restart does not restore a rule that an operator deleted."""
    driver = Driver()
    driver.do("capture.set", "s/", "none")
    driver.do("capture.delete", "s/")
    assert driver.do("capture.seed", [["s/", "none", None]]) == ["s/"]
    assert written(driver, "s/k")[0] == VALUE


@pytest.mark.parametrize(
    "rules", [3, [3], [["s/"]], [["s/", "x", None]], [["a", "none", None]] * 65]
)
def test_invalid_seed_has_no_effect(rules: Any) -> None:
    """An invalid seed stores no rules and does not prevent a later seed."""
    driver = Driver()
    assert isinstance(driver.do("capture.seed", rules), Rejection)
    assert not capture.is_configured(driver.connection)


def test_older_entries_cannot_set_rules() -> None:
    """`capture.set` is an unknown operation in entries of an older version."""
    driver = Driver()
    packed = operations.pack(0, 0, "capture.set", ["s/", "none"])
    (result,) = driver.apply(bytes((REGULAR,)) + operations.seal([packed], 1, 1, 1)).results
    assert isinstance(result, Rejection)
    assert result.code == "unknown_operation"


@given(st.text(max_size=40), st.integers(0, 60))
def test_text_is_truncated_between_characters(text: str, bytes_max: int) -> None:
    """Truncating UTF-8 yields a valid prefix that ends on a character boundary near the limit."""
    value = text.encode()
    kept = cut(value, bytes_max)
    assert text.startswith(kept.decode())
    assert min(bytes_max, len(value)) - 3 <= len(kept) <= bytes_max


@given(st.binary(max_size=40), st.integers(0, 60))
def test_binary_value_is_truncated_near_the_limit(value: bytes, bytes_max: int) -> None:
    """Truncating arbitrary bytes yields a prefix at most three bytes short of the limit."""
    kept = cut(value, bytes_max)
    assert value.startswith(kept)
    assert min(bytes_max, len(value)) - 3 <= len(kept) <= bytes_max


@given(
    st.dictionaries(st.text("ab/", max_size=4), st.sampled_from(capture.MODES), max_size=6),
    st.text("ab/", min_size=1, max_size=6),
)
def test_rule_lookup_matches_brute_force(rules: dict[str, str], key: str) -> None:
    """Rule lookup agrees with a brute-force search for the longest matching prefix."""
    matching = [prefix for prefix in rules if key.startswith(prefix)]
    expected = max(matching, key=len) if matching else None
    found = Rules(PrefixRule(*item) for item in rules.items()).of(key)
    assert expected == (None if found is None else found.prefix)

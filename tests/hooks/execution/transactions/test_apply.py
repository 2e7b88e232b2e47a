"""How the state machine applies read sets, chains and reservations."""

from typing import Any

import pytest

from pubsub.group_state import reservations
from tests.hooks.execution.transactions.partition_owner import WRITE, Owner
from tremula.limits.keys import RESERVATION_MS_MAX, TRANSACTION_READS_MAX
from tremula.values.read_sets import CHECK, CONFLICT, RESERVED, fingerprint

STALE = [CHECK, [[["total", b"stale"]], 1_000]]
CURRENT = [CHECK, [[["total", b"1"]], 1_000]]


def test_a_conflict_cuts_its_chain_and_lowers_the_floor() -> None:
    """Later events of the chain leave neither effects nor dead letters. Repeating it is safe."""
    owner = Owner()
    first, second, third, other = owner.sent
    count = ["increment", ["count", 1]]
    units = {first: [CURRENT, count], second: [STALE, count], third: [], other: [count]}
    for _ in range(2):
        result = owner.checkpoint(
            units, [[0, first, second, third]], floor=other, dead=[[third, 1, "failed"]]
        )
        assert {second: CONFLICT, third: CONFLICT} == result
        assert (first, [other], {}) == (owner.floor(), owner.completions(), owner.dead_letters())
        assert owner.read_key("count").value == b"2"


def test_a_conflict_outside_a_chain_is_a_dead_letter() -> None:
    """Its sender does not expect to run it again."""
    owner = Owner()
    assert {owner.sent[0]: CONFLICT} == owner.checkpoint({owner.sent[0]: [STALE, WRITE]}, [])
    assert owner.sent[:1] == list(owner.dead_letters())


@pytest.mark.parametrize("size", [0, 31, 32, 5_000])
def test_a_read_holds_only_for_its_value(size: int) -> None:
    """Short values are compared as they are, and long ones by their digests."""
    owner, value = Owner(), bytes(size)
    owner.do("put", "total", value)
    expected = [None, fingerprint(value + b"!"), 0, fingerprint(value)]
    units = {r: [[CHECK, [[["total", e]]]]] for r, e in zip(owner.sent, expected, strict=True)}
    assert dict.fromkeys(owner.sent[:3], CONFLICT) == owner.checkpoint(units)


@pytest.mark.parametrize("version", [13, 14, 15])
def test_a_reservation_stops_only_newer_transactions(version: int) -> None:
    """It ends with the commit of its event."""
    owner = Owner(version=version)
    older, holder, newer, blind = owner.sent
    rewrite = ["put", ["total", b"1"]]
    assert {holder: CONFLICT} == owner.checkpoint({holder: [STALE]})
    units = {newer: [CURRENT, WRITE], older: [CURRENT, rewrite], blind: [rewrite]}
    assert {newer: RESERVED} == owner.checkpoint(units)
    assert owner.checkpoint({holder: [CURRENT], newer: [CURRENT, WRITE]}) == {}


def test_a_reservation_holds_for_the_rest_of_its_checkpoint() -> None:
    """Nothing was reserved when that began."""
    owner = Owner()
    holder, newer = owner.sent[:2]
    units = {holder: [STALE], newer: [CURRENT, WRITE]}
    assert {holder: CONFLICT, newer: RESERVED} == owner.checkpoint(units)


@pytest.mark.parametrize("reserve_ms", [1_000, 2**62])
def test_a_reservation_expires(reserve_ms: int) -> None:
    """Its duration has a limit."""
    owner = Owner()
    holder, newer = owner.sent[:2]
    owner.checkpoint({holder: [[CHECK, [[["total", None]], reserve_ms]]]})
    owner.elapsed_ms += min(reserve_ms, RESERVATION_MS_MAX) - 1
    assert {newer: RESERVED} == owner.checkpoint({newer: [CURRENT, WRITE]})
    owner.elapsed_ms += 1
    assert owner.checkpoint({newer: [CURRENT, WRITE]}) == {}


def lose(owner: Owner, revision: int, changed: str, read_only: Any = None) -> str:
    """Let a run of 3 s that has read a, b and c conflict. Return the keys that are reserved."""
    owner.elapsed_ms += 3_000
    reads = [[key, b"stale" if key in changed else None] for key in "abc"]
    result = owner.checkpoint({revision: [[CHECK, [reads, 7_000, read_only]]]})
    assert {revision: CONFLICT} == result
    return reserved(owner)


def reserved(owner: Owner) -> str:
    return "".join(k for k in "abc" if reservations.holders(owner.connection, k, owner.elapsed_ms))


def test_a_reservation_grows_while_it_holds() -> None:
    """Losing to an older transaction only starts it again."""
    owner = Owner()
    older, holder = owner.sent[:2]
    assert [lose(owner, holder, key) for key in "ab"] == ["a", "abc"]
    assert owner.checkpoint({older: [CURRENT, ["put", ["c", b""]]]}) == {}
    assert lose(owner, holder, "c") == "c"


@pytest.mark.parametrize(("version", "first_trial"), [(14, ["ab", ""]), (15, ["ab", "ab", ""])])
def test_a_reservation_that_does_not_help_becomes_rare(
    version: int, first_trial: list[str]
) -> None:
    """Only its first trial holds the quiet key, and further events get no trials of their own."""
    owner = Owner(version=version)
    first, second = owner.sent[:2]
    assert [
        lose(owner, first, keys) for keys in ("ab", "b", "b")[: len(first_trial)]
    ] == first_trial
    trials = {run: keys for run in range(100) if (keys := lose(owner, second, "ab"))}
    assert trials == {9: "b", 48: "b"}


def test_a_conflict_on_a_read_only_key_reserves_nothing() -> None:
    """The other keys would be held in vain."""
    owner = Owner()
    assert not lose(owner, owner.sent[0], "ab", read_only=[1])


def test_an_erasure_ends_reservations() -> None:
    """Their keys may be made of values."""
    owner = Owner()
    assert lose(owner, owner.sent[0], "a")
    owner.do("erasure.start", "total")
    assert not reserved(owner)


def test_malformed_chains_reject_the_checkpoint() -> None:
    """A chain lists only events that the checkpoint completes, each once."""
    owner = Owner()
    first, second = owner.sent[:2]
    for chains in ("x", [[]], [7], [[0, "x"]], [[0, second]], [[1, first]], [[0, first, first]]):
        assert owner.checkpoint({first: [WRITE]}, chains) == "malformed"
    assert owner.read_key("total").value == b"1"


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        [None],
        [[["total"]]],
        [[[7, None]] * 100],
        [[["total", "text"]]],
        [[["total", -1]]],
        [[["total", None]], "soon"],
        [[["total", None]], 1, 1],
        [[["total", None]] * (TRANSACTION_READS_MAX + 1)],
    ],
)
def test_a_malformed_read_set_is_a_dead_letter(arguments: list[Any]) -> None:
    """It writes and reserves nothing, and its chain continues."""
    owner = Owner()
    first, second = owner.sent[:2]
    units = {first: [[CHECK, arguments], WRITE], second: [CURRENT, WRITE]}
    assert {first: "malformed"} == owner.checkpoint(units, [[0, first, second]])
    assert [first] == list(owner.dead_letters())


def test_entry_version_12_has_no_chains() -> None:
    """They were rejected when such entries were written."""
    owner = Owner(version=12)
    assert owner.checkpoint({owner.sent[0]: [CURRENT, WRITE]}) == "malformed"
    assert owner.read_key("total").value == b"1"

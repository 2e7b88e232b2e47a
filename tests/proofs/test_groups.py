"""A short run of `./dev proof groups`, and tests of its checks."""

from collections.abc import Iterable
from pathlib import Path

import pytest
from rich.console import Console

from proofs.groups.consumer import HandledEvent
from proofs.groups.lines import TOPIC, Chain, keyed_lines, write_lines
from proofs.groups.run import Options, prove
from proofs.groups.verify import (
    GroupHistory,
    Log,
    build_history,
    check_all_handled,
    check_fencing,
    check_log,
    check_order,
    check_repeats,
)
from proofs.real_data.sample import sample_index
from proofs.reporting.bars import Bars
from tremula.events.event import Event

EVENTS = 5_000
KEYS = {1: "k", 2: "other", 3: "k", 4: "k"}


@pytest.mark.slow
@pytest.mark.costly
async def test_a_short_run_of_the_groups_proof(tmp_path: Path) -> None:
    """Despite kill -9 of the leader and of a consumer in each mode, no event is lost or duplicated
    in the log, keys stay in order, and every redelivery has a cause."""
    options = Options(
        events_max=EVENTS, publishing_s=10.0, short=True, ttl_ms=6_000, lease_ms=6_000
    )
    outcome = await prove(tmp_path, sample_index(EVENTS), options, Bars(Console(), None))
    failed = [f"{check.name}: {check.detail}" for check in outcome.checks if not check.passed]
    assert not failed
    assert len(outcome.checks) == 16


def test_lines_become_events(tmp_path: Path) -> None:
    """Each line has its package as the key. All lines of a key are in one file, in order."""
    index = ["Package: a\n", "Tag: x\n", " y\n", "\n", "Package: b\n", "\n", "Package: a\n"]
    assert [key for key, _ in keyed_lines(index)] == ["a", "a", "a", "b", "a"]
    written = write_lines(index, tmp_path, 2, None)
    assert (written.lines, written.chains["a"].length) == (5, 4)
    (rows,) = [text for file in written.files if "a\t" in (text := file.read_text())]
    assert [row for row in rows.splitlines() if row[0] == "a"] == [
        "a\tPackage: a", "a\tTag: x", "a\t y", "a\tPackage: a",
    ]  # fmt: skip


def test_the_checks_detect_log_errors() -> None:
    """A lost, duplicated, reordered or phantom event fails the check, and so does a gap."""
    expected = {"k": Chain().extended(b"1").extended(b"2")}
    assert check_log("a", _log("k1", "k2"), expected).passed
    for events in (["k1"], ["k1", "k1", "k2"], ["k2", "k1"], ["k1", "k2", "x1"]):
        assert not check_log("a", _log(*events), expected).passed
    gap = _log("k1")
    gap.add(_event(3, "k2"))
    assert not check_log("a", gap, expected).passed


def test_the_checks_detect_delivery_errors() -> None:
    """Only the in-flight events of a killed or stopped process may be handled again."""
    killed = {7: "killed"}

    def passed(*handlings: HandledEvent) -> list[bool]:
        found, log = _handled(handlings), _keyed_log()
        return [
            check_all_handled("g", found, log).passed,
            check_repeats("g", found, killed, 1).passed,
            check_order("g", found, log).passed,
        ]

    assert passed(_record(1), _record(2), _record(3), _record(4)) == [True, True, True]
    assert passed(_record(2), _record(1), _record(3), _record(4)) == [True, True, True]
    assert passed(_record(1), _record(2), _record(3)) == [False, True, True]
    assert passed(_record(1), _record(2), _record(4), _record(3)) == [True, True, False]
    assert passed(*(_record(n) for n in (1, 2, 3, 4, 9))) == [False, True, True]
    rest = [_record(2), _record(3), _record(4)]
    assert passed(_record(1, pid=7), _record(1), *rest) == [True, True, True]
    assert passed(_record(1, pid=6), _record(1), *rest) == [True, False, True]
    assert passed(_record(1, pid=7), _record(2, pid=7), _record(1), *rest) == [True, False, True]


def test_checks_find_two_members_at_one_key() -> None:
    """Only a stopped process may use an older token after a newer one, and only once."""

    def passed(*handlings: HandledEvent) -> bool:
        return check_fencing("g", _handled(handlings), [7]).passed

    taken_over = (_record(1, token=1, pid=7), _record(3, token=2, pid=8))
    assert passed(*taken_over)
    assert passed(*taken_over, _record(4, token=1, pid=7))
    assert not passed(*taken_over, _record(4, token=1, pid=7), _record(4, token=1, pid=7))
    assert not passed(*taken_over, _record(4, token=1, pid=9))


def test_checks_find_two_members_at_one_event_of_a_competing_group() -> None:
    """In a competing group, a token applies only to the events that were leased with it."""

    def passed(*handlings: HandledEvent) -> list[bool]:
        found = _handled(handlings, by_partition=False)
        stopped = {7: "stopped"}
        return [
            check_fencing("g", found, stopped).passed,
            check_repeats("g", found, stopped, 9).passed,
        ]

    both = (_record(1, token=2, pid=8), _record(3, token=1, pid=9))
    assert passed(*both) == [True, True]
    assert passed(*both, _record(1, token=1, pid=7)) == [True, True]
    assert passed(*both, _record(1, token=1, pid=7), _record(3, token=0, pid=7)) == [False, True]
    assert passed(*both, _record(1, token=1, pid=9)) == [False, False]


def _keyed_log() -> Log:
    return _log("k1", "other1", "k2", "k3")


def _log(*events: str) -> Log:
    log = Log()
    for revision, text in enumerate(events, 1):
        log.add(_event(revision, text))
    return log


def _event(revision: int, text: str) -> Event:
    """`text` is the key and one digit, the payload."""
    data = (text[-1].encode(), None, None)
    return Event(revision, TOPIC, text[:-1], data, None, None, None, 0, None, 0, 0, 0, 0)


def _handled(handlings: Iterable[HandledEvent], *, by_partition: bool = True) -> GroupHistory:
    timed = (each._replace(timestamp=moment) for moment, each in enumerate(handlings))
    return build_history(_keyed_log(), timed, by_partition)


def _record(revision: int, *, token: int = 1, pid: int = 1) -> HandledEvent:
    return HandledEvent(0, revision, token, 0, 1, KEYS.get(revision, "?"), pid)

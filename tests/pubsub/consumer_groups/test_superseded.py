"""A redrive compares the dead letters that are not tracked with the store or the log."""

import pytest

from pubsub import group_reads
from pubsub.consumer_groups import dead_letters, later_events
from tests.harness.entries import Driver

WRITES = "hooks.kv.write_committed"


@pytest.mark.parametrize(
    ("pattern", "steps", "expected"),
    [
        ("hooks.kv.>", "PUT", [0]),
        ("hooks.kv.>", "PUT put", []),
        ("hooks.kv.>", "PUT delete", []),
        ("hooks.kv.>", "put DELETE put", []),
        ("hooks.kv.>", "PUT PUT DELETE", [0, 1, 2]),
        (WRITES, "PUT delete", [0]),
    ],
)
def test_the_last_change_of_a_key_decides(pattern: str, steps: str, expected: list[int]) -> None:
    """The steps in capitals are dead letters."""
    driver = Driver()
    driver.do("group.define", "g", pattern, 1, "earliest", 1)
    driver.do("group.join", "g", "m", 60_000)
    revisions = {
        driver.do(step.lower(), "k", *([b"v"] if step.lower() == "put" else [])): step
        for step in steps.split()
    }
    dead = [revision for revision, step in revisions.items() if step.isupper()]
    (assignment,) = group_reads.assignments(driver.connection, "m")
    row = [0, assignment.token, max(revisions), [], False, 0, [[each, 1, "no"] for each in dead]]
    assert driver.do("group.checkpoint", "g", "m", [row], []) == []
    redriven = [revision for revision, _ in driver.do("dlq.redrive", "g", dead)]
    assert redriven == [dead[position] for position in expected]
    assert len(driver.do("dlq.redrive", "g", dead, True)) == len(dead) - len(expected)


@pytest.mark.parametrize(("searched", "expected"), [(100, [2, 3, 4]), (6, [3, 4])])
def test_a_hooks_dead_letters_from_an_older_format_are_compared_with_the_log(
    monkeypatch: pytest.MonkeyPatch, searched: int, expected: list[int]
) -> None:
    """Those that it cannot clear need force, but are not listed as superseded."""
    monkeypatch.setattr(later_events, "_EVENTS_MAX", searched)
    driver = Driver(version=16)
    driver.do("group.define", "hook.h", "orders", 1, "earliest", 1)
    driver.do("group.join", "hook.h", "m", 60_000)
    revisions = [driver.do("publish", "orders", key, b"") for key in "aabcc"]
    dead = [revisions[0], *revisions[2:]]
    (assignment,) = group_reads.assignments(driver.connection, "m")
    row = [0, assignment.token, revisions[-1], [], False, 0, [[each, 1, "no"] for each in dead]]
    assert driver.do("group.checkpoint", "hook.h", "m", [row], []) == []
    driver.do("publish", "other", "b", b"")
    driver.version = 17
    redriven = [revision for revision, _ in driver.do("dlq.redrive", "hook.h", dead)]
    assert redriven == [revisions[position] for position in expected]
    listed = dead_letters.listing(driver.connection, "hook.h") or []
    assert [each["superseded"] for each in listed] == ([False] * 2 if searched == 6 else [True])
    assert len(driver.do("dlq.redrive", "hook.h", dead, True)) == len(dead) - len(expected)

"""A redrive compares the key changes of an ordinary consumer group with the store."""

import pytest

from pubsub import group_reads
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

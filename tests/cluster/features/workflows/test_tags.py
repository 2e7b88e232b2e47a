"""`workflow.tag`, on a state machine."""

from typing import Any

import pytest

from cluster.features.workflows.tags import tags_of
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula.limits.events import JOB_TAGS_MAX, NAME_BYTES_MAX


def test_tags_are_added_together_or_not_at_all() -> None:
    """A tag that the run has already does not count again."""
    worker = Worker(Driver())
    tags = [f"tag {number:02}" for number in range(JOB_TAGS_MAX - 1)]
    assert worker.do("tag", tags) is True
    refusal = worker.do("tag", ["y", "z"])
    assert refusal.code == "limit_exceeded"
    assert refusal.detail == "a run has at most 16 tags, and this one would have 17"
    assert worker.do("tag", [tags[0], "z", "z"]) is True
    assert tags_of(worker.driver.connection, worker.id) == [*tags, "z"]


@pytest.mark.parametrize("tags", [None, "a", [""], [1], [["a"]], ["a" * (NAME_BYTES_MAX + 1)]])
def test_invalid_tags_are_malformed(tags: Any) -> None:
    """Any worker can send them."""
    assert Worker(Driver()).do("tag", tags).code == "malformed"


def test_a_stale_attempt_adds_no_tag() -> None:
    """It is fenced like a step."""
    worker = Worker(Driver())
    stale = worker.token
    worker.settle("later", 0)
    worker.claim()
    assert worker.driver.do("workflow.tag", "job.q", worker.id, stale, ["a"]).code == "fenced"
    assert tags_of(worker.driver.connection, worker.id) == []


def test_a_released_entry_version_has_no_such_operation() -> None:
    """Entry version 15 does not have it."""
    assert Worker(Driver(version=15)).do("tag", ["a"]).code == "unknown_operation"

"""Schedules in files of nodes: which of them is in force, when files differ, change and go."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hooks.schedules import file_state
from hooks.schedules import state as schedule_state
from pubsub.rejection import Rejection
from tests.cluster.entries import Driver

NODES = ("a", "b", "c")
OLD, NEW = "old", "new"


def says(driver: Driver, node: str, topic: str | None) -> list[str]:
    """The node reads a file with the schedule "s", or none, and tells what is new in it."""
    timing = {"cron": "0 2 * * *"}
    definition = {"timing": timing, "effects": [["publish", [topic, None, b""]]]}
    wanted = {} if topic is None else {"s": definition}
    told = file_state.changes(driver.connection, node, wanted, is_whole=True)
    verdicts = []
    for change in told:
        times = [driver.wall_ms + 1_000] * 2
        verdicts.append(driver.do("schedule.declare", node, change.name, change.definition, *times))
    return verdicts


def in_force(driver: Driver) -> str | None:
    found = schedule_state.find(driver.connection, "s")
    return None if found is None else str(found.definition["effects"][0][1][0])


def test_nodes_with_the_same_file_have_one_schedule() -> None:
    """It goes when the last of them has it no more."""
    driver = Driver()
    assert [says(driver, node, OLD) for node in NODES] == [["set"], ["same"], ["same"]]
    assert [says(driver, node, OLD) for node in NODES] == [[], [], []]
    assert [says(driver, node, None) for node in NODES] == [["kept"], ["kept"], ["removed"]]
    assert in_force(driver) is None


def test_a_file_counts_when_it_changes() -> None:
    """A node that starts again with the old one changes nothing, and nobody takes turns."""
    driver = Driver()
    for node in NODES:
        says(driver, node, OLD)
    assert says(driver, "a", NEW) == ["set"]
    assert [says(driver, node, OLD) for node in ("b", "c")] == [[], []]
    assert in_force(driver) == NEW
    assert file_state.differing(driver.connection) == [["s", "b"], ["s", "c"]]
    assert [says(driver, node, NEW) for node in ("b", "c")] == [["same"], ["same"]]
    assert file_state.differing(driver.connection) == []


def test_a_new_node_follows_the_others() -> None:
    """Its file counts once no other says what is in force."""
    driver = Driver()
    says(driver, "a", NEW)
    assert (says(driver, "b", OLD), in_force(driver)) == (["kept"], NEW)
    assert says(driver, "a", None) == ["kept"]
    assert (in_force(driver), says(driver, "b", OLD), in_force(driver)) == (NEW, ["set"], OLD)


def test_a_file_takes_over_what_a_command_made() -> None:
    """From then on only the file changes it; it can still be paused, and stays so."""
    driver = Driver()
    effects = [["put", ["k", b""]]]
    definition: dict[str, Any] = {"timing": {}, "effects": effects}
    driver.do("schedule.define", "s", definition, 1, 1)
    assert driver.do("schedule.pause", "s") is True
    assert says(driver, "a", OLD) == ["set"]
    for operation, arguments in (("define", [definition, 1, 1]), ("remove", [])):
        refused = driver.do(f"schedule.{operation}", "s", *arguments)
        assert isinstance(refused, Rejection)
        assert (refused.code, "files of a" in refused.detail) == ("schedule_in_file", True)
    found = schedule_state.find(driver.connection, "s")
    assert found is not None
    assert found.is_paused


def test_a_node_that_leaves_takes_nothing_along() -> None:
    """Nobody has changed a file; the schedule can then be removed by hand."""
    driver = Driver()
    says(driver, "a", OLD)
    file_state.forget_node(driver.connection, "a")
    assert in_force(driver) == OLD
    assert driver.do("schedule.remove", "s") is True


def test_what_could_not_be_read_is_not_gone() -> None:
    """It may stand in the file that has a mistake."""
    driver = Driver()
    says(driver, "a", OLD)
    assert file_state.changes(driver.connection, "a", {}, is_whole=False) == []


@pytest.mark.parametrize(
    "arguments", [["a b", "s", None], ["a", 5, None], ["a", "s", 5, 1, 1], ["a", "s", {}, 1, 1]]
)
def test_rubbish_is_refused(arguments: list[Any]) -> None:
    """And leaves nothing."""
    driver = Driver()
    assert driver.do("schedule.declare", *arguments).code == "malformed"
    assert not file_state.has_any(driver.connection, "a")


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(NODES), st.sampled_from((OLD, NEW, "other", None)))),
    st.sampled_from((OLD, NEW, None)),
)
def test_equal_files_always_win(changes: list[tuple[str, str | None]], last: str | None) -> None:
    """Whatever the files said before; then nobody has anything to tell any more."""
    driver = Driver()
    for node, topic in changes:
        says(driver, node, topic)
    for _ in range(2):
        for node in NODES:
            says(driver, node, last)
    assert in_force(driver) == last
    assert [says(driver, node, last) for node in NODES] == [[], [], []]
    driver.connection.close()

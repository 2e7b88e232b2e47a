"""Which schedule is active when the nodes' configuration files differ, change or are removed."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hooks.schedules import file_state
from hooks.schedules import state as schedule_state
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

NODES = ("a", "b", "c")
OLD, NEW = "old", "new"


def declare(driver: Driver, node: str, topic: str | None) -> list[str]:
    """Declare the changes in a node's file, which has the schedule "s" unless `topic` is None."""
    timing = {"cron": "0 2 * * *"}
    definition = {"timing": timing, "effects": [["publish", [topic, None, b""]]]}
    wanted = {} if topic is None else {"s": definition}
    pending = file_state.changes(driver.connection, node, wanted, is_complete=True)
    verdicts = []
    for change in pending:
        times = [driver.wall_ms + 1_000] * 2
        verdicts.append(driver.do("schedule.declare", node, change.name, change.definition, *times))
    return verdicts


def active_topic(driver: Driver) -> str | None:
    found = schedule_state.find(driver.connection, "s")
    return None if found is None else str(found.definition["effects"][0][1][0])


def test_nodes_with_the_same_file_have_one_schedule() -> None:
    """The schedule is removed when the last node drops it from its file."""
    driver = Driver()
    assert [declare(driver, node, OLD) for node in NODES] == [["set"], ["same"], ["same"]]
    assert [declare(driver, node, OLD) for node in NODES] == [[], [], []]
    assert [declare(driver, node, None) for node in NODES] == [["kept"], ["kept"], ["removed"]]
    assert active_topic(driver) is None


def test_file_applies_only_when_it_changes() -> None:
    """A node that restarts with an old file changes nothing, so the schedule does not flap."""
    driver = Driver()
    for node in NODES:
        declare(driver, node, OLD)
    assert declare(driver, "a", NEW) == ["set"]
    assert [declare(driver, node, OLD) for node in ("b", "c")] == [[], []]
    assert active_topic(driver) == NEW
    assert file_state.differing(driver.connection) == [["s", "b"], ["s", "c"]]
    assert [declare(driver, node, NEW) for node in ("b", "c")] == [["same"], ["same"]]
    assert file_state.differing(driver.connection) == []


def test_a_new_node_follows_the_others() -> None:
    """A new node's file applies only once no other node declares the active definition."""
    driver = Driver()
    declare(driver, "a", NEW)
    assert (declare(driver, "b", OLD), active_topic(driver)) == (["kept"], NEW)
    assert declare(driver, "a", None) == ["kept"]
    assert (active_topic(driver), declare(driver, "b", OLD), active_topic(driver)) == (
        NEW,
        ["set"],
        OLD,
    )


def test_file_takes_over_a_schedule_created_by_command() -> None:
    """Once a file declares a schedule, commands cannot change or remove it, and it stays paused."""
    driver = Driver()
    effects = [["put", ["k", b""]]]
    definition: dict[str, Any] = {"timing": {}, "effects": effects}
    driver.do("schedule.define", "s", definition, 1, 1)
    assert driver.do("schedule.pause", "s") is True
    assert declare(driver, "a", OLD) == ["set"]
    for operation, arguments in (("define", [definition, 1, 1]), ("remove", [])):
        refused = driver.do(f"schedule.{operation}", "s", *arguments)
        assert isinstance(refused, Rejection)
        assert (refused.code, "files of a" in refused.detail) == ("schedule_in_file", True)
    found = schedule_state.find(driver.connection, "s")
    assert found is not None
    assert found.is_paused


def test_removed_node_leaves_its_schedule() -> None:
    """Removing a node keeps its schedule, which can then be removed manually."""
    driver = Driver()
    declare(driver, "a", OLD)
    file_state.forget_node(driver.connection, "a")
    assert active_topic(driver) == OLD
    assert driver.do("schedule.remove", "s") is True


def test_unreadable_file_removes_no_schedule() -> None:
    """A missing schedule is kept after a partial read, because it may be in the broken file."""
    driver = Driver()
    declare(driver, "a", OLD)
    assert file_state.changes(driver.connection, "a", {}, is_complete=False) == []


@pytest.mark.parametrize(
    "arguments", [["a b", "s", None], ["a", 5, None], ["a", "s", 5, 1, 1], ["a", "s", {}, 1, 1]]
)
def test_malformed_declaration_is_rejected(arguments: list[Any]) -> None:
    """A malformed declaration is rejected and stores nothing."""
    driver = Driver()
    assert driver.do("schedule.declare", *arguments).code == "malformed"
    assert not file_state.has_any(driver.connection, "a")


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(NODES), st.sampled_from((OLD, NEW, "other", None)))),
    st.sampled_from((OLD, NEW, None)),
)
def test_equal_files_always_win(changes: list[tuple[str, str | None]], last: str | None) -> None:
    """Once all files agree, their schedule is active and no node has changes left to declare."""
    driver = Driver()
    for node, topic in changes:
        declare(driver, node, topic)
    for _ in range(2):
        for node in NODES:
            declare(driver, node, last)
    assert active_topic(driver) == last
    assert [declare(driver, node, last) for node in NODES] == [[], [], []]
    driver.connection.close()

"""The group of a webhook sleeps while it has no events, and misses none."""

from pathlib import Path
from typing import Any

import apsw
import pytest

from cluster.core.machine import operations
from hooks.configuration.definition import HandlerType
from hooks.replicated import registrations
from hooks.webhooks import state as webhook_state
from pubsub import group_reads, retention
from pubsub.consumer_groups import sleeping
from pubsub.group_state import group_settings
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import GROUP, add, arguments, publish
from tests.pubsub.floors import floor_min
from tremula.limits.events import RETENTION_SLICE_GROUPS_MAX
from tremula.values.rejection import Rejection


def is_awake(driver: Driver) -> bool:
    status = sleeping.status(driver.connection, GROUP)
    assert status is not None
    return status.is_awake


def floor(driver: Driver) -> int:
    return group_reads.progress(driver.connection, GROUP, 0)[0]


def checkpoint_all(driver: Driver) -> Any:
    """Join the group and complete everything. Return the checkpoint's rows."""
    driver.do("group.join", GROUP, "a/1", 10_000)
    owned = group_reads.assignments(driver.connection, "a/1")
    rows = [
        [each.partition, each.token, driver.machine.revision, [], False, 0, []] for each in owned
    ]
    assert driver.do("group.checkpoint", GROUP, "a/1", rows, []) == []
    return rows


def test_only_a_matching_event_wakes_it_even_after_a_restart(tmp_path: Path) -> None:
    """Retention waits for the group only from its first matching event on."""
    driver = Driver(tmp_path / "state.db")
    add(driver)
    driver.reopen()
    other = publish(driver, "refunds.paid")
    assert (is_awake(driver), floor(driver)) == (False, other)
    assert floor_min(driver.connection) is None
    publish(driver, "orders.paid")
    publish(driver, "orders.sent")
    assert (is_awake(driver), floor(driver)) == (True, other)
    assert floor_min(driver.connection) == other


def test_it_sleeps_when_its_last_member_leaves_and_fences_that_member() -> None:
    """Fencing tokens keep rising across a sleep."""
    driver = Driver()
    add(driver)
    publish(driver, "orders.paid")
    rows = checkpoint_all(driver)
    publish(driver, "refunds.paid")
    driver.do("group.leave", "a/1", GROUP)
    assert not is_awake(driver)
    publish(driver, "orders.paid")
    driver.do("group.join", GROUP, "a/1", 10_000)
    assert driver.do("group.checkpoint", GROUP, "a/1", rows, []).code == "fenced"


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_an_event_in_the_entry_of_the_leave_is_not_missed(order: tuple[int, int]) -> None:
    """The group is awake after the entry, in either order of the operations."""
    driver = Driver()
    add(driver)
    checkpoint_all(driver)
    before = driver.machine.revision
    steps = (("publish", ["orders.paid", None, b""]), ("group.leave", ["a/1", GROUP]))
    driver.entry(*(operations.pack(0, 0, *steps[each]) for each in order))
    assert (is_awake(driver), floor(driver)) == (True, before)


def test_an_event_in_the_entry_of_the_join_is_not_missed() -> None:
    """The partitions that the join stores start before that event."""
    driver = Driver()
    add(driver)
    before = driver.machine.revision
    driver.entry(
        operations.pack(0, 0, "publish", ["orders.paid", None, b""]),
        operations.pack(0, 0, "group.join", [GROUP, "a/1", 10_000]),
    )
    driver.do("group.leave", "a/1", GROUP)
    assert (is_awake(driver), floor(driver)) == (True, before)


def test_an_earlier_event_in_the_entry_of_its_creation_is_not_sent() -> None:
    """A new webhook starts after the events that precede its creation."""
    driver = Driver()
    earlier, _ = driver.entry(
        operations.pack(0, 0, "publish", ["orders.paid", None, b""]),
        operations.pack(0, 0, "webhook.add", arguments()),
    ).results
    assert floor(driver) >= earlier


def test_a_trigger_and_a_seek_wake_it() -> None:
    """Neither appends an event whose own topic matches the pattern."""
    triggered, sought = Driver(), Driver()
    add(triggered)
    assert triggered.do("hook.trigger", "orders.paid", None, b"{}")[1] == ["ep_shop"]
    assert is_awake(triggered)
    add(sought)
    sought.do("group.seek", GROUP, "earliest")
    assert (is_awake(sought), floor(sought)) == (True, 0)


def test_a_new_pattern_replaces_the_old_one() -> None:
    """Only the current pattern wakes the group."""
    driver = Driver()
    add(driver)
    driver.do("webhook.change", *arguments(version=2, pattern="refunds.*"))
    checkpoint_all(driver)
    driver.do("group.leave", "a/1")
    publish(driver, "orders.paid")
    assert not is_awake(driver)
    publish(driver, "refunds.paid")
    assert is_awake(driver)


def test_it_becomes_resident_and_back_with_its_policy() -> None:
    """A webhook with a scope other than cluster never sleeps."""
    driver = Driver()
    add(driver)
    driver.do("webhook.change", *arguments(version=2, scope="leader", partitions=16))
    assert sleeping.status(driver.connection, GROUP) is None
    assert [each.id for each in webhook_state.load_resident(driver.connection)] == ["ep_shop"]
    driver.do("webhook.change", *arguments(version=3))
    assert webhook_state.load_resident(driver.connection) == []


def test_the_first_newer_entry_migrates_a_webhook_with_its_backlog() -> None:
    """Older entries enrol nothing, and a migrated group sleeps only once it has caught up."""
    driver = Driver(version=9)
    add(driver)
    waiting = publish(driver, "orders.paid")
    assert driver.rows()["group_sleepers"] == driver.rows()["group_changes"] == []
    driver.version = operations.VERSION
    driver.do("group.join", GROUP, "a/1", 10_000)
    driver.do("group.leave", "a/1")
    assert is_awake(driver)
    assert floor(driver) < waiting
    checkpoint_all(driver)
    driver.do("group.leave", "a/1")
    assert not is_awake(driver)


def test_its_group_is_deleted_only_with_it() -> None:
    """Deleting the webhook leaves no row behind."""
    driver = Driver()
    add(driver)
    assert isinstance(driver.do("group.remove", GROUP), Rejection)
    assert driver.do("webhook.delete", "ep_shop") is True
    assert driver.rows()["group_sleepers"] == driver.rows()["sleeper_patterns"] == []


def test_an_unrelated_write_runs_the_same_statements_with_many_webhooks() -> None:
    """The cost of a write does not depend on the webhooks that it does not match."""

    def statements(count: int) -> list[str]:
        driver, seen = Driver(), list[str]()
        for number in range(count):
            add(driver, webhook=f"ep_{number}", pattern=f"customers.{number}.>")
        publish(driver, "first")
        driver.connection.trace_v2(apsw.SQLITE_TRACE_STMT, lambda each: seen.append(each["sql"]))
        publish(driver, "customers.other.paid")
        return seen

    assert statements(50) == statements(0)


def test_nodes_do_not_reread_their_handlers_for_it() -> None:
    """Its changes reach the nodes as changes of its group."""
    driver = Driver()
    add(driver)
    driver.do("hook.disable", "ep_shop")
    driver.do("webhook.delete", "ep_shop")
    assert registrations.change_count(driver.connection) == 0
    add(driver, scope="leader")
    assert registrations.change_count(driver.connection) > 0


def test_losses_are_counted_for_more_webhooks_than_other_groups() -> None:
    """Webhooks that are further behind do not keep the losses of others from being counted."""
    driver, count = Driver(), RETENTION_SLICE_GROUPS_MAX + 5
    for number in range(count):
        add(driver, webhook=f"ep_{number}", pattern=f"customers.{number}.>")
        publish(driver, f"customers.{number}.paid")
    publish(driver, "last")
    driver.do("retention.cap", 1)
    while retention.is_due(driver.connection, driver.machine.steady_ms):
        driver.do("retention.trim", 250)
    assert [events for _, events, _ in driver.rows()["group_losses"]] == [1] * count


def file_policy(**keys: Any) -> dict[str, Any]:
    """Return the policy of a handler from a file that has the webhook's name."""
    return {**arguments()[2], "type": HandlerType.IN_PROCESS.value, **keys}


def test_a_file_handler_that_replaces_it_misses_no_event() -> None:
    """The group must not go on sleeping under the webhook's pattern. Only older entries do this."""
    driver = Driver(version=10)
    add(driver)
    policy = file_policy(pattern="refunds.*")
    assert driver.do("hook.register", "a", [[policy, True, None]])[0][2] == "registered"
    driver.do("group.define", GROUP, "refunds.*", policy["partitions"], "latest", 1)
    checkpoint_all(driver)
    driver.do("group.leave", "a/1")
    waiting = publish(driver, "refunds.paid")
    assert floor(driver) < waiting
    assert floor_min(driver.connection) == floor(driver)


def test_a_file_handler_with_other_partitions_does_not_replace_it() -> None:
    """Neither could run after that, because the group keeps its partitions."""
    driver = Driver(version=10)
    add(driver)
    policy = file_policy(partitions=2 * file_policy()["partitions"])
    assert driver.do("hook.register", "a", [[policy, True, None]])[0][2] == "kept"
    assert not is_awake(driver)


def protected(driver: Driver) -> list[str]:
    return [name for name, _, _ in group_settings.protected_floors(driver.connection)]


def test_retention_waits_only_for_the_groups_of_its_current_scope() -> None:
    """The groups of an earlier scope have no consumers, so their offsets never advance."""
    driver = Driver()
    add(driver)
    driver.do("webhook.change", *arguments(version=2, scope="node"))
    driver.do("group.define", f"{GROUP}@a", "orders.>", 16, "latest", 0)
    assert protected(driver) == [f"{GROUP}@a"]
    driver.do("webhook.change", *arguments(version=3))
    assert protected(driver) == [GROUP]


def test_the_migration_releases_the_group_of_an_earlier_scope() -> None:
    """Older entries leave that group protected."""
    driver = Driver(version=9)
    add(driver)
    driver.do("webhook.change", *arguments(version=2, scope="node"))
    assert protected(driver) == [GROUP]
    driver.version = operations.VERSION
    publish(driver, "orders.paid")
    assert protected(driver) == []


def test_the_groups_of_its_nodes_keep_their_partitions() -> None:
    """No node could join its group after such a change."""
    driver = Driver()
    add(driver, scope="node")
    driver.do("group.define", f"{GROUP}@a", "orders.>", 16, "latest", 0)
    changed = arguments(version=2, scope="node", partitions=1)
    assert driver.do("webhook.change", *changed).code == "definition_conflict"


def test_the_migration_leaves_a_file_handler_that_has_replaced_it_resident() -> None:
    """Nodes run a handler from a file only if it is resident."""
    driver = Driver(version=9)
    add(driver)
    driver.do("hook.register", "a", [[file_policy(), True, None]])
    driver.version = operations.VERSION
    publish(driver, "orders.paid")
    assert registrations.resident_names(driver.connection) == ["ep_shop"]


@pytest.mark.parametrize(("version", "keys"), [(10, {"owner": "acme"}), (11, {})])
def test_a_file_handler_does_not_replace_a_webhook(version: int, keys: dict[str, Any]) -> None:
    """It would lose its events, and show the deliveries and dead letters of that handler."""
    driver = Driver(version=version)
    add(driver, **keys)
    policy = file_policy(pattern="salaries.>", version=5)
    assert driver.do("hook.register", "a", [[policy, True, None]])[0][2] == "kept"
    assert registrations.load(driver.connection)["ep_shop"].policy["pattern"] == "orders.>"
    assert not is_awake(driver)

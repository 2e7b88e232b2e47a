"""Retention stops waiting for a webhook that has been disabled for long."""

from hooks.replicated import abandoned
from pubsub import group_reads
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import GROUP, add, arguments, publish


def reports(driver: Driver) -> list[tuple[object, ...]]:
    """Return the topic and data of each event about a webhook."""
    return [(e.topic, *e.data) for e in driver.events() if e.topic.startswith("hooks.webhook.")]


def disabled_with_events() -> tuple[Driver, list[int]]:
    driver = Driver()
    add(driver)
    driver.do("retention.set", "orders.>", None, 1)
    driver.do("hook.disable", "ep_shop")
    return driver, [publish(driver, "orders.paid") for _ in range(4)]


def test_the_gap_is_reported_and_retention_waits_again_once_it_is_enabled() -> None:
    """The webhook, the doctor and events all name the revisions."""
    driver, sent = disabled_with_events()
    assert driver.do("webhook.abandon", driver.machine.steady_ms - 60_000, []) == 0
    assert driver.do("retention.trim", 100) == 0
    assert driver.do("webhook.abandon", driver.machine.steady_ms, []) == 1
    assert driver.do("webhook.abandon", driver.machine.steady_ms, []) == 0
    assert driver.do("retention.trim", 100) == 3
    gap = {"from_revision": sent[0], "to_revision": sent[2]}
    assert abandoned.describe(driver.connection, "ep_shop") == {"abandoned": True, "gap": gap}
    assert abandoned.with_gaps(driver.connection) == [GROUP]
    assert (group_reads.describe(driver.connection, GROUP) or {})["lost"] == 3
    driver.do("hook.enable", "ep_shop")
    assert abandoned.describe(driver.connection, "ep_shop") == {"abandoned": False, "gap": gap}
    publish(driver, "orders.paid")
    assert driver.do("retention.trim", 100) == 0
    assert reports(driver) == [
        ("hooks.webhook.abandoned", "ep_shop", sent[0]),
        ("hooks.webhook.gap", "ep_shop", sent[0], sent[2]),
    ]


def test_no_gap_is_reported_if_nothing_was_deleted() -> None:
    """Enabling also restarts the time that retention waits."""
    driver, sent = disabled_with_events()
    assert driver.do("webhook.abandon", first_ms := driver.machine.steady_ms, []) == 1
    driver.do("hook.enable", "ep_shop")
    assert abandoned.describe(driver.connection, "ep_shop") == {"abandoned": False, "gap": None}
    driver.wall_ms += 1
    driver.do("hook.disable", "ep_shop")
    assert driver.do("webhook.abandon", first_ms, []) == 0
    assert driver.do("retention.trim", 100) == 0
    assert reports(driver) == [("hooks.webhook.abandoned", "ep_shop", sent[0])]


def test_another_kind_of_handler_is_never_abandoned() -> None:
    """Only the leader knows that a handler from a file is a webhook, if it never sent."""
    driver = Driver()
    policy = {**arguments()[2], "name": "audit", "type": "shell"}
    driver.do("hook.register", "a", [[policy, False, None]])
    driver.do("group.define", "hook.audit", "orders.>", 16, "latest", 0)
    assert driver.rows()["group_holds"]
    assert driver.do("webhook.abandon", driver.machine.steady_ms, []) == 0
    assert driver.do("webhook.abandon", driver.machine.steady_ms, ["audit"]) == 1

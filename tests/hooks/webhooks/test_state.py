"""The replicated state of webhooks and their delivery history."""

from typing import Any

import pytest

from cluster.core.machine import operations
from cluster.core.machine.operations import REGULAR
from hooks.limits import (
    DEFAULT_LIMITS,
    DELIVERIES_AGE_MS_MAX,
    DELIVERIES_KEPT_MAX,
    WEBHOOK_SECRETS_BYTES_MAX,
)
from hooks.replicated import attempt_log, registrations
from hooks.webhooks import state as webhook_state
from hooks.webhooks.state import UNVERIFIED
from hooks.webhooks.stored_handlers import build_handler
from pubsub import group_reads
from pubsub.group_state import group_settings
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import CONTENTS, SECRET, URL, add, arguments
from tremula.values.rejection import Rejection


def reported(driver: Driver, node: str, version: int = 1) -> Any:
    """Register the webhook for a node, as its hook service does."""
    policy = arguments(version=version)[2]
    return driver.do("hook.register", node, [[policy, True, None]])


def is_enabled(driver: Driver) -> tuple[bool, str | None]:
    known = registrations.load(driver.connection)["ep_shop"]
    return known.enabled, known.disabled_reason


def test_new_webhook_misses_no_later_event() -> None:
    """A new webhook's group starts at the end of the log, before any node has registered it."""
    driver = Driver()
    driver.do("publish", "orders.old", None, b"")
    assert add(driver) == 1
    following = driver.do("publish", "orders.new", None, b"")
    described = group_reads.describe(driver.connection, "hook.ep_shop")
    assert described is not None
    floors = {partition["floor"] for partition in described["partitions"]}
    assert len(floors) == 1
    assert 1 < floors.pop() < following
    assert reported(driver, "b") == [["ep_shop", 1, "same", None]]


def test_deleting_a_file_handler_as_a_webhook_is_rejected() -> None:
    """A webhook-only command on a file-defined handler explains the difference."""
    driver = Driver()
    policy = arguments()[2] | {"name": "tell", "type": "in_process"}
    driver.do("hook.register", "a", [[policy, True, None]])
    result = driver.do("webhook.delete", "tell")
    assert (result.code, result.detail) == (
        "unknown_webhook",
        '"tell" is defined in a configuration file: change it there',
    )


def test_events_and_responses_contain_no_secret() -> None:
    """Secrets stay out of the log, which is widely readable and exported."""
    driver = Driver()
    add(driver)
    driver.do("webhook.rekey", *arguments(version=2, contents=CONTENTS))
    changes = [("ann", "webhook.create", "ep_shop"), (None, "webhook.rotate", "ep_shop")]
    assert driver.audit_changes() == changes
    assert SECRET not in repr(driver.log())
    assert SECRET not in repr(registrations.load(driver.connection))
    handler, _ = build_handler("ep_shop", 1, arguments()[3], CONTENTS, DEFAULT_LIMITS)
    assert handler is not None
    assert SECRET not in repr(handler) + repr(handler.as_dict())


def test_concurrent_change_is_rejected() -> None:
    """A concurrent change is rejected, because otherwise one would be lost silently."""
    driver = Driver()
    add(driver)
    assert driver.do("webhook.change", *arguments(version=2, filter="true")) == 2
    for version, code in ((2, "webhook_changed"), (1, "webhook_exists")):
        refused = driver.do("webhook.change", *arguments(version=version))
        assert isinstance(refused, Rejection)
        assert refused.code == code
    known = webhook_state.find(driver.connection, "ep_shop")
    assert known is not None
    assert known.definition["filter"] == "true"


def test_an_unverified_receiver_gets_nothing() -> None:
    """A webhook cannot be enabled until the receiver is verified for its current version."""
    driver = Driver()
    add(driver, is_verified=False)
    assert is_enabled(driver) == (False, UNVERIFIED)
    refused = driver.do("hook.enable", "ep_shop")
    assert isinstance(refused, Rejection)
    assert refused.code == "webhook_unverified"
    assert isinstance(driver.do("webhook.verified", "ep_shop", 2), Rejection)
    assert driver.do("webhook.verified", "ep_shop", 1) is True
    assert is_enabled(driver) == (True, None)
    driver.do("webhook.change", *arguments(version=2, timeout_ms=1_000), False)
    assert is_enabled(driver) == (False, UNVERIFIED)


def test_verification_keeps_a_disabled_webhook_disabled() -> None:
    """Verifying the receiver does not re-enable a webhook that an operator disabled."""
    driver = Driver()
    add(driver)
    driver.do("hook.disable", "ep_shop", "moving")
    driver.do("webhook.change", *arguments(version=2), False)
    assert driver.do("webhook.verified", "ep_shop", 2) is True
    assert is_enabled(driver) == (False, "moving")


def test_a_deleted_webhook_does_not_come_back() -> None:
    """A late registration from a lagging node does not restore a deleted webhook."""
    driver = Driver()
    add(driver)
    reported(driver, "a")
    assert driver.do("webhook.delete", "ep_shop") is True
    assert reported(driver, "b") == []
    assert registrations.load(driver.connection) == {}
    assert group_reads.names(driver.connection) == []
    assert isinstance(driver.do("webhook.delete", "ep_shop"), Rejection)


@pytest.mark.parametrize("version", [1, 2])
def test_a_late_report_of_a_deleted_webhook_leaves_its_successor_alone(version: int) -> None:
    """The new receiver must not get the events of the old pattern."""
    driver = Driver()
    add(driver)
    driver.do("webhook.change", *arguments(version=2))
    driver.do("webhook.delete", "ep_shop")
    add(driver, pattern="refunds.>")
    assert reported(driver, "b", version) == [["ep_shop", 1, "kept", None]]
    assert registrations.load(driver.connection)["ep_shop"].policy["pattern"] == "refunds.>"
    assert driver.do("webhook.change", *arguments(version=2, pattern="refunds.*")) == 2


def test_webhook_exists_without_node_registrations() -> None:
    """A webhook that no node has registered still holds retention and cannot be forgotten."""
    driver = Driver()
    add(driver)
    reported(driver, "a")
    driver.do("hook.register", "a", [])
    assert not registrations.load(driver.connection)["ep_shop"].removed
    assert group_settings.protected_floors(driver.connection)
    refused = driver.do("hook.forget", "ep_shop")
    assert isinstance(refused, Rejection)
    assert refused.code == "handler_in_use"


@pytest.mark.parametrize(
    "change",
    [
        {0: "shop"}, {0: "ep_a.b"}, {0: "ep_other"}, {1: 7}, {2: {}}, {2: "ep_shop"}, {3: None},
        {3: {"headers": 1.5}}, {4: {"secret_file": []}}, {4: {"secret_file": [[1, None]]}},
        {4: {"secret_file": [["x" * WEBHOOK_SECRETS_BYTES_MAX, None]]}}, {5: 1},
    ],
)  # fmt: skip
def test_malformed_webhook_is_rejected(change: dict[int, Any]) -> None:
    """A malformed webhook is rejected and changes nothing."""
    driver = Driver()
    given = dict(enumerate([*arguments(), None])) | change
    assert isinstance(driver.do("webhook.add", *given.values()), Rejection)
    assert not list(webhook_state.load(driver.connection))
    assert registrations.load(driver.connection) == {}


def test_webhook_cannot_replace_a_file_handler() -> None:
    """A webhook cannot take the name of a handler that is defined in a file."""
    driver = Driver()
    policy = arguments()[2] | {"type": "in_process"}
    driver.do("hook.register", "a", [[policy, True, None]])
    refused = add(driver)
    assert isinstance(refused, Rejection)
    assert refused.code == "webhook_exists"


# Delivery history


def checkpoint_row(driver: Driver) -> list[Any]:
    """Join the webhook's group, and return the first fields of a checkpoint row."""
    driver.do("group.join", "hook.ep_shop", "a/1", 10_000)
    owned = group_reads.assignments(driver.connection, "a/1")[0]
    return [owned.partition, owned.token, owned.floor, [], False, 0, [], [], []]


def attempt(number: int, **details: Any) -> list[Any]:
    return [7, number, 1_000 + number, 12, {"url": URL, "status": 500, **details}, b"no"]


def test_attempts_come_with_checkpoints() -> None:
    """Attempts are stored once even if a checkpoint is resent, and only the newest are kept."""
    driver = Driver()
    add(driver)
    row = checkpoint_row(driver)
    for _ in range(2):
        attempts = [attempt(1), attempt(2)]
        assert driver.do("group.checkpoint", "hook.ep_shop", "a/1", [[*row, attempts]], []) == []
    newest, oldest = attempt_log.page(driver.connection, "ep_shop", None, 10)
    assert (newest["number"], newest["attempt"], newest["status"]) == (2, 2, 500)
    assert oldest["duration_ms"] == 12
    assert "no" not in map(str, newest.values())
    assert attempt_log.answer(driver.connection, "ep_shop", 2) == b"no"
    assert attempt_log.answer(driver.connection, "ep_shop", 9) is None
    many = [attempt(number) for number in range(3, DELIVERIES_KEPT_MAX + 3)]
    driver.do("group.checkpoint", "hook.ep_shop", "a/1", [[*row, many]], [])
    count = driver.connection.execute("SELECT count(*) FROM deliveries").get
    assert count == DELIVERIES_KEPT_MAX


def test_old_attempts_leave_the_history() -> None:
    """They are hidden as soon as they are too old, and deleted when the next attempt is stored."""
    driver = Driver()
    add(driver)
    row = checkpoint_row(driver)
    driver.do("group.checkpoint", "hook.ep_shop", "a/1", [[*row, [attempt(1)]]], [])
    driver.wall_ms = 1_002 + DELIVERIES_AGE_MS_MAX
    assert attempt_log.page(driver.connection, "ep_shop", None, 10, driver.wall_ms - 1)
    assert not attempt_log.page(driver.connection, "ep_shop", None, 10, driver.wall_ms)
    driver.do("group.checkpoint", "hook.ep_shop", "a/1", [[*row, [attempt(2)]]], [])
    assert driver.connection.execute("SELECT attempt FROM deliveries").get == 2


def test_fenced_owner_adds_no_attempts() -> None:
    """Attempts reported by a fenced member are not stored."""
    driver = Driver()
    add(driver)
    row = checkpoint_row(driver)
    row[1] += 1
    refused = driver.do("group.checkpoint", "hook.ep_shop", "a/1", [[*row, [attempt(1)]]], [])
    assert isinstance(refused, Rejection)
    assert attempt_log.page(driver.connection, "ep_shop", None, 10) == []


def test_older_entry_versions_reject_webhook_operations() -> None:
    """Older entry versions reject webhooks and attempts, so both releases agree in an upgrade."""
    driver = Driver()
    driver.do("group.define", "hook.audit", "orders.>", 1, "latest", 0)

    def old(name: str, *given: Any) -> Any:
        packed = operations.pack(0, 0, name, given)
        body = operations.seal([packed], driver.wall_ms, driver.elapsed_ms, 8)
        return driver.apply(bytes((REGULAR,)) + body).results[0]

    assert old("webhook.add", *arguments()).code == "unknown_operation"
    row = [0, 1, 0, [], False, 0, [], [], [], [attempt(1)]]
    assert old("group.checkpoint", "hook.audit", "a/1", [row], []).code == "malformed"


def test_thousands_of_unknown_keys_get_few_suggestions() -> None:
    """A suggestion takes milliseconds, and the definition is checked on the event loop."""
    definition = arguments()[3] | {f"name{number}": 0 for number in range(16_000)}
    handler, problems = build_handler("ep_shop", 1, definition, CONTENTS, DEFAULT_LIMITS)
    assert (handler, len(problems)) == (None, 100)
    assert sum(problem.suggestion is not None for problem in problems) == 8

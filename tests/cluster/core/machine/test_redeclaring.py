"""Programs declare what they need at every start. An identical definition changes nothing."""

from typing import Any

import pytest

from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import arguments
from tremula.values.rejection import Rejection

EFFECTS = [["put", ["k", b"v"]]]
RATE = {"rate_jobs": 1, "rate_ms": 60_000, "keep_ms": 5_000, "max_attempts": 2}
RULE = {"name": "r", "operations": ["delete"], "require": "false"}
HANDLER = [{**arguments()[2], "name": "h", "type": "forward"}, True, None]
DECLARATIONS: list[list[Any]] = [
    ["queue.define", "q", RATE],
    ["group.define", "g", "orders.>", 4, "latest", 1],
    ["retention.set", "orders.>", 60_000],
    ["retention.set", "logs.>", None, 10],
    ["retention.cap", 1_000],
    ["capture.set", "secrets/", "none"],
    ["veto.define", RULE],
    ["hook.settings", {"publish_topics": ["hooks.kv.>"]}],
    ["hook.register", "a", [HANDLER]],
    ["access.role", "shop", ["observe"]],
    ["access.change", "ann", ["observe"], []],
    ["certificate_role.set", "shop"],
]


def _state(driver: Driver) -> dict[str, Any]:
    """Return the events and rows, without the audit trail and the counters that refresh caches."""
    ignored = ("access_state", "hook_state", "authors", "event")
    rows = {name: rows for name, rows in driver.rows().items() if not name.startswith(ignored)}
    return {**rows, "events": driver.events()}


def _declare(driver: Driver, webhook_version: int) -> None:
    now_ms = driver.wall_ms
    definition = {"timing": {"every_ms": 1_000, "from_ms": now_ms}, "effects": EFFECTS, "times": 2}
    schedule = ["schedule.define", "s", definition, now_ms + 1_000, now_ms + 1_000, None, True]
    webhook = ["webhook.change", *arguments(version=webhook_version)]
    for name, *args in (schedule, webhook, *DECLARATIONS):
        if driver.version >= 10 or name != "certificate_role.set":
            assert not isinstance(result := driver.do(name, *args), Rejection), result


@pytest.mark.parametrize(
    ("version", "changed"),
    [(10, set()), (9, {"schedules", "job_queues", "endpoints", "hooks", "events"})],
)
def test_declaring_again_changes_nothing(version: int, changed: set[str]) -> None:
    """Earlier entries reset schedules and rate limits, and gave webhooks a new version."""
    driver = Driver(version=version)
    driver.do("access.create", "ann", "ann", b"h" * 32, ["observe"], [], 60_000)
    _declare(driver, 1)
    driver.wall_ms += 1_000
    slot_ms, next_ms = driver.wall_ms, driver.wall_ms + 1_000
    assert driver.do("schedule.fire", [["s", slot_ms, slot_ms, 0, next_ms, next_ms, None]]) == 1
    driver.do("publish", "orders.new", None, b"")
    driver.do("job.submit", "q", "n", b"")
    driver.do("group.join", "job.q", "m", 60_000)
    driver.do("group.fetch", "job.q", "m", 1, 1_000)
    driver.do("veto.disable", "r")
    driver.do("group.pause", "g")
    driver.wall_ms += 500
    before = _state(driver)
    _declare(driver, 2)
    assert {name for name, rows in _state(driver).items() if rows != before[name]} == changed


@pytest.mark.parametrize(
    ("timing", "options", "starts_now", "is_kept"),
    [
        ({"excluded": ["2027-01-02", "2027-01-01"]}, {"missed": "latest"}, False, True),
        ({"from_ms": 2}, {}, True, True),
        ({"from_ms": 2}, {}, False, False),
        ({"every_ms": 2_000}, {}, True, False),
        ({}, {"times": 3}, True, True),  # the slot has come, so only the counters restart
    ],
)
def test_only_a_different_schedule_starts_over(
    timing: dict[str, Any], options: dict[str, Any], starts_now: bool, is_kept: bool
) -> None:
    """The caller becomes the author either way."""
    driver = Driver()
    first = {"every_ms": 1_000, "from_ms": 1, "excluded": ["2027-01-01", "2027-01-02"]}
    driver.do("schedule.define", "s", {"timing": first, "effects": EFFECTS}, 5, 5, actor="ann")
    second = {"timing": first | timing, "effects": EFFECTS, **options}
    assert driver.do("schedule.define", "s", second, 7, 7, None, starts_now, actor="ben") is False
    row = driver.connection.execute("SELECT slot_ms, actor FROM schedules").get
    assert row == (5 if is_kept else 7, "ben")

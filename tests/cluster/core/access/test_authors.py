"""Tests that schedules and webhooks act for their author, and that clients cannot imitate them."""

import pytest

from cluster.core.access.author_findings import orphan_findings
from hooks.schedules import state as schedule_state
from tests.cluster.core.access.authored_schedules import define
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import arguments
from tremula.limits.keys import TOKENS_KEPT_MS


def create(driver: Driver, name: str, lifetime_ms: int = 0) -> None:
    driver.do("access.create", name, name, b"h" * 32, ["observe"], [], lifetime_ms)


def stored(driver: Driver) -> schedule_state.ScheduleRow:
    found = schedule_state.find(driver.connection, "s")
    assert found is not None
    return found


def found(driver: Driver) -> list[str]:
    return [finding.detail for finding in orphan_findings(driver.connection)]


def kill_next_job(driver: Driver) -> None:
    driver.do("group.join", "job.q", "m", 60_000)
    token, _, ((job_id, _),) = driver.do("group.fetch", "job.q", "m", 1, 1_000)
    assert driver.do("group.settle", "job.q", "m", [[job_id, token, "dead", "e"]], []) == []


@pytest.mark.parametrize("version", [9, 10])
def test_doctor_lists_orphaned_schedules_and_webhooks(version: int) -> None:
    """`doctor` lists the schedules and webhooks of revoked or expired authors, even if older
    entries stored them or the token has been purged."""
    driver = Driver(version=version)
    create(driver, "ann")
    create(driver, "ben", 1_000)
    driver.do("access.create", "web", None, None, [], [], 0)
    for actor in ("token:ben", "web", "jwt:cem", "hooks@a"):
        define(driver, actor, name=actor[:3])
    driver.do("webhook.add", *arguments(), actor="token:ann")
    assert found(driver) == []
    driver.do("token.revoke", "ann")
    driver.do("token.revoke", "web")
    driver.wall_ms += 2_000
    driver.do("access.expire", driver.wall_ms)
    assert found(driver) == [
        "token:ben has expired, but the schedules that it defined remain: tok",
        "web was revoked, but the schedules that it defined remain: web",
        "token:ann was revoked, but the webhooks that it defined remain: ep_shop",
    ]
    driver.wall_ms += TOKENS_KEPT_MS
    driver.do("access.expire", driver.wall_ms)
    assert len(found(driver)) == 3


def test_only_a_new_author_clears_the_orphan_warning() -> None:
    """The orphan warning survives a new token of the same name and a change that keeps the
    receiver, and clears only when the author is replaced."""
    driver = Driver()
    create(driver, "ann")
    define(driver, "token:ann")
    driver.do("webhook.add", *arguments(), actor="token:ann")
    driver.do("token.revoke", "ann")
    driver.wall_ms += 1_000
    create(driver, "ann")
    driver.do("webhook.change", *arguments(version=2, retry_count=1), actor="token:ann")
    assert len(found(driver)) == 2
    driver.do("webhook.change", *arguments(version=3, retry_count=1), actor="token:ann")
    define(driver, "token:ann")
    assert found(driver) == []
    driver.do("schedule.remove", "s")
    driver.do("webhook.delete", "ep_shop")
    assert driver.connection.execute("SELECT * FROM authors").fetchall() == []


@pytest.mark.parametrize(("version", "is_paused"), [(9, True), (10, False)])
def test_a_forged_job_does_not_count_for_a_schedule(version: int, is_paused: bool) -> None:
    """A forged job can pause a schedule only in older entries, while its own job always can."""
    driver = Driver(version=version)
    define(driver, "token:ann", "job.submit", ["q", "n", b""])
    job = ["q", "n", b"", None, {"schedule": "s", "slot-ms": "1"}]
    driver.do("job.submit", *job, actor="token:eve", meta=["s@1", None, 1])
    kill_next_job(driver)
    assert stored(driver).is_paused == is_paused
    driver.do("schedule.act", "s", [1], actor="token:ben")
    kill_next_job(driver)
    assert stored(driver).is_paused


def test_a_run_fails_if_the_checked_effects_were_replaced() -> None:
    """A run is rejected if the effects changed after the node checked the caller's grants."""
    driver = Driver()
    define(driver, "token:ann", "put", ["shop/a", b""])
    digest = stored(driver).digest
    assert driver.do("schedule.act", "s", [1], digest) == 1
    define(driver, "token:root", "put", ["vault/a", b""])
    assert driver.do("schedule.act", "s", [1], digest).code == "revision_mismatch"
    assert driver.do("schedule.restart", "s", 1, 1, None, digest).code == "revision_mismatch"


@pytest.mark.parametrize("version", [9, 10])
def test_a_rejected_effect_suggests_no_other_queue(version: int) -> None:
    """A rejected effect suggests another queue only in older entries, whose stored error must not
    change."""
    driver = Driver(version=version)
    driver.do("queue.define", "whop")
    define(driver, "token:ann", "job.cancel", ["shop", [1]])
    assert ("whop" in driver.do("schedule.act", "s", [1]).detail) == (version == 9)

"""A new token inherits nothing from an earlier one of the same name."""

import pytest

from cluster.core.machine.access import quota_table
from tests.cluster.core.access.authored_schedules import define
from tests.cluster.core.machine.access.quotas import CI, HASH, limited, used
from tests.harness.entries import Driver
from tests.rejections import code
from tremula.limits.keys import TOKENS_KEPT_MS

LONG_MS = 2 * TOKENS_KEPT_MS
RECORDS_OF_THE_PAST = {"authors", "access_tokens", "event_batches"}


def replace_token(driver: Driver, quota_bytes: int | None = None, wait_ms: int = 0) -> None:
    driver.do("token.revoke", "ci")
    driver.wall_ms += wait_ms
    driver.do("access.expire", driver.wall_ms)
    assert driver.do("access.create", "ci", "new", HASH, ["admin"], [], 0, quota_bytes) is False


@pytest.mark.parametrize("wait_ms", [0, TOKENS_KEPT_MS])
def test_nothing_belongs_to_the_new_token(wait_ms: int) -> None:
    """This holds even after the row of the old one was deleted."""
    driver = limited(100_000)
    session = driver.do("session.open", actor=CI)
    driver.do("lock.acquire", "lock/1", b"", 60_000, actor=CI, client=session, seq=1)
    driver.do("emit", "t", None, b"", None, None, None, 60_000, actor=CI)
    driver.do("access.ticket", HASH, b"", "t", driver.wall_ms + LONG_MS, actor=CI)
    driver.do("group.define", "g", "t", 1, "latest", 1)
    driver.do("replay.start", "g", 1, 2, actor=CI)
    define(driver, CI)

    def owning_tables() -> set[str]:
        names = driver.connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
        tables = {name for (name,) in names.fetchall()} - RECORDS_OF_THE_PAST
        rows = {name: driver.connection.execute(f"SELECT * FROM {name}") for name in tables}
        return {name for name in tables if any(CI in row for row in rows[name].fetchall())}

    assert len(owning_tables()) == 8
    replace_token(driver, wait_ms=wait_ms)
    assert owning_tables() == set()
    assert code(driver.do("put", "k", b"", actor=CI, client=session, seq=1)) == "session_expired"


@pytest.mark.parametrize(("version", "is_inherited"), [(10, True), (11, False)])
def test_the_new_token_cannot_revoke_the_old_ones_lease(version: int, is_inherited: bool) -> None:
    """Older entries must not change. A rotation keeps the lease."""
    driver = Driver(version=version)
    driver.do("access.create", "ci", "id", HASH, ["leases.use"], [], 0)
    leases = [driver.do("lease.grant", 60_000, actor=CI) for _ in range(2)]

    def revokes(lease: int) -> bool:
        own_only = ~driver.machine.fingerprints[CI]
        return code(driver.do("lease.revoke", lease, actor=CI, meta=own_only)) is None

    driver.do("access.rotate", "ci", "id", HASH[::-1], 0)
    assert revokes(leases[0])
    replace_token(driver)
    assert revokes(leases[1]) == is_inherited


def test_an_old_schedule_stays_under_the_old_quota() -> None:
    """The new token neither pays for it, nor starts with the old one's usage."""
    driver = limited(3_000)
    define(driver, CI, "put", ["k", bytes(1_000)])
    assert driver.do("schedule.act", "s", [1]) == 1
    replace_token(driver, 50_000)
    assert code(driver.do("schedule.act", "s", [2])) == "quota_exceeded"
    assert used(driver) == 0
    assert len(quota_table.principals(driver.connection)) == 2

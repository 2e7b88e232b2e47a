"""A state machine with a token that has a daily write quota."""

from pathlib import Path

from cluster.core.machine.access import quota_table
from tests.harness.entries import Driver

CI = "token:ci"
HASH = b"h" * 32


def limited(quota_bytes: int, path: Path | str = ":memory:") -> Driver:
    driver = Driver(path)
    assert driver.do("access.create", "ci", "id", HASH, ["admin"], [], 0, quota_bytes) is True
    return driver


def used(driver: Driver, principal: str = CI) -> int:
    account = quota_table.find(driver.connection, principal, driver.wall_ms)
    assert account is not None
    return account.used_bytes

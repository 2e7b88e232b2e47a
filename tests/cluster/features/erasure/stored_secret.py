"""Spread a secret through a state machine, erase it, and search the tables for it."""

from typing import Any

from cluster.features.erasure import table
from tests.harness.entries import Driver

SECRET = "s3cr3t"
VALUE = SECRET.encode()
WRITES = "hooks.kv.write_committed"


def erase(driver: Driver, *target: Any) -> table.Erasure:
    erasure_id = driver.do("erasure.start", *target)
    while table.running(driver.connection):
        driver.do("erasure.step", 0)
    erasure = table.find(driver.connection, erasure_id)
    assert erasure is not None
    return erasure


def tables_with_secret(driver: Driver) -> set[str]:
    names = driver.connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
    return {
        name
        for (name,) in names.fetchall()
        if SECRET in repr(driver.connection.execute(f"SELECT * FROM {name}").fetchall())
    }


def fail(driver: Driver, group: str, revision: int) -> None:
    """Dead-letter an event in a handler's group, with an error and a response that quote it."""
    token = driver.connection.execute("SELECT token FROM group_partitions").get
    dead = [[revision, 1, SECRET, [[1, 1, 0, SECRET, SECRET]]]]
    attempt = [revision, 1, driver.wall_ms, 1, {"error": SECRET, "headers": {"a": SECRET}}, VALUE]
    row = [0, token, 0, [revision], False, 1, dead, [], [], [attempt]]
    assert driver.do("group.checkpoint", group, "a/1", [row], []) == []


def with_handler(pattern: str) -> Driver:
    driver = Driver()
    driver.do("group.define", "hook.h", pattern, 1, "earliest", 0)
    driver.do("group.join", "hook.h", "a/1", 60_000)
    return driver

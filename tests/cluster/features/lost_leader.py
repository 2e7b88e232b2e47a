"""A node that loses its leader in the middle of a request with several operations."""

from types import SimpleNamespace
from typing import Any

from trio.lowlevel import checkpoint

from tests.harness.entries import Driver
from tremula.errors import NoLeader


def node_that_loses_its_leader(driver: Driver, commits: int) -> Any:
    """Return a fake node that commits `commits` operations and then raises `NoLeader`."""
    allowed = iter(range(commits))

    async def submit_as(principal: str, name: str, arguments: list[Any]) -> Any:
        await checkpoint()
        if next(allowed, None) is None:
            raise NoLeader
        return driver.do(name, *arguments)

    return SimpleNamespace(machine=driver.machine, client=SimpleNamespace(submit_as=submit_as))

"""A webhook request that fails after its first commit does not report that nothing happened."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from trio.lowlevel import checkpoint

from cluster.errors import NoLeader, PartlyApplied
from cluster.webhooks import admin
from tests.cluster.entries import Driver
from tests.hooks.webhooks.test_state import add


async def pass_challenge(*_: object) -> None:
    """Stand in for a receiver that proves that it knows the secret."""
    await checkpoint()


def node_that_loses_its_leader(driver: Driver, commits: int) -> Any:
    """Return a node that commits this many operations, and refuses the rest."""
    allowed = iter(range(commits))

    async def submit_as(principal: str, name: str, arguments: list[Any]) -> Any:
        await checkpoint()
        if next(allowed, None) is None:
            raise NoLeader
        return driver.do(name, *arguments)

    return SimpleNamespace(machine=driver.machine, client=SimpleNamespace(submit_as=submit_as))


@pytest.mark.parametrize(
    ("commits", "error"), [*enumerate([NoLeader, PartlyApplied, PartlyApplied])]
)
async def test_enable(
    commits: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its steps are the seek, the verification and the switch."""
    monkeypatch.setattr(admin, "_challenge", pass_challenge)
    add(driver := Driver(), is_verified=False)
    with pytest.raises(error):
        await admin.enable(node_that_loses_its_leader(driver, commits), "ann", "ep_shop", 1)


@pytest.mark.parametrize(("commits", "error"), [*enumerate([NoLeader, PartlyApplied])])
async def test_recover(
    commits: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each page of dead letters is one step."""
    monkeypatch.setattr(admin, "READ_ROWS_MAX", 1)
    add(driver := Driver(), partitions=1)
    driver.do("group.join", "hook.ep_shop", "a/1", 10_000)
    dead = [[driver.do("publish", "orders.new", None, b""), 1, "failed"] for _ in range(2)]
    progress = [0, 1, dead[-1][0], [], False, 0, dead]
    assert driver.do("group.checkpoint", "hook.ep_shop", "a/1", [progress], []) == []
    with pytest.raises(error):
        await admin.recover(node_that_loses_its_leader(driver, commits), "ann", "ep_shop", 0)

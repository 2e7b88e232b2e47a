"""Tests that a webhook request that fails after its first commit reports a partial result."""

import pytest
from trio.lowlevel import checkpoint

from cluster.features.webhooks import admin
from tests.cluster.features.lost_leader import node_that_loses_its_leader
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import add
from tremula.errors import NoLeader, PartlyApplied, Rejected, partly_applied_if
from tremula.values.rejection import format_hint


async def pass_challenge(*_: object) -> None:
    """Simulate a receiver that passes the verification challenge."""
    await checkpoint()


@pytest.mark.parametrize(
    ("commits", "error"), [*enumerate([NoLeader, PartlyApplied, PartlyApplied])]
)
async def test_interrupted_enable_reports_partial_progress(
    commits: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`enable` raises `PartlyApplied` if it fails after the seek or the verification has
    committed."""
    monkeypatch.setattr(admin, "_challenge", pass_challenge)
    add(driver := Driver(), is_verified=False)
    with pytest.raises(error):
        await admin.enable(node_that_loses_its_leader(driver, commits), "ann", "ep_shop", 1)


@pytest.mark.parametrize(("commits", "error"), [*enumerate([NoLeader, PartlyApplied])])
async def test_interrupted_recover_reports_partial_progress(
    commits: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`recover` raises `PartlyApplied` if it fails after a page of dead letters has committed."""
    monkeypatch.setattr(admin, "_RECOVERED_MAX", 1)
    add(driver := Driver(), partitions=1)
    driver.do("group.join", "hook.ep_shop", "a/1", 10_000)
    dead = [[driver.do("publish", "orders.new", None, b""), 1, "failed"] for _ in range(2)]
    progress = [0, 1, dead[-1][0], [], False, 0, dead]
    assert driver.do("group.checkpoint", "hook.ep_shop", "a/1", [progress], []) == []
    with pytest.raises(error):
        await admin.recover(node_that_loses_its_leader(driver, commits), "ann", "ep_shop", 0)


def test_a_partial_result_suggests_no_other_name() -> None:
    """The name was right for the first step, and a similar one may belong to another owner."""
    detail = 'there is no webhook "ep_a--shop"'
    with pytest.raises(PartlyApplied, match=detail) as raised, partly_applied_if(True):
        raise Rejected("unknown_webhook", detail + format_hint("ep_b--shop"))
    assert "ep_b--shop" not in repr(raised.value.to_wire())

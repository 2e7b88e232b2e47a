"""Lists and metrics of a cluster with more webhooks than a page or the labels can hold."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cluster.core.node.metrics import groups as group_metrics
from cluster.core.server import caller as server_caller
from cluster.features.webhooks import node_plugin
from tests.cluster.core.access.tenants import SECRET, Tenants, two_tenants
from tremula.client.api import requesting
from tremula.requests import REQUESTS

LISTS = [row for row in REQUESTS.values() if row.paged_by]


@asynccontextmanager
async def small_limits(folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Tenants]:
    """Run a node with pages, steps and labels for only two objects."""
    patch.setattr(requesting, "READ_ROWS_MAX", 2)
    patch.setattr(server_caller, "ROWS_PER_STEP", 2)
    for module in (group_metrics, node_plugin):
        patch.setattr(module, "GROUPS_SHOWN_MAX", 2)
    async with two_tenants(folder) as tenants:
        yield tenants


@pytest.mark.slow
async def test_lists_and_metrics_stay_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pages add up to the whole list, and a webhook in trouble keeps the series for alerts."""
    async with small_limits(tmp_path, monkeypatch) as tenants:
        admin, observer = tenants.admin, await tenants.caller("observe")
        await tenants.caller("observe")

        async def names(name: str, *page: Any, **filters: object) -> list[str]:
            rows = await requesting.join_pages(
                lambda n, args: admin.do(n, *args), name, *page, **filters
            )
            return [each[REQUESTS[name].paged_by] for each in rows]

        for row in LISTS:
            everything = [each[row.paged_by] for each in await admin.do(row.name)]
            assert len(everything) > 2
            assert await names(row.name) == everything == sorted(everything)
            assert await names(row.name, everything[0], 3) == everything[1:4]
            assert everything[-1] in await names(row.name, search=everything[-1].upper())
            assert await names(row.name, search="%") == []
        assert await names("webhook.list", search="SHOP.HOOK") == ["ep_shop", "ep_shop--was"]
        # A client may send the level right after the arguments that they know.
        assert await admin.do("webhook.list", "local")
        assert await admin.do("token.list", "", "local")
        assert await admin.do("group.list", "", 1, "local")
        assert SECRET not in repr(await observer.do("webhook.list"))

        await admin.do("hook.disable", "ep_vault--a")
        metrics = (await tenants.node.metrics.render()).decode()
    assert 'tremula_webhook_disabled{group="hook.ep_vault--a",webhook="ep_vault--a"} 1.0' in metrics
    assert 'tremula_webhook_disabled{group="(others)",webhook="(others)"} 0.0' in metrics
    assert 'tremula_group_dead_letters{group="hook.ep_vault--a"} 1.0' in metrics
    assert metrics.count("tremula_group_members{") == 3

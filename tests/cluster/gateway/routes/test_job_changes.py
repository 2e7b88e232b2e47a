"""The routes that cancel and retry jobs say what they leave."""

import pytest

from tests.cluster.features.workflows.dead_runs import dead_run
from tests.cluster.gateway.live import LiveGateway
from tests.harness.waiting import until_sync


@pytest.mark.slow
def test_the_children_of_a_dead_run_are_named_and_a_field_cancels_them(live: LiveGateway) -> None:
    """A repeated request gets the same response, although the child is cancelled by then."""
    api, url = live.api, "/queues/orders/cancel"
    run, child = dead_run(live.client.request, "orders", "pay")
    job = {"id": child, "queue": "pay", "name": "charge", "parent": run}
    below = {"jobs": [job], "calls_of": [], "more": False}
    left = {"cancelled": 0, "unchanged": {"dead": [run]}}
    assert api("POST", url, {"ids": [run]}).json == {**left, "continuing": below}
    for _ in range(2):
        response = api("POST", url, {"ids": [run], "children": True}, Idempotency_Key="once")
        assert response.json == {**left, "cancelled_children": below}
        until_sync(lambda: live.client.job("pay", child).info()["state"] == "cancelled")
    retried = api("POST", "/queues/pay/retry", {"ids": [child]}).json
    assert retried == {"retried": 0, "unchanged": {"cancelled": [child]}}

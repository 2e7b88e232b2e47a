"""Test the routes and the timers on the fake cluster, and a race on a real node: `pytest`."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi.testclient import TestClient
from seats import SEATS_PER_GUEST, pay, reserve, seats
from web import app

from tremula import Decline
from tremula.testing import FakeCluster, LocalCluster


def test_a_ticket_is_sold_once(fake_cluster: FakeCluster) -> None:
    fake_cluster.run_hooks(seats)  # From now on, they can be called.
    with TestClient(app) as web:
        assert web.post("/seats/A-1/hold?guest=ann").status_code == 204
        assert web.post("/seats/A-1/hold?guest=bob").json() == {"detail": "the seat is taken"}
        assert web.get("/seats/A-1/ticket").status_code == 404
        for _ in range(2):  # as if the first response was lost
            sale = web.post("/seats/A-1/ticket?guest=ann", headers={"Idempotency-Key": "order-1"})
            assert sale.json() == {"guest": "ann", "cents": 2_000}
        assert web.get("/seats/A-1/ticket").json() == sale.json()


@pytest.mark.local_cluster(hooks=["seats"])
def test_concurrent_holds_keep_the_limit(local_cluster: LocalCluster) -> None:
    urls = [f"/seats/A-{number}/hold?guest=ann" for number in range(1, 21)]
    with TestClient(app) as web, ThreadPoolExecutor(len(urls)) as pool:
        assert sum(each.is_success for each in pool.map(web.post, urls)) == SEATS_PER_GUEST
        assert web.get("/rows/A/interest").json() == SEATS_PER_GUEST


def test_only_an_unpaid_seat_is_released(fake_cluster: FakeCluster) -> None:
    fake_cluster.run_hooks(seats)
    client = fake_cluster.client
    client.call(reserve, "ann", key="A-1")
    client.call(reserve, "ann", key="A-2")
    client.call(pay, "ann", key="A-1")

    fake_cluster.advance("10m")
    with pytest.raises(Decline, match="taken"):
        client.call(reserve, "bob", key="A-1")
    client.call(reserve, "bob", key="A-2")
    assert client.call(pay, "bob", key="A-2").cents == 2_100

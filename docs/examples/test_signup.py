"""The route submits a job, and the job publishes an event. No node is running."""

from fastapi.testclient import TestClient
from signup import app, welcome

from tremula import submit
from tremula.testing import FakeCluster


def test_a_new_user_is_welcomed(fake_cluster: FakeCluster) -> None:
    TestClient(app).post("/users", params={"address": "ann@example.org"})
    assert fake_cluster.effects() == [submit(welcome, "ann@example.org")]

    fake_cluster.run_jobs(welcome)
    assert fake_cluster.events("users.welcomed")[0].content() == "ann@example.org"

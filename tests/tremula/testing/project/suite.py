"""A user's tests, with clients that outlive each test. test_local_cluster.py runs them."""

import asyncio

import django
import pytest
from django.conf import settings
from django.db import connection, transaction

import tremula

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "db.sqlite3",
            "CONN_MAX_AGE": None,
        }
    },
    TASKS={"default": {"BACKEND": "tremula.django.backend.TremulaBackend"}},
)
django.setup()
tasks = pytest.importorskip("django.tasks" if django.VERSION >= (6,) else "django_tasks")
asyncio_client = tremula.open_asyncio_client()
used_connections = []


@tasks.task
def add(left, right):
    with connection.cursor() as cursor:
        used_connections.append(cursor.db)
        return cursor.execute("SELECT %s + %s", [left, right]).fetchone()[0]


@tremula.workflow(on="orders.placed")
async def fulfil(run, order):
    await asyncio.gather(run.step("ship", tremula.publish, "orders.shipped", order))


@pytest.mark.local_cluster(hooks=["hooks"], config='[hooks]\nloop = "asyncio"')
def test_a_handler_and_a_workflow(local_cluster):
    """Neither misses the first event after its start."""
    client = local_cluster.client
    revision = asyncio.run(asyncio_client.publish("orders.placed", "a"))
    client.wait_handled("remember", revision, timeout="60s")
    assert client.get("seen").value == b"a"
    local_cluster.start_worker(fulfil)
    client.publish("orders.placed", "b")
    assert next(client.subscribe("orders.shipped", "earliest")).content() == "b"


def test_a_task_in_a_worker(local_cluster, request):
    """The backend finds the node without settings. The worker's database connection is closed."""

    def check():
        assert used_connections[-1].connection is None

    request.addfinalizer(check)
    result = add.enqueue(1, 2)
    local_cluster.start_worker(add)
    (job_id,) = local_cluster.client.queue("default").find()
    local_cluster.client.job("default", job_id).wait(timeout="60s")
    result.refresh()
    assert result.return_value == 3


def test_a_task_in_the_transaction_of_the_test(fake_cluster):
    """The worker's cleanup leaves the connection open."""
    with transaction.atomic():
        result = add.enqueue(1, 2)
        fake_cluster.run_jobs(add)
    result.refresh()
    assert result.return_value == 3

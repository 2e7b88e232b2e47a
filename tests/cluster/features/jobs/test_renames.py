"""Jobs follow their function to another name or queue, and back."""

from itertools import pairwise
from typing import Any

import pytest

from pubsub.group_state import job_renames
from pubsub.jobs import renaming
from tests.harness.entries import Driver
from tremula import Run, workflow
from tremula.testing import Cluster, SimulatedCluster
from tremula.values.rejection import Rejection

OLD = ("mail", "send")
NEW_ADDRESSES = pytest.mark.parametrize("new", [("mail", "deliver"), ("post", "send")])
Address = tuple[str, str]


def deploy(driver: Driver, member: str, address: Address, former: Any = None) -> Any:
    queue, name = address
    driver.do("queue.define", queue)
    driver.do("group.join", f"job.{queue}", member, 10**6)
    functions = [{"name": name, "options": {}}]
    return driver.do("job.define", queue, member, functions, None, None, former and {name: former})


def stop(driver: Driver, member: str, address: Address) -> None:
    driver.do("group.leave", member, f"job.{address[0]}")


def submit(driver: Driver, address: Address, run_id: str | None = None) -> list[Any]:
    options = {"unique_key": f"{address[1]}/{run_id}"} if run_id else None
    return list(driver.do("job.submit", *address, b"", None, None, options))


def addresses(driver: Driver) -> list[tuple[str, str, str | None]]:
    """Finish the scans, and return where the jobs are."""
    while renaming.next_due(driver.connection) == 0:
        driver.do("job.due", 0)
    query = (
        "SELECT substr(g.name, 5), j.name, unique_key FROM jobs AS j"
        " JOIN consumer_groups AS g ON g.id = group_id ORDER BY j.id"
    )
    return list(driver.connection.execute(query))


@NEW_ADDRESSES
def test_jobs_move_once_only_one_name_has_a_worker(new: Address) -> None:
    """In a rolling deploy and in its rollback, an id counts under both names."""
    driver = Driver()
    deploy(driver, "old", OLD)
    first, _ = submit(driver, OLD, "1")
    deploy(driver, "new", new, OLD)
    assert submit(driver, new, "1") == [first, False]
    assert addresses(driver) == [(*OLD, "send/1")]
    stop(driver, "old", OLD)
    second, _ = submit(driver, OLD, "2")  # from a program that has not been deployed yet
    assert addresses(driver) == [(*new, f"{new[1]}/{each}") for each in "12"]
    assert submit(driver, OLD, "2") == submit(driver, new, "2") == [second, False]
    deploy(driver, "old", OLD)
    stop(driver, "new", new)
    assert addresses(driver) == [(*OLD, "send/1"), (*OLD, "send/2")]


@NEW_ADDRESSES
def test_a_backlog_moves_in_slices(new: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs of other names stay, and the queues' counts follow."""
    monkeypatch.setattr(renaming, "JOBS_BACKFILLED_MAX", 2)
    monkeypatch.setattr(renaming, "JOBS_BACKFILL_SCANNED_MAX", 3)
    driver = Driver()
    names = ["send"] * 5 + ["other"] * 5 + ["send"]
    for name in names:
        submit(driver, ("mail", name))
    deploy(driver, "new", new, OLD)
    assert addresses(driver) == [(*(new if n == "send" else ("mail", n)), None) for n in names]
    counts = driver.connection.execute("SELECT jobs FROM job_queues ORDER BY group_id").fetchall()
    assert counts == ([(11,)] if new[0] == "mail" else [(5,), (6,)])


def test_a_former_name_can_be_used_again() -> None:
    """Once its successor no longer declares it, the two have separate ids."""
    driver, new = Driver(), ("mail", "deliver")
    deploy(driver, "new", new, OLD)
    submit(driver, new, "1")
    deploy(driver, "new", new)
    deploy(driver, "other", OLD)
    stop(driver, "other", OLD)
    assert submit(driver, OLD, "1")[1]
    assert addresses(driver) == [(*new, "deliver/1"), (*OLD, "send/1")]


@pytest.mark.parametrize("former", [("mail",), ("mail", "a b"), (1, 2), "ab", [OLD, OLD]])
def test_an_invalid_former_name_is_refused(former: Any) -> None:
    """Nothing is registered."""
    driver = Driver()
    assert isinstance(deploy(driver, "new", ("mail", "deliver"), former), Rejection)
    assert not driver.rows().get("job_workers")


def test_a_former_name_has_one_successor() -> None:
    """Otherwise two functions would get each other's jobs."""
    driver, mail, sms = Driver(), ("post", "mail"), ("phone", "sms")
    deploy(driver, "mail", mail, OLD)
    assert "like another function" in deploy(driver, "sms", sms, OLD).detail
    submit(driver, mail)
    stop(driver, "mail", mail)
    assert deploy(driver, "sms", sms, OLD) == {}
    assert addresses(driver) == [(*mail, None)]


def test_jobs_follow_several_renames_and_a_return_to_the_first_name() -> None:
    """The last declaration would close a cycle."""
    driver, names = Driver(), [OLD, ("mail", "b"), ("post", "c"), OLD]
    submit(driver, OLD)
    for former, new in pairwise(names):
        deploy(driver, "worker", new, former)
        submit(driver, OLD)
        assert {*addresses(driver)} == {(*new, None)}
        stop(driver, "worker", new)
    assert job_renames.linked(driver.connection, *OLD) == [OLD, names[2], names[1]]


def test_jobs_return_to_a_former_queue_only_for_the_owner_that_has_moved_them() -> None:
    """Any other may have a grant only for that queue."""
    driver, new = Driver(), ("secret", "send")
    deploy(driver, "new", new, OLD)
    submit(driver, new)
    stop(driver, "new", new)
    driver.connection.execute("UPDATE job_renames SET owner = 'another'")
    deploy(driver, "old", OLD)
    submit(driver, new)
    assert addresses(driver) == [(*new, None)] * 2


def test_jobs_leave_a_paused_queue_only_when_it_is_resumed() -> None:
    """The pause may be what keeps them from doing harm."""
    driver, new = Driver(), ("post", "send")
    submit(driver, OLD)
    driver.do("group.pause", "job.mail")
    deploy(driver, "new", new, OLD)
    submit(driver, OLD)
    assert addresses(driver) == [(*OLD, None)] * 2
    driver.do("group.resume", "job.mail")
    assert addresses(driver) == [(*new, None)] * 2


def test_a_name_from_two_renames_ago_belongs_to_a_new_function() -> None:
    """No code refers to the old one any more."""
    driver, second, third = Driver(), ("mail", "b"), ("mail", "c")
    deploy(driver, "worker", second, OLD)
    deploy(driver, "worker", third, second)
    submit(driver, third, "1")
    deploy(driver, "other", OLD)
    stop(driver, "worker", third)
    assert submit(driver, OLD, "1")[1]
    assert addresses(driver) == [(*third, "c/1"), (*OLD, "send/1")]


def test_a_link_outlasts_an_old_worker_and_a_refused_declaration() -> None:
    """The worker then repeats its request with nil for each former name."""
    driver, new = Driver(), ("mail", "deliver")
    deploy(driver, "new", new, OLD)
    deploy(driver, "older", new)
    functions = [{"name": "deliver", "options": {}}]
    assert driver.do("job.define", "mail", "new", functions, None, None, {"deliver": None}) == {}
    assert job_renames.linked(driver.connection, *new) == [new, OLD]


def test_a_node_runs_a_renamed_function() -> None:
    """It takes over the run of a name that it has never had."""

    @workflow("shop", renamed_from="order")
    async def purchase(run: Run) -> str:
        return run.id

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await cluster.settle()
            assert await (await client.start_workflow("shop/order", id="1")).wait() == "1"

    SimulatedCluster(0).run(scenario, hooks=[purchase], nodes=1)

"""Jobs follow their function to another name or queue, and back."""

from __future__ import annotations

from typing import Any

import pytest

from pubsub.jobs import renaming
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

OLD = ("mail", "send")
NEW_ADDRESSES = pytest.mark.parametrize("new", [("mail", "deliver"), ("post", "send")])
Address = tuple[str, str]


def deploy(driver: Driver, member: str, address: Address, *former: Address) -> Any:
    queue, name = address
    driver.do("queue.define", queue)
    driver.do("group.join", f"job.{queue}", member, 10**6)
    functions = [{"name": name, "options": {}}]
    return driver.do("job.define", queue, member, functions, None, None, {name: former})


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


@pytest.mark.parametrize("former", [[("mail",)], [("mail", "a b")], [(1, 2)], ["ab"], [OLD] * 17])
def test_an_invalid_former_name_is_refused(former: Any) -> None:
    """Nothing is registered."""
    driver = Driver()
    assert isinstance(deploy(driver, "new", ("mail", "deliver"), *former), Rejection)
    assert not driver.rows().get("job_workers")

"""A function's schedule follows the workers that register it."""

from typing import Any

import pytest

from hooks.schedules import periodic, state
from tests.hooks.schedules.firing import PUBLISH, advance_and_fire
from tests.pubsub.jobs.mail_queue import GROUP, Queue
from tremula import JobContext, Schedule, job
from tremula.jobs.periodic import decode_schedules, encode_schedules
from tremula.runtime.loading.routes import policy_of
from tremula.testing import FakeCluster

NAME = "mail:send"


class Deploys(Queue):
    def register(self, worker: str, when: Any, queue: str = "mail", program: str = "shop") -> None:
        do = self.driver.do
        do("queue.define", queue, {})
        do("group.join", f"job.{queue}", worker, 3_600_000)
        schedules = decode_schedules(encode_schedules(when, lambda schedule: None))
        functions = [{"name": "send", "options": {}, "schedules": schedules}]
        assert do("job.define", queue, worker, functions, program, [queue]) == {}

    def leave(self, worker: str) -> None:
        self.driver.do("group.leave", worker, GROUP)

    def schedule(self) -> Any:
        """Run the leader's timer first."""
        driver = self.driver
        while periodic.next_due(driver.connection) is not None:
            assert driver.do("schedule.install", periodic.plan(driver.connection, driver.wall_ms))
        return state.find(driver.connection, NAME)

    def every_ms(self) -> int:
        return self.schedule().definition["timing"]["every_ms"]


def test_deploys_and_rollbacks() -> None:
    """More workers change nothing, the newest decides, and a pause outlasts both."""
    queue = Deploys()
    queue.register("old", "1s")
    assert queue.every_ms() == 1_000
    advance_and_fire(queue.driver, 1)
    before = queue.schedule()
    queue.register("twin", "1s")
    assert (queue.schedule(), before.fired) == (before, 1)
    queue.driver.do("schedule.pause", NAME)
    queue.register("canary", "2s")
    assert queue.every_ms() == 2_000
    queue.leave("canary")
    assert (queue.every_ms(), queue.schedule().is_paused) == (1_000, True)
    queue.register("new", None)
    assert queue.schedule() is None


def test_an_outdated_plan_is_ignored() -> None:
    """The declaration has changed while the leader computed its slot."""
    queue = Deploys()
    queue.register("old", "1s")
    planned = periodic.plan(queue.driver.connection, queue.driver.wall_ms)
    queue.register("new", "2s")
    assert queue.driver.do("schedule.install", planned) == 0
    assert queue.every_ms() == 2_000


@pytest.mark.parametrize(("missed", "jobs"), [("latest", 1), ("all", 3)])
@pytest.mark.parametrize("removal", ["queue.prune", "queue.remove"])
def test_without_a_worker(missed: Any, jobs: int, removal: str) -> None:
    """Jobs pile up only on request, until the definitions or the queue are deleted."""
    queue = Deploys()
    queue.register("old", Schedule("1s", missed=missed))
    queue.leave("old")
    queue.schedule()
    for _ in range(3):
        advance_and_fire(queue.driver, 1)
    assert (len(queue.run(9)), queue.schedule().skipped) == (jobs, 3 - jobs)
    queue.driver.do(removal, "mail")
    assert queue.schedule() is None


@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("program", ["shop", "other"])
def test_the_last_function_of_a_queue_is_removed(program: str, overlaps: bool) -> None:
    """Only a newer version of the same program ends the schedule."""
    queue = Deploys()
    queue.register("old", "1s")
    if not overlaps:
        queue.leave("old")
    assert queue.schedule()
    queue.register("new", None, "reports", program)
    if overlaps:
        assert queue.schedule()
        queue.leave("old")
    assert (queue.schedule() is None) == (program == "shop")


def test_a_removed_function_leaves_no_job_behind() -> None:
    """Its schedule has fired between the old worker's stop and the new one's start."""
    queue = Deploys()
    queue.register("old", "1s")
    queue.leave("old")
    queue.schedule()
    advance_and_fire(queue.driver, 1)
    queue.join("new")
    queue.driver.do("job.define", "mail", "new", [])
    queue.later(1)
    assert (queue.schedule(), queue.topics()[-1]) == (None, "cancelled")


def test_a_rolling_removal_leaves_no_declined_job_behind() -> None:
    """The new worker has taken them, and still holds one. A job from elsewhere keeps waiting."""
    queue = Deploys()
    queue.register("old", "1s")
    queue.schedule()
    queue.join("new")
    queue.driver.do("job.define", "mail", "new", [])
    for _ in range(3):
        advance_and_fire(queue.driver, 1)
    first, held, last = queue.claim(3, "new")
    other = queue.submit()
    for job_id in (first, last):
        assert queue.settle(job_id, "later", 5_000, "new") == []
    queue.leave("old")
    queue.later(1)
    assert queue.settle(held, "later", 5_000, "new") == []
    queue.later(1)
    assert {queue.state(each) for each in (first, held, last)} == {"cancelled"}
    assert queue.state(other) == "ready"


def test_code_and_commands_do_not_replace_each_others_schedules() -> None:
    """An invalid timing does not replace a valid one either."""
    queue = Deploys()
    do = queue.driver.do
    manual = (NAME, {"timing": {"every_ms": 9_000}, "effects": [PUBLISH]}, 1, 1)
    do("schedule.define", *manual)
    for when in ("1s", None):
        queue.register("old", when)
        assert queue.every_ms() == 9_000
    do("schedule.remove", NAME)
    queue.register("old", "1s")
    assert queue.every_ms() == 1_000
    assert do("schedule.define", *manual).code == "schedule_in_code"
    assert do("schedule.remove", NAME).code == "schedule_in_code"
    queue.register("new", "61 * * * *")
    assert queue.every_ms() == 1_000
    assert "bad minute" in dict(periodic.problems(queue.driver.connection))[NAME]


@pytest.mark.parametrize(
    "schedule", ["daily", 60, "2030-01-01", ["1s", "2s"], Schedule("1s", args=[1]), Schedule(None)]
)
def test_a_worker_refuses_an_invalid_schedule(schedule: Any) -> None:
    """It does not start."""
    with pytest.raises(ValueError, match="schedule: "):
        policy_of(job("mail", schedule=schedule)(lambda job: None))


def test_the_fake_fires_on_request(fake_cluster: FakeCluster) -> None:
    """Each schedule has its own arguments."""

    @job("mail", schedule=[Schedule("1h", args=[1]), Schedule("@daily", args=[24], name="day")])
    def digest(job: JobContext, hours: int) -> int:
        return hours

    assert fake_cluster.run_jobs(digest, scheduled=True) == []
    fake_cluster.fire_schedules(digest)
    assert [each.result for each in fake_cluster.run_jobs(digest)] == ["1", "24"]


@pytest.mark.parametrize("typo", ["61 * * * *", "@dayly", Schedule("1h", zone="Europe/Rigaa")])
def test_the_fake_refuses_an_invalid_timing(fake_cluster: FakeCluster, typo: Any) -> None:
    """It has the node's parser."""

    @job("mail", schedule=typo)
    def digest(job: JobContext) -> None: ...

    with pytest.raises(ValueError, match="digest: schedule: "):
        fake_cluster.fire_schedules(digest)

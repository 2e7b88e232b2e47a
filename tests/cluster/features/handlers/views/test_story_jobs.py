"""The runs and jobs of a story."""

from typing import Any

import pytest

from cluster.features.handlers.views import story_jobs
from tests.harness.entries import Driver
from tests.hooks.workers import teams as workers
from tests.hooks.workers.teams import Teams
from tremula import HookContext, Run, TrioClient, hook, workflow
from tremula.limits.events import INTEGER_MAX


def submit(driver: Driver, queue: str, name: str, **options: Any) -> int:
    return int(driver.do("job.submit", queue, name, b"", None, None, options)[0])


def page(driver: Driver, key: str, before: int = INTEGER_MAX) -> tuple[list[Any], int | None]:
    return story_jobs.page(driver.connection, None, key, before - 1, 3)


def matched(driver: Driver, key: str) -> dict[int, list[str]]:
    jobs, _ = story_jobs.page(driver.connection, None, key, INTEGER_MAX, 50)
    return {job["id"]: job["matched"] for job in jobs}


def test_ids_keys_and_tags_match_exactly_in_any_queue() -> None:
    """A job is listed once, however often it matches."""
    driver = Driver()
    expected = {}
    for text in ("421", "42", "142", "a/42", "42/a", "042"):
        expected[text] = {
            submit(driver, "orders", "fulfil", unique_key=f"fulfil/{text}"): ["run_id"],
            submit(driver, "orders", "refund", unique_key=f"refund/{text}"): ["run_id"],
            submit(driver, "mail", "send", unique_key=text): ["unique_key"],
            submit(driver, "mail", "send", key=text, tags=[text, "x"]): ["key", "tag"],
            submit(driver, "pdf", "render", concurrency_key=text): ["concurrency_key"],
        }
    submit(driver, "orders", "other", unique_key="fulfil/a", tenant="42")
    assert not driver.connection.execute("SELECT 1 FROM jobs WHERE id = 42").get
    assert {text: matched(driver, text) for text in expected} == expected
    assert matched(driver, "fulfil/42") == {min(expected["42"]): ["unique_key"]}
    assert [matched(driver, text) for text in ("14/", "a", "%", "", "9" * 30)] == [{}] * 5


def test_a_number_finds_its_job() -> None:
    """A run without an id also has one that is made from that number."""
    driver = Driver()
    plain = submit(driver, "q", "flow")
    named = submit(driver, "q", "flow", unique_key="flow/x")
    assert matched(driver, str(named)) == {named: ["id"]}
    for text in (f"run-{plain}", f"flow/run-{plain}"):
        assert matched(driver, text) == {plain: ["run_id"]}
    for text in (f"0{plain}", f"other/run-{plain}", f"run-{named}", f"flow/{plain}"):
        assert matched(driver, text) == {}


def test_a_cut_result_has_the_newest_jobs_and_a_cursor() -> None:
    """Matches of several kinds and queues are merged by id."""
    driver = Driver()
    options: list[dict[str, Any]] = [{"key": "k"}, {"tags": ["k"]}, {"concurrency_key": "k"}]
    ids = [submit(driver, f"q{number % 2}", "send", **options[number % 3]) for number in range(6)]
    newer, before = page(driver, "k")
    assert before is not None
    older, end = page(driver, "k", before)
    assert ([job["id"] for job in newer + older], end) == (ids[::-1], None)


def test_the_work_does_not_grow_with_the_jobs() -> None:
    """Not even if they all have the tag or the key."""
    driver = Driver()
    keys = ("7", "shared", "nothing")

    def steps_after_adding(numbers: range) -> int:
        for number in numbers:
            shared = {"key": "shared", "concurrency_key": "shared", "tags": ["shared"]}
            submit(driver, f"q{number % 2}", "flow", unique_key=f"flow/{number}", **shared)
        steps: list[None] = []
        driver.connection.set_progress_handler(lambda: bool(steps.append(None)), 1)
        for key in keys:
            page(driver, key)
        driver.connection.set_progress_handler(None)
        return len(steps)

    few = steps_after_adding(range(20))
    assert steps_after_adding(range(20, 400)) <= few * 1.1


@workflow("orders", on="orders.placed")
async def fulfil(run: Run, item: str) -> None:
    run.add_tags(f"pay_{item}")
    await run.wait_for_signal("shipped")


@hook("orders.placed", execution_mode="job", queue="mail")
def confirm(context: HookContext) -> None:
    pass


async def found(client: TrioClient, key: str) -> list[str]:
    story = await client.hooks.story(key)
    return sorted("{kind} {queue}/{name} {run_id} {tags}".format(**job) for job in story["jobs"])


@pytest.mark.slow
@workers.simulated(hooks=[fulfil, confirm])
async def test_a_reader_finds_only_what_its_grants_show(teams: Teams) -> None:
    """An event's key finds its run and its job. After an erasure, the run's tag finds nothing."""
    admin = teams.admin
    revision = await admin.publish("orders.placed", "tea", key="ann")
    await teams.cluster.sleep(2)
    run, job = "run orders/fulfil ann ['pay_tea']", "job mail/confirm None []"
    assert await found(admin, "ann") == [job, run]
    (row,) = (await admin.hooks.story("pay_tea"))["jobs"]
    assert (row["is_waiting"], row["matched"]) == (True, ["tag"])

    async def reader(name: str, *grants: str) -> TrioClient:
        return await teams.connect(await teams.token(name, *grants))

    clerk = await reader("clerk", "jobs.read:orders", "topics.read:orders.>")
    assert await found(clerk, "ann") == await found(clerk, "pay_tea") == [run]
    observer = await reader("observer", "observe", "topics.read:orders.>")
    assert await found(observer, "ann") == await found(observer, str(row["id"])) == []

    operator = await reader("operator", "jobs.read:*")
    for key in ("ann", "fulfil/ann", "pay_tea"):
        story = await operator.hooks.story(key, limit=1)
        assert (story["entries"], story["jobs"], story["jobs_before"]) == ([], [], None)
    assert await found(operator, str(row["id"])) == ["run orders/fulfil None []"]
    assert (await operator.job("orders", row["id"]).timeline())["tags"] == []

    await admin.request("erasure.start", [None, revision])
    await teams.cluster.sleep(10)
    assert await found(admin, "pay_tea") == []
    assert await found(admin, "ann") == [job, "run orders/fulfil ann []"]

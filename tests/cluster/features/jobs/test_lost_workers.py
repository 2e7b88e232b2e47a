"""The jobs of a worker that has ended or is suspected continue before their lease ends."""

from typing import Any

import pytest
import trio

from pubsub.jobs import lost_workers
from pubsub.jobs.suspects import with_losses
from tests.harness.entries import Driver
from tremula import JobContext, Run, effects, job, workflow
from tremula.client import TrioClient
from tremula.limits.events import JOB_SILENCE_MS
from tremula.testing import Cluster, SimulatedCluster
from tremula.values.rejection import Rejection

GROUP = "job.mail"
FUNCTIONS = {"send.*": True, "send.money": False}


@pytest.fixture
def driver() -> Driver:
    """A queue with the workers a and b, whose functions are FUNCTIONS."""
    driver = Driver()
    driver.do("queue.define", "mail")
    for member in "ab":
        join(driver, member)
    return driver


def join(driver: Driver, member: str) -> None:
    driver.do("group.join", GROUP, member, 10**6)
    assert driver.do("job.heartbeat", "mail", member, FUNCTIONS) == []


def submit(driver: Driver, name: str = "send.mail", **options: Any) -> int:
    return int(driver.do("job.submit", "mail", name, b"", None, None, options or None)[0])


def fetch(driver: Driver, member: str) -> tuple[int, dict[int, int]]:
    """Return the token, and the attempt of each job."""
    token, _, leased = driver.do("group.fetch", GROUP, member, 1_000, 10**6)
    return token, {job_id: attempt for job_id, attempt, *_ in leased}


def wait(driver: Driver, wait_ms: int = JOB_SILENCE_MS) -> int:
    """Let time pass, and return how many jobs the leader's timer releases."""
    driver.elapsed_ms += wait_ms
    released = 0
    while (due := lost_workers.next_due(driver.connection)) and due <= driver.elapsed_ms:
        released += driver.do("job.suspect", driver.elapsed_ms)
    return released


def losses(driver: Driver, job_id: int) -> int:
    return int(driver.connection.execute("SELECT losses FROM jobs WHERE id = ?", (job_id,)).get)


def test_only_jobs_with_overlap_leave_a_silent_worker(driver: Driver) -> None:
    """Its late outcome is refused, and the timer then rests."""
    taken, *_ = submit(driver), submit(driver, "send.money"), submit(driver, max_attempts=1)
    submit(driver, "unknown")
    token, _ = fetch(driver, "a")
    assert wait(driver, JOB_SILENCE_MS - 1) == 0
    driver.do("job.heartbeat", "mail", "a")
    assert wait(driver, JOB_SILENCE_MS - 1) == 0
    assert wait(driver, 1) == 1
    assert lost_workers.next_due(driver.connection) is None
    assert fetch(driver, "a") == (0, {}), "that fetch may have been parked"
    assert fetch(driver, "b")[1] == {taken: 1}
    assert driver.do("group.ack", GROUP, "a", [[token, [taken]]])[0][1] == "fenced"


def test_a_lone_worker_keeps_its_jobs_until_another_joins(driver: Driver) -> None:
    """It could only start them again."""
    driver.do("group.leave", "b", GROUP)
    submit(driver)
    fetch(driver, "a")
    assert wait(driver, 5_000) == 0
    join(driver, "b")
    assert wait(driver, 0) == 1


def test_wrong_suspicions_cost_nothing_and_end(driver: Driver) -> None:
    """A job that stalls each of its workers finally keeps one."""
    job_id = submit(driver)
    for member in "aba":
        token, leased = fetch(driver, member)
        assert (leased, wait(driver)) == ({job_id: 1}, 1)
        assert driver.do("job.heartbeat", "mail", member) == [[job_id, token]]
        assert losses(driver, job_id) == 0
    fetch(driver, "b")
    assert wait(driver) == 0


def test_deaths_count_towards_losses_max(driver: Driver) -> None:
    """The last one is certain, and a worker with the same name takes no loss back."""
    job_id = submit(driver)
    for deaths in range(2):
        fetch(driver, "a")
        assert wait(driver) == 1
        join(driver, "a")
        assert losses(driver, job_id) == deaths + 1
    assert fetch(driver, "a") == (0, {}), "only its first loss skips the backoff"
    driver.do("job.change", "mail", [job_id], {"delay_ms": 0})
    assert with_losses(driver.connection, [job_id]) == {job_id}
    fetch(driver, "a")
    assert wait(driver) == 0
    assert driver.do("job.worker_ended", "mail", "a") is True
    assert driver.connection.execute("SELECT revision FROM dead_letters").get == job_id


def test_overlap_covers_no_job_that_older_code_runs(driver: Driver) -> None:
    """A reload adds it to a function."""
    submit(driver, "send.money")
    fetch(driver, "a")
    driver.do("job.heartbeat", "mail", "a", {"send.money": True})
    later = submit(driver, "send.money")
    fetch(driver, "a")
    assert wait(driver) == 1
    assert [*fetch(driver, "b")[1]] == [later]


def test_a_further_function_leaves_running_jobs_covered(driver: Driver) -> None:
    """A reload adds it."""
    submit(driver)
    fetch(driver, "a")
    driver.do("job.heartbeat", "mail", "a", {**FUNCTIONS, "print": True})
    assert wait(driver) == 1


@pytest.mark.parametrize(("function", "released"), [("print", 0), ("send.*", 1)])
def test_a_job_leaves_only_for_a_worker_with_its_function(
    driver: Driver, function: str, released: int
) -> None:
    """Workers of one queue may have different functions."""
    assert driver.do("job.define", "mail", "b", [{"name": function, "options": {}}]) == {}
    submit(driver)
    fetch(driver, "a")
    assert wait(driver) == released


def test_a_second_loss_separates_jobs_by_their_backoff(driver: Driver) -> None:
    """One of them may kill each of its workers, and would take the others to their death."""
    job_ids = [submit(driver) for _ in range(8)]
    for member in "ab":
        assert [*fetch(driver, member)[1]] == job_ids
        driver.do("job.worker_ended", "mail", member)
    assert driver.connection.execute("SELECT count(DISTINCT due_ms) FROM jobs").get > 4


@pytest.mark.parametrize("is_own_rate", [False, True])
def test_a_job_that_is_given_back_uses_no_rate(driver: Driver, is_own_rate: bool) -> None:
    """It would starve the jobs behind it."""
    rate = {"rate_jobs": 1, "rate_ms": 60_000}
    if not is_own_rate:
        driver.do("queue.define", "mail", rate)
    unreadable, other = (submit(driver, **(rate if is_own_rate else {})) for _ in range(2))
    token, leased = fetch(driver, "a")
    assert leased == {unreadable: 1}
    assert driver.do("job.give_back", "mail", "b", token, [unreadable], 5_000) == 0
    for count in (1, 0):
        assert driver.do("job.give_back", "mail", "a", token, [unreadable], 5_000) == count
    driver.do("job.due", driver.machine.steady_ms)
    assert fetch(driver, "a")[1] == {other: 1}


def test_many_jobs_are_released_in_slices(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """One entry must stay short."""
    monkeypatch.setattr(lost_workers, "LEASES_EXPIRED_EVENTS_MAX", 2)
    job_ids = [submit(driver) for _ in range(5)]
    fetch(driver, "a")
    driver.elapsed_ms += JOB_SILENCE_MS
    assert driver.do("job.suspect", driver.elapsed_ms) == 2
    assert wait(driver, 0) == 3
    assert [*fetch(driver, "b")[1]] == job_ids


def test_the_jobs_of_an_ended_worker_skip_only_the_default_backoff(driver: Driver) -> None:
    """Each counts a loss and an attempt, as after its lease."""
    ready, delayed = submit(driver), submit(driver, backoff_ms=[1_000])
    fetch(driver, "a")
    assert [driver.do("job.worker_ended", "mail", "a") for _ in range(2)] == [True, False]
    assert fetch(driver, "b")[1] == {ready: 2}
    assert [losses(driver, ready), losses(driver, delayed)] == [1, 1]


@pytest.mark.parametrize(
    "request_",
    [
        ("job.heartbeat", "mail", "a", ["send"]),
        ("job.heartbeat", "mail", "a", {"send": 1}),
        ("job.heartbeat", "mail", "a", {"se nd..": True}),
        ("job.heartbeat", "mail", "nobody"),
        ("job.heartbeat", "post", "a"),
        ("job.worker_ended", 7, "a"),
        ("job.give_back", "mail", "a", 1, ["one"], 0),
        ("job.give_back", "mail", "a", 1, [1] * 51, 0),
        ("job.suspect", "soon"),
        ("hook.worker_ended", "text"),
    ],
)
def test_bad_arguments_are_rejected(driver: Driver, request_: tuple[Any, ...]) -> None:
    """Any client can send the first ones."""
    assert isinstance(driver.do(*request_), Rejection)


@pytest.mark.parametrize("decorator", [job, workflow])
@pytest.mark.parametrize("options", [{"overlap": True, "max_attempts": 1}, {"overlap": "yes"}])
def test_a_contradictory_declaration_is_refused(decorator: Any, options: dict[str, Any]) -> None:
    """The module then does not load."""
    with pytest.raises(TypeError, match="overlap"):
        decorator("mail", **options)(lambda context: None)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_a_run_with_overlap_continues_and_records_each_step_once(fault: str) -> None:
    """Its workers are lost more often than `losses_max`, but it makes progress in between."""
    starts: list[tuple[int, str, float]] = []

    def worker(name: str) -> Any:
        async def count(number: int) -> Any:
            starts.append((number, name, trio.current_time()))
            await trio.sleep(4)  # sleep: the step's work, in virtual time
            return effects.increment("total")

        @workflow("runs", overlap=True)
        async def steps(run: Run) -> None:
            for number in range(3 if fault == "freeze" else 5):
                await run.step(f"step{number}", count, number)

        return lambda client: client.work("runs", [steps])

    async def scenario(cluster: Cluster) -> None:
        for number in range(6):
            cluster.spawn(f"w{number}", worker(f"w{number}"))
        await cluster.sleep(2)
        async with cluster.client() as client:
            handle = await client.submit("runs", "steps")
            for number in range(3 if fault == "freeze" else 5):
                await cluster.eventually(lambda n=number: starts and starts[-1][0] == n)
                _, name, _ = starts[-1]
                lost_at = trio.current_time()
                cluster.crash(name) if fault == "crash" else cluster.freeze(name, 3)
                await cluster.sleep(2)
                assert starts[-1][:2] != (number, name)
                assert starts[-1][2] < lost_at + 2
            await handle.wait()
            assert (await client.get("total")).value == str(number + 1).encode()
            assert (await client.request("job.show", ["runs", handle.id]))["attempt"] == 1

    SimulatedCluster(1).run(scenario, nodes=1)


@pytest.mark.slow
def test_a_job_with_overlap_leaves_a_lost_node() -> None:
    """An idle cluster then writes no heartbeats."""
    started: list[float] = []

    @job("mail", overlap=True, loop="trio")
    async def send(context: JobContext) -> None:
        started.append(trio.current_time())
        await trio.sleep(8)  # sleep: the job's work, in virtual time

    async def holder(client: TrioClient) -> str:
        group = await client.request("group.describe", [GROUP])
        return str(group["competing"]["leases"][0]["member"].partition("/")[0])

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            handle = await client.submit("mail", "send")
            await cluster.sleep(3)
            cluster.power_loss(await holder(client))
            await cluster.sleep(5)
            assert len(started) == 2
            await handle.wait()
            await cluster.sleep(3)
            operations = cluster._machine(cluster.leader).node.machine.operations
            before = [operations[name][0] for name in ("job.heartbeat", "job.suspect")]
            await cluster.sleep(20)
            assert [operations[name][0] for name in ("job.heartbeat", "job.suspect")] == before

    SimulatedCluster(1).run(scenario, hooks=[send])

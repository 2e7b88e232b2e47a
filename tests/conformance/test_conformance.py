"""A function behaves alike on a node, in `tremula-worker` and in the user's program.

All tests are in one file, so that they share the processes of each place.
"""

import fcntl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tests.conformance import functions, writers
from tests.conformance import typed_jobs as jobs
from tests.conformance.cases import CASES, OVERRAN, Case
from tests.conformance.outcomes import LONG, PATIENT, failure_of
from tests.harness.cli_node import run as run_command
from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, JobFailed, Rejected, Transcript, job, open_client, submit
from tremula.outbox import rows

ORDER = jobs.Order(UUID(int=7), Decimal("1.10"))
APP = "tests.conformance.app"
LIMITS = PATIENT + "handlers_max = 128\n"  # the cases exceed the default


@pytest.fixture(
    scope="module", params=[pytest.param("supervised", marks=pytest.mark.slow), "threads", "node"]
)
def place(request: Any) -> str:
    return request.param


@pytest.fixture(scope="module")
def address(place: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A node whose queue `typed` is served in one of the three ways."""
    folder = tmp_path_factory.mktemp("node")
    if place == "node":
        with running_node(folder, f'[hooks]\nmodules = ["{APP}"]\n{LIMITS}') as found:
            yield found
        return
    command = [*SUPERVISED, "--concurrency=4"] if place == "supervised" else ["-m"]
    with (
        running_node(folder) as found,
        WorkerProcess(found, folder, *command, APP) as worker,
    ):
        yield found
        assert worker.stop() == 0


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[Client]:
    with open_client(address) as opened:
        opened.submit("typed", "traced").wait(timeout=LONG)  # the functions are then registered
        yield opened


def run_case(client: Client, place: str, case: Case, trace: Path) -> object:
    """Wait for the end of a case, and return its dead letter, if any."""
    if case.name in ("hook_overruns", "hook_is_stuck") and place == "threads":
        pytest.skip("a sync hook in the user's program is never interrupted")
    result = client.request(*case.start(trace))
    if not case.is_hook:
        try:
            return client.job("typed", result[0]).wait(timeout=LONG)
        except JobFailed as error:
            return error

    def has_ended() -> object:
        with suppress(Rejected):  # the hook is not registered yet
            return client.wait_handled(case.name, result, timeout=LONG)

    until_sync(has_ended)
    return client.group(f"hook.{case.name}").dead_letters(result - 1)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_case(client: Client, place: str, case: Case, tmp_path: Path) -> None:
    """The function and the middleware leave the expected trace."""
    trace = tmp_path / "trace"
    for _ in range(20):
        dead_letter = run_case(client, place, case, trace)
        if not case.was_cut_short(trace):
            break
    case.check(trace, dead_letter)


@pytest.mark.parametrize("name", writers.JOBS + writers.WORKFLOWS)
def test_a_follower_gets_output_live_and_keeps_what_commits(client: Client, name: str) -> None:
    """Sync and async jobs and steps all wait until the follower has seen their output."""
    handle, transcript = client.submit("typed", name, headers={"waits": "yes"}), Transcript()
    for update in handle.follow():
        transcript.add(update)
        if update.kind == "value":
            client.put(f"go/{handle.id}/{update.value['step']}", b"")
    writers.check_transcript(name, transcript)


@pytest.mark.parametrize(
    ("name", "fails_in"),
    [
        ("catches_on_trio", ["supervised"]),
        ("catches_on_asyncio", ["supervised", "threads"]),
        ("blocks_its_loop", ["supervised"]),
    ],
)
def test_a_late_async_job_ends_as_in_the_release(
    client: Client, place: str, name: str, fails_in: list[str], tmp_path: Path
) -> None:
    """The places of 0.5 differ, and programs may rely on each."""
    case = Case(name, OVERRAN[:2])
    if place in fails_in:
        case = Case(name, OVERRAN[:2], failure=("200",))
    trace = tmp_path / "trace"
    for _ in range(20):
        dead_letter = run_case(client, place, case, trace)
        # On a busy machine, the grace period may end before a function that must succeed.
        if not case.was_cut_short(trace) and (case.failure or not dead_letter):
            break
    assert trace.read_text().splitlines()[:2] == case.trace
    assert bool(dead_letter) == bool(case.failure), dead_letter
    assert all(part in str(dead_letter) for part in case.failure), dead_letter


@pytest.mark.parametrize("name", ["misses_its_stop_signal", "loses_its_command"])
def test_a_call_that_its_stop_cuts_short_is_no_success(
    client: Client, place: str, name: str, tmp_path: Path
) -> None:
    """The function gets no stop signal, but its blocking call returns early."""
    if place == "threads":
        pytest.skip("client.work sends no signals")
    trace = tmp_path / "trace"
    assert "timeout" in str(run_case(client, place, Case(name, []), trace)).lower()
    assert "went on" not in trace.read_text()


def test_a_step_that_swallows_its_stop_is_not_recorded(client: Client) -> None:
    """A retry of the run would otherwise skip the unfinished step."""
    run = client.start_workflow(functions.swallows_its_stop)
    assert "timeout" in failure_of(run)["text"].lower()
    assert run.timeline()["entries"] == []


@pytest.mark.slow
def test_a_blocked_step_ends_before_its_run_continues(
    client: Client, place: str, tmp_path: Path
) -> None:
    """A supervisor kills its process, and `client.work` waits for it. Neither costs an attempt."""
    names = ["blocks", "blocks_on_trio", "blocks_when_interrupted", "blocks_until_its_timeout"]
    if place != "threads":  # nothing would show when to open the gate; see test_left_steps.py
        names.append("blocks_when_restarted")
    with (tmp_path / "gate").open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        runs = [client.start_workflow(getattr(functions, n), str(tmp_path / n)) for n in names]
        if place == "threads":  # a timeout is recorded after the grace period
            until_sync(lambda: all(run.timeline()["entries"] for run in runs[:3]))
            fcntl.flock(gate, fcntl.LOCK_UN)
        for run in runs:
            run.wait(timeout=LONG)
    for name in names:
        assert (tmp_path / name).read_text().endswith("refund\n")


def test_every_submission_gets_the_decorators_options(address: str, client: Client) -> None:
    """The definition is that of the function that would run it. `using` can still remove one."""
    effects = [
        submit("typed", "send.sms", delay="1h"),
        submit("typed", "send.fax", delay="1h"),
        submit("typed", "send.sms", delay="1h", tags=["own"]),
        submit(functions.send_sms.using(delay="1h", tags=None)),
    ]
    tags = [each.info()["tags"] for each in client.submit_many(effects)]
    assert tags == [["sms"], ["any"], ["own"], []]
    name, *arguments = rows.decode(rows.encode(effects[-1]))
    assert client.job("typed", client.request(name, arguments)[0]).info()["tags"] == []
    command = ["job", "submit", "typed", "send.sms", "--delay=1h"]
    printed = run_command(*command, environment={"TREMULA_ENDPOINTS": address}).out
    info = client.job("typed", int(printed.split()[-1])).info()
    assert (info["tags"], info["priority"]) == (["sms"], "high")
    listed = run_command(
        "queue", "definitions", "typed", environment={"TREMULA_ENDPOINTS": address}
    )
    assert "key=ledger" in listed.out
    client.schedules.add("post", "@yearly", submit("typed", "post", delay="1h"))
    client.schedules.run("post")
    assert client.queue("typed").find(key="ledger", state="scheduled")


def test_a_hooks_dead_letter_has_its_log_and_traceback(
    client: Client, place: str, tmp_path: Path
) -> None:
    """The traceback reaches the function that raised."""
    (letter,) = run_case(client, place, Case("raises", [], is_hook=True), tmp_path / "trace")
    (failure,) = client.request("dlq.show", ["hook.raises", letter["revision"]])["failures"]
    assert "the ledger is closed" in failure["log"]
    assert "in _open_ledger" in failure["error"]


@pytest.mark.slow
def test_a_stuck_hook_repeats_no_job(client: Client, place: str, tmp_path: Path) -> None:
    """Its process is killed while a job with one attempt runs."""
    trace, gate = tmp_path / "job", tmp_path / "gate"
    handle = client.submit(functions.gated.using(headers={"trace": str(trace)}), str(gate))
    until_sync(trace.exists)
    try:
        assert run_case(client, place, Case("hook_is_stuck", [], is_hook=True), tmp_path / "hook")
    finally:
        gate.touch()
        handle.wait(timeout=LONG)
    assert trace.read_text() == "began\n"


@pytest.mark.slow
def test_waiting_jobs_of_a_limited_function_take_no_slots(client: Client, tmp_path: Path) -> None:
    """They stay in the cluster, and later run in order."""
    gate = tmp_path / "gate"
    gated = functions.gated.using(headers={"trace": str(tmp_path / "trace")})
    handles = client.submit_many([submit(gated, str(gate))] * 20)
    client.submit(jobs.traced).wait(timeout=LONG)
    assert [each.info()["state"] for each in handles] == ["running", *["held"] * 19]
    gate.touch()
    handles[-1].wait(timeout=LONG)
    assert {each.info()["state"] for each in handles} == {"completed"}


def test_arguments_results_and_logs(client: Client) -> None:
    """An argument may have the name of an option."""
    handle = client.submit(jobs.send.using(key="option"), ORDER, key="argument")
    assert handle.wait(timeout=LONG) == jobs.Receipt(ORDER, date(2027, 1, 2), "argument")
    info = handle.info()
    assert (info["order_key"], info["tags"], info["progress"]) == ("option", ["mail"], 50)
    assert info["log"] == "INFO shop: sending 1.10\nsent queue=typed\n"
    assert client.get(f"sent/{handle.id}").value == f"{client.cluster_id}-{handle.id}".encode()


def test_an_async_job_returns_a_result_with_effects(client: Client) -> None:
    """An empty list is a result too."""
    assert client.submit(jobs.on_asyncio).wait(timeout=LONG) == []
    handle = client.submit(jobs.on_asyncio, date.max, date.min)
    assert handle.wait(timeout=LONG) == [date.min, date.max]
    assert client.get("effect").value == str(handle.id).encode()
    assert "in a thread" in handle.info()["log"]


def test_effects_are_no_result(client: Client) -> None:
    """Neither is an empty list of them."""
    assert client.submit(jobs.marks, "a").wait(timeout=LONG) is None
    assert client.submit(jobs.marks).wait(timeout=LONG) is None


@pytest.mark.slow
def test_the_decorators_limits_cover_jobs_submitted_by_name(client: Client) -> None:
    """The job's own options take precedence."""
    assert failure_of(client.submit("typed", "never_ends"))["attempt"] == 2
    assert failure_of(client.submit("typed", "fails", {"how": "retried"}))["attempt"] == 3
    assert failure_of(client.submit(jobs.fails.using(max_attempts=6), "retried"))["attempt"] == 6
    for handle in client.submit_many([submit("typed", "one_at_a_time", max_attempts=1)] * 8):
        handle.wait(timeout=LONG)


def test_failures_that_a_retry_cannot_fix(client: Client) -> None:
    """Their tracebacks have only the user's frames."""
    for payload, text in (
        ({"how": "other"}, "typed_jobs.py"),
        ({"how": "nested"}, "effects inside a result"),
        ({"how": "many"}, "1001"),
        ({"how": 1}, 'argument "how"'),
        ([], 'a JSON object with the argument "how"'),
    ):
        info = failure_of(client.submit("typed", "fails", payload))
        assert info["attempt"] == 1
        assert text in info["text"]
        assert str(ROOT / "tremula") not in info["text"]


@pytest.mark.parametrize("how", ["object", "incomplete", "large"])
def test_a_result_that_cannot_be_stored_is_reported(client: Client, how: str, caplog: Any) -> None:
    """The job is completed, and its caller gets a warning."""
    handle = client.submit("typed", "fails", {"how": how})
    assert handle.wait(timeout=LONG) is None
    assert "the result is not kept" in handle.info()["log"]
    assert "the result is not kept" in caplog.text


@pytest.mark.slow
def test_a_result_may_be_as_large_as_a_payload(client: Client) -> None:
    """With a larger one, the job still completes with its effects."""
    for handle in client.submit_many([submit(jobs.repeats, 2**20 - 2)] * 5):
        assert len(handle.wait(timeout=LONG)) == 2**20 - 2
    info = failure_of(client.submit(jobs.repeats, 2**20 - 1))
    assert "is completed: the result is not kept" in info["text"]
    assert client.get(f"repeated/{info['id']}").value == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("flow", [jobs.repeats_in_steps, jobs.repeats_in_children])
def test_workflows_have_large_results(client: Client, flow: Any) -> None:
    """A run cannot continue without one."""
    assert len(client.start_workflow(flow, 2**20 - 2).wait(timeout=LONG)) == 2**20 - 2
    assert "cannot be stored" in failure_of(client.start_workflow(flow, 2**20))["text"]


@pytest.mark.slow
async def test_a_small_request_limit_repeats_no_job_for_its_result(tmp_path: Path) -> None:
    """The node would refuse a whole batch of outcomes for one result above that limit."""
    settings = "[limits.client]\nrequest_bytes_max = 69_000\n"
    async with (
        RealCluster(tmp_path, "a", settings=settings) as cluster,
        cluster.client() as client,
    ):
        calls = [(70_000,), (1,), (70_000,)]
        handles = await client.submit_many([submit(jobs.repeats, *each) for each in calls])
        with WorkerProcess(str(cluster.endpoint("a")), tmp_path, "-m", APP):
            assert [await each.wait(timeout=LONG) for each in handles] == [None, "x", None]
            for handle in handles[::2]:
                assert "the result is not kept" in (await handle.info())["log"]
                assert (await client.get(f"repeated/{handle.id}")).value == b"1"
            run = await client.start_workflow(jobs.repeats_in_steps, 70_000)
            with pytest.raises(JobFailed, match="cannot be stored"):
                await run.wait(timeout=LONG)
            assert (await run.timeline())["entries"][0]["attempts"] == 1


def test_retry_overrides_retry_on_and_the_backoff(client: Client) -> None:
    """It uses an attempt, and the error names its cause."""
    info = failure_of(client.submit(jobs.retries))
    assert info["attempt"] == 3
    assert "ConnectionError: the bank is busy" in info["text"]
    run = client.start_workflow(jobs.retries_a_step)
    assert "ConnectionError: the bank is busy" in failure_of(run)["text"]
    assert run.timeline()["entries"][0]["attempts"] == 3


def test_only_effects_are_applied(client: Client) -> None:
    """A list that mixes them with other values fails the job, and writes nothing."""
    assert "not applied" in failure_of(client.submit(jobs.mixes_effects))["text"]
    assert client.get("mixed/built") is None


def test_a_record_that_cannot_be_formatted_is_reported(client: Client) -> None:
    """The job succeeds, and its log names the line."""
    handle = client.submit(jobs.logs_wrongly)
    handle.wait(timeout=LONG)
    assert "cannot format the record of typed_jobs.py" in handle.info()["log"]


def test_a_job_continues_its_trace(client: Client) -> None:
    """Without an SDK, the context is passed on unchanged."""
    traced = client.with_meta(traceparent=f"00-{'a' * 32}-{'b' * 16}-01")
    assert "a" * 32 in traced.submit(jobs.traced).wait(timeout=LONG)


def test_a_log_keeps_its_end(client: Client) -> None:
    """It is bounded, and invalid text does no harm."""
    handle = client.submit(jobs.floods)
    handle.wait(timeout=LONG)
    assert handle.info()["log"].endswith("line 299\n")
    assert len(handle.info()["log"]) <= 16 * 1024


def test_an_untyped_function_reads_its_own_payload(client: Client) -> None:
    """A parameter with a default and no annotated context gets nothing from it."""
    payload = {"folder": "other"}
    handle = client.submit("typed", "untyped.a", payload)
    assert handle.wait(timeout=LONG) == ["untyped.a", payload, "own"]


@pytest.mark.slow
def test_workflows_have_typed_jobs_as_children(client: Client) -> None:
    """An event starts one of them."""
    receipt = jobs.Receipt(ORDER, date(2027, 1, 2), "none")
    assert client.start_workflow(jobs.fulfil_all, [ORDER] * 2).wait(timeout=LONG) == [receipt] * 2
    run = client.start_workflow(jobs.fulfil_with_key, ORDER)
    assert run.wait(timeout=LONG) == ["position", "name"]

    def started() -> Any:
        client.publish("orders.placed", {"id": str(ORDER.id), "price": "1.10"}, key="7")
        with suppress(Rejected):
            return client.find_run(jobs.fulfil, "7")

    assert until_sync(started).wait(timeout=LONG) == receipt


def test_a_child_takes_its_arguments_as_in_submit(client: Client) -> None:
    """That includes None, and the names of the parameters of `run.child`."""
    run = client.start_workflow(jobs.page_sizes)
    assert run.wait(timeout=LONG) == [None, 1, None, 10, None, 2]
    run = client.start_workflow(jobs.renames)
    assert run.wait(timeout=LONG) == [[7, "n", "i", {"target": 1}], [7, "", "", {}]]


def test_the_result_of_a_job_without_arguments_is_checked(client: Client) -> None:
    """Otherwise it would complete with a result that `wait` cannot read."""
    assert "expected int" in failure_of(client.submit(jobs.miscounts))["text"]


def test_a_workflows_error_points_to_its_code(client: Client) -> None:
    """A sync decorator around an async workflow returns a coroutine too."""
    text = failure_of(client.start_workflow(jobs.divides))["text"]
    assert text.count(".py") == text.count("typed_jobs.py") == 1
    assert "wrappers async" in failure_of(client.start_workflow(jobs.does_not_await))["text"]


def test_bad_calls_are_refused_at_submission() -> None:
    """The message names the argument."""
    for arguments, text in (([], "'order'"), ([ORDER, 1], '"key"'), ([object()], '"order"')):
        with pytest.raises(TypeError, match=text):
            submit(jobs.send, *arguments)
    with pytest.raises(TypeError, match="@job"):
        submit(print, 1)
    with pytest.raises(TypeError, match="exception classes"):
        job("typed", retry_on="OSError")


def test_removing_an_option_that_the_worker_applies_is_reported(caplog: Any) -> None:
    """Replacing it is not."""
    jobs.never_ends.using(timeout="1s", backoff=None, backoff_max="1m")
    assert not caplog.text
    jobs.never_ends.using(timeout=None)
    assert "timeout=None has no effect" in caplog.text


@pytest.mark.slow
def test_defining_and_submitting_imports_no_trio() -> None:
    """A web process imports its jobs, also under gevent."""
    program = (
        "import sys; from tremula import Job, JobContext, job, job_middleware, submit\n"
        "submit(job('q')(lambda job, n: n), 1)\n"
        "assert 'trio' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


@pytest.mark.slow
@pytest.mark.costly
def test_mypy_checks_arguments_and_results(tmp_path: Path) -> None:
    """With --strict, an ignore comment on a line without that error is an error itself."""
    examples = tmp_path / "examples.py"
    examples.write_text((ROOT / "tests/conformance/typing_examples.py").read_text())
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", ROOT / ".mypy_cache/users"]
    done = subprocess.run([*command, examples], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_retry_of_a_dead_debounced_job_is_reported(client: Client) -> None:
    """A newer version may have run, and may be deleted by now."""
    handle = client.submit(jobs.fails.using(debounce="1ms"), "other")
    failure_of(handle)
    client.request("job.retry", ["typed", [handle.id]])
    failures = failure_of(handle)["failures"]
    assert ["old payload" in each["log"] for each in failures] == [False, True]


def test_an_alarm_does_not_outlive_its_job(client: Client, place: str) -> None:
    """The next job finds none."""
    if place == "threads":
        pytest.skip("in client.work, the alarm may be the program's own")
    assert [client.submit(jobs.sets_an_alarm).wait(timeout=LONG) for _ in range(2)] == [0, 0]

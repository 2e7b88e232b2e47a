"""Jobs and queues from the command line, against a real node."""

import os
import pty
import signal
import socket
import subprocess
import sys

import pytest
import trio

from tests.harness.cli_node import allow_slow_responses, run, run_at
from tests.harness.paths import ROOT
from tests.harness.waiting import until_sync
from tremula import TrioJobHandle
from tremula.client.blocking import open_client


def _submit(endpoint: str, queue: str, *arguments: str) -> str:
    return str(run_at(endpoint, "job", "submit", queue, *arguments, "--json").json["id"])


def test_a_misspelt_queue_gets_a_warning(endpoint: str) -> None:
    """A script gets it too."""
    _submit(endpoint, "invoices", "send")
    assert "This job creates it" in run_at(endpoint, "job", "submit", "invoicse", "send").err


def test_a_priority_can_be_a_number(endpoint: str) -> None:
    """The CLI takes the priorities that it lists for the jobs of programs."""
    job_id = _submit(endpoint, "numbered", "send", "--priority", "50")
    assert run_at(endpoint, "job", "list", "numbered", "--json").json["jobs"][0]["priority"] == 50
    run_at(endpoint, "job", "move", "numbered", job_id, "--priority", "-7")
    assert run_at(endpoint, "job", "list", "numbered", "--json").json["jobs"][0]["priority"] == -7


def test_jobs_are_found_by_payload_and_time_in_all_queues(endpoint: str) -> None:
    """The queue is the last piped column, and the same filters select jobs to change."""
    for queue, payload in (("east", "a needle"), ("east", "hay"), ("west", "NEEDLES")):
        _submit(endpoint, queue, "send", payload)
    search = ("job", "list", "--text", "needle")
    lines = run_at(endpoint, *search, "--since", "1h").out.splitlines()
    assert [line.split("\t")[-1] for line in lines[-2:]] == ["east", "west"]
    assert run_at(endpoint, *search, "--until", "1h", "--json").json["jobs"] == []
    assert run_at(endpoint, *search, "--runs", "--json").json["jobs"] == []
    assert "expected a time" in run_at(endpoint, *search, "--since", "lately").err
    cancelled = run_at(endpoint, "job", "cancel", "east", "--text", "needle", "--yes")
    assert cancelled.out == "1 cancelled\n"


@pytest.mark.slow
def test_job_lifecycle(endpoint: str) -> None:
    """A job can be submitted, listed, shown, moved and cancelled."""
    submitted = run_at(
        endpoint, "job", "submit", "life", "send", '{"to": "ann"}', "--delay", "1h", "--tag", "x",
        "--backoff", "1s,10s", "--time-limit", "30s", "--unique", "1h",
    )  # fmt: skip
    assert (submitted.code, submitted.out[:4]) == (0, "job ")
    job_id = submitted.out.split()[1]
    (job,) = run_at(endpoint, "job", "list", "life", "--tag", "x", "--json").json["jobs"]
    assert (str(job["id"]), job["state"], job["priority"]) == (job_id, "scheduled", "normal")
    details = run_at(endpoint, "job", "show", "life", job_id).out
    assert 'payload        {"to": "ann"}' in details
    assert "backoff        1s, 10s" in details
    moved = run_at(endpoint, "job", "move", "life", job_id, "--priority", "high", "--delay", "2h")
    assert moved.out == "1 moved\n"
    refused = run_at(endpoint, "job", "move", "life", job_id, "--to", "life2")
    assert (refused.code, 'no queue "life2"' in refused.err) == (1, True)
    run_at(endpoint, "queue", "set", "life2")
    moved = run_at(endpoint, "job", "move", "life", job_id, "--to", "life2")
    assert moved.out == "1 moved\n"
    moved = run_at(endpoint, "job", "move", "life", "--name", "send", "--to", "life2")
    assert (moved.code, moved.out) == (0, "0 moved\n")
    moved = run_at(endpoint, "job", "move", "life2", "--all", "--to", "life", "--yes")
    assert moved.out == "1 moved\n"
    assert run_at(endpoint, "job", "cancel", "life", job_id).out == "1 cancelled\n"
    unmoved = run_at(endpoint, "job", "move", "life", job_id, "--to", "life2")
    assert (unmoved.out, "finished" in unmoved.err) == ("0 moved\n", True)
    waited = run_at(endpoint, "job", "wait", "life", job_id)
    assert (waited.code, "is cancelled" in waited.err) == (1, True)


def test_bulk_changes_need_confirmation(endpoint: str) -> None:
    """Matching jobs are counted first. Without a terminal, --yes is required."""
    for number in range(3):
        _submit(endpoint, "many", "a" if number else "b")
    unconfirmed = run_at(endpoint, "job", "cancel", "many", "--name", "a")
    assert (unconfirmed.code, "2 jobs of many; use --yes" in unconfirmed.err) == (2, True)
    assert run_at(endpoint, "job", "cancel", "many", "--name", "a", "--yes").out == "2 cancelled\n"
    for arguments in ([], ["1", "--all"]):
        assert run_at(endpoint, "job", "retry", "many", *arguments).code == 2
    refused = run_at(endpoint, "queue", "remove", "many")
    assert "1 unfinished job" in refused.err
    assert run_at(endpoint, "queue", "remove", "many", "--yes").out == "many is removed\n"
    assert "`cluster queue list` shows all" in run_at(endpoint, "job", "list", "many").err


@pytest.mark.slow
def test_a_terminal_shows_progress(endpoint: str) -> None:
    """Progress is shown while jobs are searched and while they are changed."""
    _submit(endpoint, "shown", "a")
    reader, writer = pty.openpty()
    command = ["job", "cancel", "shown", "--all", "--yes", "--endpoints", endpoint]
    done = subprocess.run(
        [sys.executable, "-m", "cluster.cli", *command],
        cwd=ROOT, env={**os.environ, "TERM": "xterm"}, stdout=subprocess.PIPE, stderr=writer,
        text=True, check=True,
    )  # fmt: skip
    os.close(writer)
    output = os.read(reader, 64 * 1024).decode()
    os.close(reader)
    assert done.stdout == "1 cancelled\n"
    assert "Looking for jobs" in output
    assert "Changing jobs" in output


def test_queue_options_are_set_and_reset(endpoint: str) -> None:
    """Options are set, shown as they were written, and reset."""
    output = run_at(endpoint, "queue", "set", "options", "--rate", "100/1m", "--lease", "1m")
    assert "rate          100/1m" in output.out
    assert "lease         1m" in output.out
    output = run_at(endpoint, "queue", "set", "options", "--rate", "none", "--reset", "lease")
    assert "lease         30s" in output.out
    misspelt = run_at(endpoint, "queue", "set", "options", "--reset", "leas")
    assert 'did you mean "lease"' in misspelt.err
    assert run_at(endpoint, "queue", "pause", "options").out == "options is paused\n"
    queues = run_at(endpoint, "queue", "list", "--json").json["queues"]
    assert [each["paused"] for each in queues if each["queue"] == "options"] == [True]
    assert run_at(endpoint, "queue", "resume", "options").out == "options is resumed\n"


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (["--priority", "hgh"], "critical, high, normal, low"),
        (["--priority", "101"], "-100 to 100"),
        (["--at", "soon"], "2027-01-15T09:00"),
        (["--concurrency", "3"], "concurrency_key"),
    ],
)
def test_invalid_arguments_are_reported(
    endpoint: str, arguments: list[str], expected_text: str
) -> None:
    """The error comes before any change."""
    refused = run_at(endpoint, "job", "submit", "wrong", "a", *arguments)
    assert (refused.code, expected_text in refused.err) == (1, True), refused.err


SCRIPT = """
import os, sys, time
payload = sys.stdin.read()
print("50% of it", file=sys.stderr, flush=True)
if payload == "fail": sys.exit("no such address")
if payload == "background": os.system("sleep 600 &")
if payload == "hang": time.sleep(60)
print(os.environ["TREMULA_JOB_NAME"], payload)
"""


@pytest.mark.slow
def test_a_worker_runs_a_command_for_each_job(endpoint: str) -> None:
    """Standard output becomes the result, and the tail of standard error is kept."""
    run_at(endpoint, "queue", "set", "work", "--max-attempts", "1")
    worker = [
        sys.executable, "-m", "cluster.cli", "job", "work", "work", "--concurrency", "2",
        "--endpoints", endpoint, "--", sys.executable, "-c", SCRIPT,
    ]  # fmt: skip
    with subprocess.Popen(worker, cwd=ROOT, env={**os.environ}, stdout=subprocess.PIPE) as process:
        done = run_at(
            endpoint, "job", "submit", "work", "send", "hello", "--wait", "--timeout", "30s"
        )
        assert done.out == "send hello\n"
        assert (
            f"@{socket.gethostname()}"
            in run_at(endpoint, "group", "describe", "job.work", "--json").out
        )
        # A background process keeps the pipes open, but the command has ended.
        done = run_at(endpoint, "job", "submit", "work", "send", "background", "--wait")
        assert done.out == "send background\n"
        failed = _submit(endpoint, "work", "send", "fail")
        waited = run_at(endpoint, "job", "wait", "work", failed, "--timeout", "30s")
        assert "exit status 1" in waited.err
        details = run_at(endpoint, "job", "show", "work", failed).out
        assert "no such address" in details
        slow = _submit(endpoint, "work", "send", "hang", "--time-limit", "500ms")
        assert "no end after 500ms" in run_at(endpoint, "job", "wait", "work", slow).err
        hanging = _submit(endpoint, "work", "send", "hang")
        until_sync(
            lambda: '"running"' in run_at(endpoint, "job", "show", "work", hanging, "--json").out
        )
        run_at(endpoint, "job", "cancel", "work", hanging)
        assert "is cancelled" in run_at(endpoint, "job", "wait", "work", hanging).err
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0


def test_waiting_with_a_timeout_names_the_job(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The exit code still means that the job's outcome is unknown."""
    allow_slow_responses(monkeypatch, endpoint)
    ran = run_at(endpoint, "job", "submit", "idle", "send", "--wait", "--timeout", "1s")
    (job,) = run_at(endpoint, "job", "list", "idle", "--json").json["jobs"]
    assert (ran.code, ran.out) == (3, "")
    assert f"job {job['id']} has not ended after 1s" in ran.err
    assert f"`cluster job wait idle {job['id']}`" in ran.err


def test_waiting_without_a_timeout_lasts_until_the_job_ends(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The job is completed only after the command's first wait has timed out."""
    wait = TrioJobHandle.wait

    def complete() -> None:
        with open_client(endpoint) as client, client.jobs("late") as jobs:
            next(jobs).complete("sent")

    async def time_out_first(job: TrioJobHandle, **_: object) -> None:
        monkeypatch.setattr(TrioJobHandle, "wait", wait)
        try:
            await wait(job, timeout="1ms")
        finally:
            await trio.to_thread.run_sync(complete)

    monkeypatch.setattr(TrioJobHandle, "wait", time_out_first)
    ran = run_at(endpoint, "job", "submit", "late", "send", "--wait")
    assert (ran.code, ran.out.strip()) == (0, "sent")
    assert "waiting for job " in ran.err


def test_unique_ignores_the_order_of_keys(endpoint: str) -> None:
    """The command line and the Python client agree."""
    first = _submit(endpoint, "unique", "bill", '{"user": 7, "month": 3}', "--unique", "1h")
    with open_client(endpoint) as client:
        second = client.submit("unique", "bill", {"month": 3, "user": 7.0}, unique="1h")
    assert (str(second.id), second.is_new) == (first, False)


def test_a_worker_rejects_a_missing_command(endpoint: str) -> None:
    """The worker exits with a usage error and takes no job."""
    refused = run("job", "work", "none", "--endpoints", endpoint, "--", "no-such-command")
    assert (refused.code, "'no-such-command' not found" in refused.err) == (2, True)


@pytest.mark.slow
def test_dead_jobs_are_dead_letters(endpoint: str) -> None:
    """They are listed under their queue's name, with their attempts."""
    host, _, port = endpoint.rpartition(":")
    with open_client([(host, int(port))]) as client, client.jobs("dead") as jobs:
        client.queue("dead").define(max_attempts=2, backoff=["0s"])
        for number in range(3):
            client.submit("dead", "send", number)
            for _ in range(2):
                job = next(jobs)
                job.progress(text="at work")
                job.fail(f"no answer from 10.0.0.{number}" if number else "bad payload")
    (commonest, other) = run_at(endpoint, "dlq", "list", "dead", "--by-error", "--json").json[
        "errors"
    ]
    assert (commonest["letters"], commonest["error"]) == (2, "no answer from 10.0.0.2")
    assert (other["letters"], other["error"]) == (1, "bad payload")
    details = run_at(endpoint, "dlq", "show", "dead", str(other["example"])).out
    assert details.count("\n  at work") == details.count("\n  bad payload") == 2
    assert run_at(endpoint, "dlq", "edit", "dead", str(other["example"]), '"good"').code == 0
    assert run_at(endpoint, "dlq", "redrive", "job.dead", "--error", "bad").out == "1 redriven\n"
    redriven = run_at(endpoint, "job", "show", "dead", str(other["example"]), "--json").json
    assert (redriven["state"], redriven["payload"]) == ("ready", '"good"')
    assert run_at(endpoint, "dlq", "purge", "dead", "--all").out == "2 purged\n"
    assert len(run_at(endpoint, "job", "list", "dead", "--json").json["jobs"]) == 1


def test_a_schedule_submits_jobs(endpoint: str) -> None:
    """Each job carries its scheduled time."""
    add = ("schedule", "add", "digest", "@daily", "--job")
    assert "like mail/send" in run_at(endpoint, *add, "mail").err
    assert run_at(endpoint, *add, "slots/digest", "--payload", '{"to": "all"}').code == 0
    assert "submit slots/digest" in run_at(endpoint, "schedule", "show", "digest").out
    run_at(endpoint, "schedule", "run", "digest")
    (job,) = run_at(endpoint, "job", "list", "slots", "--json").json["jobs"]
    details = run_at(endpoint, "job", "show", "slots", str(job["id"]), "--json").json
    assert (details["name"], details["payload"]) == ("digest", '{"to": "all"}')
    assert details["headers"]["schedule"] == "digest"


def test_timed_options_reach_the_job_the_queue_and_the_schedule(endpoint: str) -> None:
    """A job without a worker ends by its expiry or its deadline."""
    for flag, error in (("--expires", "Expired"), ("--deadline", "DeadlineExceeded")):
        assert error in run_at(endpoint, "job", "submit", "timed", "a", flag, "1ms", "--wait").err
    flags = ["--rate=2/m", "--rate-key=k", "--backoff-max=1m", "--debounce=1h", "--debounce-max=2h"]
    job_id = _submit(endpoint, "timed", "b", *flags)
    assert _submit(endpoint, "timed", "b", *flags) == job_id
    assert "2/1m" in run_at(endpoint, "job", "show", "timed", job_id).out
    queue = run_at(endpoint, "queue", "set", "timed", "--backoff-max=1m", "--json").json
    assert queue["options"]["backoff_max_ms"] == 60_000
    flags = [f"--job-option={each}" for each in ("expires=1s", "tenant=42", "max-attempts=2")]
    run_at(endpoint, "schedule", "add", "timed", "@yearly", "--job=timed/c", *flags)
    with open_client(endpoint) as client:
        ((_, arguments),) = client.schedules.info("timed")["definition"]["effects"]
    assert arguments[-1] == {"expires_ms": 1_000, "tenant": "42", "max_attempts": 2}

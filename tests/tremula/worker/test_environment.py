"""The supervised worker with open files, symlinks and a log that nobody reads."""

import os
import signal
from pathlib import Path

import pytest

from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, JobFailed

pytestmark = pytest.mark.slow
LONG = "90s"


def write_job(folder: Path, queue: str, result: str, on_import: str = "") -> None:
    code = f'from tremula import job\n{on_import}\n@job("{queue}")\ndef run(job): return {result}'
    folder.mkdir(exist_ok=True)
    (folder / "app.py").write_text(code)


def test_processes_do_not_share_an_open_file(address: str, client: Client, tmp_path: Path) -> None:
    """Each one reads it from the start."""
    write_job(tmp_path, "files", "FILE.read(4)", "FILE = open(__file__)")
    with WorkerProcess(address, tmp_path, *SUPERVISED, "app", "--max-jobs=1"):
        assert [client.submit("files", "run").wait(timeout=LONG) for _ in "ab"] == ["from"] * 2


def test_sighup_follows_a_symlink(address: str, client: Client, tmp_path: Path) -> None:
    """A deploy points `current` to the new release."""
    for release in ("1", "2"):
        write_job(tmp_path / release, "links", release)
    current = tmp_path / "current"
    current.symlink_to("1")
    with WorkerProcess(address, current, *SUPERVISED, "app", PWD=str(current)) as worker:
        assert client.submit("links", "run").wait(timeout=LONG) == 1
        current.unlink()
        current.symlink_to("2")
        worker.process.send_signal(signal.SIGHUP)
        until_sync(lambda: client.submit("links", "run").wait(timeout=LONG) == 2)


def test_a_blocked_log_stops_no_time_limit(address: str, client: Client, tmp_path: Path) -> None:
    """A job fills the pipe to which the supervisor logs too."""
    write_job(
        tmp_path, "pipes", "os.write(2, bytes(job.content())) if job.content() else 0", "import os"
    )
    os.mkfifo(tmp_path / "pipe")
    program = (
        "import os; from tremula.worker.__main__ import main;"
        " os.dup2(os.open('pipe', os.O_RDWR), 2); main()"
    )
    with WorkerProcess(address, tmp_path, "-c", program, "app", "--grace=100ms"):
        loud = client.submit("pipes", "run", 10**7, timeout="300ms", max_attempts=1)
        with pytest.raises(JobFailed, match="no end after"):
            loud.wait(timeout=LONG)
        assert client.submit("pipes", "run", 0).wait(timeout=LONG) == 0


def test_the_old_code_stays_after_a_failed_reload(
    address: str, client: Client, tmp_path: Path
) -> None:
    """New processes still import it."""
    write_job(tmp_path, "reloads", "1")
    with WorkerProcess(address, tmp_path, *SUPERVISED, "app", "--max-jobs=1", "--reload") as worker:
        worker.wait_for("running up to")
        (tmp_path / "app.py").write_text("def (")
        worker.wait_for("did not load")
        assert [client.submit("reloads", "run").wait(timeout=LONG) for _ in "ab"] == [1, 1]

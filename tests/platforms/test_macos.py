"""What a developer runs on a Mac. Linux imitates one, and a real Mac runs these tests as it is."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.runbooks.runbook import parse_steps
from tests.tremula.client.without_posix import SLEPT_NS_BYTES
from tremula import open_client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("only_dev_cluster")]

TUTORIAL = (ROOT / "docs/tutorial.md").read_text()
IS_REAL = sys.platform == "darwin"
WAIT = f"{TIMEOUT_S:g}s"


class Mac:
    """Runs commands in the folder of a project."""

    def __init__(self, folder: Path) -> None:
        self.project = shutil.copytree(Path(__file__).with_name("project"), folder / "project")
        self._slept = folder / "slept"
        self._slept.write_bytes(bytes(SLEPT_NS_BYTES))
        if not IS_REAL:
            (folder / "sitecustomize.py").write_text(
                "from tests.tremula.client.without_posix import imitate_macos\n"
                f"imitate_macos({str(self.project)!r}, {str(self._slept)!r})\n"
            )
        self._environment = {
            **os.environ,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)]),
            "TREMULA_TIMEOUT": WAIT,
            "XDG_STATE_HOME": str(folder / "state"),
        }
        self.dev_file = folder / "state/tremula/dev.json"

    def run(self, command: str) -> str:
        """Run a shell command, which must succeed, and return its output."""
        ran = subprocess.run(
            command, shell=True, cwd=self.project, env=self._environment,
            capture_output=True, text=True, timeout=TIMEOUT_S,
        )  # fmt: skip
        assert ran.returncode == 0, f"{command}\n{ran.stdout}{ran.stderr}"
        return ran.stdout

    @contextmanager
    def running(self, command: str, *, until: str) -> Iterator[Path]:
        """Start a server, and yield its log once that has `until`. It must stop at Ctrl-C."""
        log = self.project / f"{command.split()[0]}.out"
        with log.open("w") as output:
            server = subprocess.Popen(
                f"exec {command}", shell=True, cwd=self.project, env=self._environment,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        try:
            until_sync(lambda: until in log.read_text() or server.poll(), log.read_text)
            assert server.poll() is None, log.read_text()
            yield log
            server.send_signal(signal.SIGINT)
            assert server.wait(TIMEOUT_S) == 0, log.read_text()
        finally:
            server.kill()
            server.wait()

    def sleep(self, hours: int) -> None:
        """Close the lid once, and open it again."""
        with self._slept.open("r+b") as file:
            file.write((hours * 3600 * 10**9).to_bytes(SLEPT_NS_BYTES))

    def problems(self) -> list[str]:
        """Return the lines of all logs that show a fault of this platform."""
        logs = [*self.project.glob("*.out"), *self.project.glob(".tremula/dev/*.log")]
        lines = [line for log in logs for line in log.read_text().splitlines()]
        fault = re.compile("Traceback|SIGABRT|system refused|Error in sitecustomize")
        return list(filter(fault.search, lines))


@pytest.fixture
def mac(tmp_path: Path) -> Mac:
    return Mac(tmp_path)


def test_code_that_runs_repeatedly_still_sees_macos(mac: Mac) -> None:
    """The interpreter specializes such code, which must not bypass the imitation."""
    (mac.project / "platforms.py").write_text(
        "import sys, tremula\n"
        "__spec__ = tremula.__spec__  # to count as Tremula's own code\n"
        "print(*{sys.platform for _ in range(100)})\n"
    )
    assert mac.run("python platforms.py") == "darwin\n"


@pytest.mark.costly
def test_the_tutorial_works(mac: Mac) -> None:
    """It includes the shell handler, the death of the leader, and the program at the end."""
    hooks, program = re.findall(r"```python\n(.*?)```", TUTORIAL, re.DOTALL)
    (settings,) = re.findall(r"```toml\n(.*?)```", TUTORIAL, re.DOTALL)
    for name, text in ("my_hooks.py", hooks), ("hooks.toml", settings), ("hello.py", program):
        (mac.project / name).write_text(text)
    *steps, after_the_kill = parse_steps(TUTORIAL)
    with mac.running("cluster dev --hooks hooks.toml", until="Dashboard:") as log:
        output = "".join(mac.run(step.command) for step in steps)
        assert "42" in output.splitlines()
        assert "receipts/savings" in output
        assert "totals/bob" in (mac.project / "totals.jsonl").read_text()
        assert "ok        descriptors" in output
        assert json.loads(mac.run("cluster defrag --json"))
        (leader,) = re.findall(r"kill -9 (\d+)", log.read_text())
        os.kill(int(leader), signal.SIGKILL)
        assert "revision" in mac.run(after_the_kill.command)
        assert "hello from Python" in mac.run("python hello.py")
    assert mac.problems() == []


@pytest.mark.costly
def test_the_fixtures_work(mac: Mac) -> None:
    """The project has a test for each of them."""
    assert "3 passed" in mac.run("python -m pytest fixtures.py")


@pytest.mark.costly
def test_a_worker_runs_each_kind_of_function_also_after_a_closed_lid(mac: Mac) -> None:
    """Running work and sessions survive, and what has become due meanwhile happens."""
    with (
        mac.running("cluster dev --single --quiet --etcd", until="Dashboard:"),
        mac.running("tremula-worker shop --concurrency 2", until="labels") as log,
        open_client(json.loads(mac.dev_file.read_text())["endpoints"]) as client,
    ):
        until_sync(client.hooks.list)
        assert mac.run("cluster hook call deposit 30 --key ann") == "30\n"
        assert client.submit("labels", "make_label", {"item": "tea"}).wait(timeout=WAIT) == "tea"
        running = client.submit("labels", "wait_for_file", {"name": "go"})
        until_sync((mac.project / "go.started").exists)
        reminder = client.start_workflow("orders/remind", "1s" if IS_REAL else "1h")
        until_sync(lambda: reminder.timeline()["is_waiting"] or IS_REAL)
        client.put("cached", "x", ttl="1s" if IS_REAL else "1h")
        with client.lock("report") as lock:
            mac.sleep(hours=8)
            assert reminder.wait(timeout=WAIT) == "reminded"
            until_sync(lambda: client.get("cached") is None)
            assert client.txn([lock.fence], []).succeeded
        (mac.project / "go").touch()
        assert running.wait(timeout=WAIT) == 1
        assert mac.run("cluster hook call deposit 12 --key ann") == "42\n"
        assert "WARNING" not in log.read_text()
    assert mac.problems() == []

"""Run one application in `tremula-worker`, in Django's worker or on a node."""

import json
import signal
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex
from typing import Any, Self

from tests.harness.paths import ROOT
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import TIMEOUT_S
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, JobFailed, open_client

SUPERVISORS = ("worker", "django", "node")
AS_JOB = """
from tremula import job
@job("{queue}", "app.tasks.run", concurrency={concurrency})
def run(job, args: list): return dict(value=os._exit(1) if args == ["crash"] else work(*args))
"""
AS_TASK = """
from tremula.django.framework import base
@base.task
def run(*args): return os._exit(1) if args == ("crash",) else work(*args)
"""
SETTINGS = """
INSTALLED_APPS = ["tremula.django", "app"]
BACKEND = "tremula.django.backend.TremulaBackend"
TASKS = dict(default=dict(BACKEND=BACKEND, OPTIONS=dict(QUEUE_PREFIX="{prefix}")))
"""
MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "app.settings"
    execute_from_command_line(sys.argv)
"""


class Application:
    """Runs the function `work` of some source code, which is in the symlinked folder `current`."""

    def __init__(self, supervisor: str, address: str, folder: Path) -> None:
        self.supervisor = supervisor
        self.folder = folder  # the working directory
        self.code = folder / "current"
        self._address = address
        self._prefix = token_hex(4)
        self._queue = f"{self._prefix}default"
        self._concurrency = 1
        self._stack = ExitStack()
        self.process: WorkerProcess
        self.client: Client
        (folder / "release").mkdir()
        self.code.symlink_to("release")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def write(self, source: str, settings: str = "", **others: str) -> None:
        """Write the files. In the names of `others`, `__` separates folders."""
        is_django = self.supervisor == "django"
        entry = AS_TASK if is_django else AS_JOB
        entry = entry.format(queue=self._queue, concurrency=self._concurrency)
        files = {"app/__init__": "", "app/tasks": f"import os\n{source}\n{entry}"}
        if is_django:
            files["manage"] = MANAGE
            files["app/settings"] = SETTINGS.format(prefix=self._prefix) + settings
        files |= {name.replace("__", "/"): text for name, text in others.items()}
        for name, text in files.items():
            path = self.code / f"{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def start(
        self, source: str, *flags: str, concurrency: int = 1, preload: bool = False, **files: str
    ) -> WorkerProcess:
        self._concurrency = concurrency
        self.write(source, **files)
        variables = {"PYTHONPATH": f"{ROOT}:{self.code}"}
        if preload:
            variables["TREMULA_PRELOAD"] = "true"
        if self.supervisor == "node":
            command = self._node_command()
        elif self.supervisor == "django":
            command = ["current/manage.py", "tremula_worker", f"--concurrency={concurrency}"]
        else:
            command = [*SUPERVISED, "app.tasks", f"--concurrency={concurrency}"]
        self.process = WorkerProcess(self._address, self.folder, *command, *flags, **variables)
        self._stack.callback(lambda: print(self.process.log))
        self._stack.enter_context(self.process)
        self.client = self._stack.enter_context(open_client(self._address))
        return self.process

    def submit(self, *args: object, **options: Any) -> Any:
        if self.supervisor == "node":
            self.process.wait_for(" serving ")
        payload = {"args": args}
        return self.client.submit(self._queue, "app.tasks.run", payload, max_attempts=1, **options)

    def run(self, *args: object) -> Any:
        return result_of(self.submit(*args))

    def crash(self) -> None:
        """End the process that would run the next job."""
        try:
            self.run("crash")
        except JobFailed:
            return
        raise AssertionError("it has survived")

    def reload(self) -> None:
        self.process.process.send_signal(signal.SIGHUP)

    def refusal(self) -> str:
        """Wait until the start has failed, and return the log."""
        assert self.process.process.wait(TIMEOUT_S) != 0
        return self.process.log

    def _node_command(self) -> list[str]:
        client, peer, http = (f"{HOST}:{port}" for port in free_port_numbers(3))
        self._address = client
        (self.folder / "node.toml").write_text(
            f'[node]\nname = "test"\ndata_dir = {json.dumps(str(self.folder / "data"))}\n'
            f'[listen]\nclient = "{client}"\npeer = "{peer}"\nhttp = "{http}"\n'
            '[hooks]\nmodules = ["app.tasks"]\n'
        )
        return ["-m", "cluster.cli", "node", "start", "--config", "node.toml"]


def result_of(handle: Any) -> Any:
    return handle.wait(timeout=f"{TIMEOUT_S:.0f}s")["value"]

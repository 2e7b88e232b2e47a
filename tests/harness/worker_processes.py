"""Start worker programs, and find all of their processes."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from secrets import token_hex
from typing import Self

from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula.runtime.processes.process_tree import list_processes, read_variable, send_signal

SUPERVISED = ("-m", "tremula.worker")
HOOKS_READY = "running hooks through"
SHORT_LEASE = "[limits.hooks]\nmember_ttl = '4s'\nkeepalive = '500ms'\n"


class WorkerProcess:
    """A Python program whose descendants inherit a mark, and which is killed after `with`."""

    def __init__(
        self,
        endpoints: str,
        folder: Path,
        *arguments: str,
        python: str = sys.executable,
        **variables: str,
    ) -> None:
        self._mark = token_hex(8)
        self._log = folder / f"worker-{self._mark}.log"
        own = {"TREMULA_ENDPOINTS": endpoints, "PYTHONPATH": str(ROOT), "WORKER_MARK": self._mark}
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [python, *arguments],
                cwd=folder,
                env=os.environ | own | variables,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
            )
        kill_at_exit(self.process.pid)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        for pid in self.pids():
            send_signal(pid, signal.SIGKILL)
        if kind is not None:
            print(self.log[-5_000:])

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def pids(self) -> list[int]:
        pids, _ = list_processes()
        return [pid for pid in pids if read_variable(pid, "WORKER_MARK") == self._mark]

    def wait_for(self, text: str, count: int = 1) -> None:
        until_sync(lambda: self.log.count(text) >= count, text)

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(TIMEOUT_S)

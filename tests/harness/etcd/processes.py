"""Run other people's programs, isolated from the user's settings, proxies and home folder."""

import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import httpx
import trio

from tests.harness.cleanup import kill_at_exit
from tests.harness.waiting import TIMEOUT_S, until

TAIL_LINES: Final = 40


@dataclass(frozen=True, slots=True)
class Background:
    """A running program. Its standard output and error go to `log`."""

    process: trio.Process
    log: Path

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def tail(self) -> str:
        lines = self.output().splitlines()[-TAIL_LINES:]
        return "\n".join(f"  {self.log.stem}| {line[:400]}" for line in lines)

    async def until_printed(self, text: str) -> None:
        await until(lambda: text in self.output(), f"{self.log.stem} prints {text!r}")

    async def stop(self, number: signal.Signals = signal.SIGKILL) -> int:
        """Signal the program and its children, and return its exit code."""
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)
        with trio.fail_after(TIMEOUT_S, shield=True):
            return await self.process.wait()


@asynccontextmanager
async def background(
    command: Sequence[str], log: Path, environment: Mapping[str, str] = {}, **options: Any
) -> AsyncIterator[Background]:
    """Run a program in the folder of `log` during the block."""
    with log.open("wb") as stream:
        process = await trio.lowlevel.open_process(
            command,
            cwd=log.parent,
            env={**_isolated(log.parent), **environment},
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=stream,
            start_new_session=True,
            **options,
        )
    kill_at_exit(process.pid)
    running = Background(process, log)
    try:
        yield running
    except BaseException:
        print(running.tail(), file=sys.stderr)
        raise
    finally:
        await running.stop()


async def run(
    command: Sequence[str],
    folder: Path,
    stdin: str = "",
    *,
    check: bool = True,
    environment: Mapping[str, str] = {},
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end."""
    with trio.fail_after(TIMEOUT_S):
        done = await trio.run_process(
            command,
            cwd=folder,
            env={**_isolated(folder), **environment},
            stdin=stdin.encode(),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
    out, err = done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace")
    assert done.returncode == 0 or not check, f"{' '.join(command)}\n{out}{err}"
    return subprocess.CompletedProcess(command, done.returncode, out, err)


async def responds(http: httpx.AsyncClient, url: str, status: int = 200, **options: Any) -> bool:
    """Return whether a GET has this status. A server that is not listening has none."""
    try:
        return (await http.get(url, **options)).status_code == status
    except httpx.TransportError:
        return False


def _isolated(home: Path) -> dict[str, str]:
    # CHECKPOINT_DISABLE switches off the update check of HashiCorp's programs.
    return {"PATH": os.defpath, "HOME": str(home), "CHECKPOINT_DISABLE": "1"}

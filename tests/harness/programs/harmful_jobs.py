"""Jobs that misbehave. Each holds a file lock for its key, which its descendants inherit, so
that an overlap is detected for as long as any of its processes lives."""

import asyncio
import ctypes
import fcntl
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from tremula import GiveUp, JobContext, WithEffects, job, open_client, publish
from tremula.jobs.definition import Policy

DONE = "harm.done"
LEAK_BYTES = 20 * 1024 * 1024
leaked: list[bytes] = []


@contextmanager
def _alone(job: JobContext) -> Iterator[int]:
    with open(f"{job.key or job.id}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            Path(f"{job.id}.overlap").touch()
            raise GiveUp("another job has this key") from None
        with open("begun", "a") as begun:
            begun.write(f"{job.id}\n")
        yield lock.fileno()


def _misbehave(how: str, lock: int) -> None:
    if how == "hang":
        ours, _theirs = socket.socketpair()
        ours.recv(1)
    elif how == "spin":
        sum(range(10**15))  # holds the GIL, and handles no signals
    elif how == "segfault":
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)
    elif how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "leak":
        leaked.append(b"x" * LEAK_BYTES)
    elif how == "swell":
        for _ in range(20):
            _misbehave("leak", lock)
        _misbehave("hang", lock)
    elif how == "fork":
        subprocess.run(_daemon_command(), pass_fds=[lock], check=False)
    elif how == "flood":
        for _ in range(1_000):
            print("x" * 10_000)
            logging.getLogger("flood").info("x" * 100)
    elif how == "command":
        subprocess.run(["sh", "-c", "touch forked; until [ -e go ]; do sleep .1; done"], check=True)
    elif how == "cleanup":
        try:
            Path("entered").touch()
            _misbehave("hang", lock)
        finally:
            subprocess.run(["sh", "-c", "sleep .2; touch cleaned"], check=False)
    elif how == "fifo":
        Path("fifo").read_text()


def _daemon_command() -> list[str]:
    return ["sh", "-c", "trap '' TERM; (setsid sleep 600 &); touch forked; sleep 600"]


@job("harm")
def act(job: JobContext, how: str = "", limit_ms: int = 0) -> WithEffects[int]:
    with _alone(job) as lock:
        if limit_ms:  # a job's own timeout could stop it before it gets here
            cast(Any, job.job).set_policy(Policy(timeout_ms=limit_ms))
        _misbehave(how, lock)
        while how == "wait" and not (Path("go").exists() or job.cancelled):
            time.sleep(0.01)  # sleep: polls for the test's file
    return WithEffects(os.getpid(), [publish(DONE, "", key=str(job.id))])


@job("harm", loop="asyncio")
async def act_async(job: JobContext, how: str = "") -> WithEffects[int]:
    with _alone(job) as lock:
        if how == "hang":
            await asyncio.Event().wait()
        elif how == "task":
            os.dup(lock)  # as if the task had it
            await asyncio.wait([asyncio.create_task(asyncio.Event().wait())])
        elif how == "thread":
            await asyncio.to_thread(_misbehave, "hang", os.dup(lock))
        elif how == "fork":
            process = await asyncio.create_subprocess_exec(*_daemon_command(), pass_fds=[lock])
            await process.wait()
        _misbehave(how, lock)
        while how == "wait" and not os.access("go", os.F_OK):  # noqa: ASYNC110
            await asyncio.sleep(0.01)  # sleep: polls for the test's file
    return WithEffects(os.getpid(), [publish(DONE, "", key=str(job.id))])


if __name__ == "__main__":
    with open_client() as client:
        client.work("harm", [act, act_async], concurrency=int(sys.argv[1]))

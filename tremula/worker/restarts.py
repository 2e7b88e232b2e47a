"""End the sessions of dead workers on this machine, so that their work waits for no lease.

Workers with the same arguments and endpoints find each other's records (`end_proof`) in one
directory. So it may be a successor or a sibling that ends a session.
"""

import os
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

import trio

from tremula.client import open_trio_client
from tremula.client.connection.call import is_permanent
from tremula.errors import TremulaError
from tremula.runtime.calls.logs import log
from tremula.runtime.processes.end_proof import WorkerRecord, ended_sessions
from tremula.worker.program import WorkerProgram

DIRECTORY_VARIABLE: Final = "TREMULA_RESTART_DIR"
OFF: Final = "off"
JOBS: Final = "jobs"
HOOKS: Final = "hooks"
POLL_S: Final = 0.25
STALE_S: Final = 86_400  # a living worker touches its record
SUFFIX: Final = ".worker"
_HAS_PROOFS: Final[bool] = sys.platform == "linux"


def open_record(program: WorkerProgram, environment: Mapping[str, str]) -> WorkerRecord | None:
    """Create this worker's record, unless that is turned off or impossible."""
    given = environment.get(DIRECTORY_VARIABLE)
    if given == OFF or not _HAS_PROOFS:
        return None
    directory = Path(given or f"/dev/shm/tremula-{os.geteuid()}").absolute()
    endpoints = sorted(map(str, program.connection_of(None).endpoints))
    kind = blake2b(repr([program.identity, endpoints]).encode(), digest_size=8).hexdigest()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = directory.lstat()
        # A user who can write a record could end the session of a running worker.
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise PermissionError(f"{directory} must be a directory that only this user can write")
        _delete_stale(directory)
        return WorkerRecord(directory / f"{kind}-{os.urandom(8).hex()}{SUFFIX}")
    except OSError as error:
        log.warning(
            "after a crash, this worker's jobs and hooks will wait for their leases: %s. Set %s to"
            " another directory, or to %s", error, DIRECTORY_VARIABLE, OFF,
        )  # fmt: skip
        return None


async def end_dead_workers(own: WorkerRecord, program: WorkerProgram) -> None:
    """Keep looking, because the old code may still be ending when its successor starts."""
    pattern = f"{own.path.name.partition('-')[0]}-*{SUFFIX}"
    done = {own.path}
    while True:
        own.touch()
        for path in sorted(set(own.path.parent.glob(pattern)) - done):
            if (sessions := ended_sessions(path)) is None:
                continue
            if all([await _try_to_end(each, program) for each in sessions]):
                done.add(path)
                with suppress(OSError):
                    path.unlink()
        await trio.sleep(POLL_S)


async def _try_to_end(session: Sequence[str], program: WorkerProgram) -> bool:
    """Return False if it is worth another try."""
    try:
        await _end_session(session, program)
    except (TremulaError, OSError, ValueError) as error:
        if isinstance(error, TremulaError) and not is_permanent(error):
            return False
        log.warning("the work of a dead worker waits for its leases: %s", error)
    return True


async def _end_session(session: Sequence[str], program: WorkerProgram) -> None:
    """Raises TremulaError, or ValueError for a session that this release does not know."""
    kind, *names = session
    arguments: Sequence[object]
    if kind == JOBS:
        queue, request, arguments = names[0], "job.worker_ended", names
    else:
        queue, request, arguments = None, "hook.worker_ended", [*map(bytes.fromhex, names)]
    endpoints, tls, options = program.connection_of(queue)
    async with open_trio_client(endpoints, tls=tls, options=options) as client:
        if await client.request(request, arguments):
            work = f"jobs in {queue}" if queue else "hooks"
            log.info("a worker on this machine has died, and its %s can continue", work)


def _delete_stale(directory: Path) -> None:
    for path in directory.glob(f"*{SUFFIX}"):
        with suppress(FileNotFoundError):
            if path.stat().st_mtime < time.time() - STALE_S:
                path.unlink()

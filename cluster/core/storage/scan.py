"""`cluster node verify`: check all data of a stopped node, or of a copy of its directory.

It checks the pages of `state.db` against their checksums, tables against their indexes, the
encoding of events, and the entries of `raft.db` against their chain. A running node checks its own
state (cluster/core/node/doctor.py). No other process may open its Raft log, which it reads in full
at every start.
"""

import fcntl
from pathlib import Path

import apsw

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState, UnsupportedState
from cluster.core.raft.log import CorruptLog, StorageFailed
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import LOCK, LOG, STATE, DataDirError
from cluster.core.system.private_files import open_private


def scan_stopped(directory: Path) -> tuple[str, list[str]]:
    """Return a summary of what is intact, and a list of problems.

    Blocks, and raises DataDirError if the node is running.
    """
    with open(directory / LOCK, "ab", opener=open_private) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise DataDirError(
                f"the node of {directory} is running: use `cluster doctor --deep`"
            ) from None
        return _scan(directory)


def _scan(directory: Path) -> tuple[str, list[str]]:
    intact: list[str] = []
    problems: list[str] = []
    try:
        if not (directory / STATE).exists():
            raise CorruptState(str(directory / STATE), "it is missing")
        with state.connected(directory / STATE) as connection:
            state.refuse_unsupported(connection)
            pages = state.verify(connection)
            state.verify_events(connection)
            intact.append(f"{pages} pages of {STATE}")
    except (CorruptState, UnsupportedState, StorageFailed, OSError, apsw.Error) as error:
        problems.append(str(error))
    try:
        log = SqliteLog.open(directory / LOG)  # opening reads every entry and checks the chain
        intact.append(f"{len(log)} entries of {LOG}")
        log.close()
    except (CorruptLog, StorageFailed) as error:
        problems.append(str(error))
    return f"{' and '.join(intact) or 'nothing'} are sound", problems

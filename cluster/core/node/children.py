"""Start child processes with the node's original limit on open files, and only while enough file
descriptors remain for its databases.

A node raises its own limit. A program written for the usual limit may close every descriptor up to
it, or use `select`, which handles only about a thousand.
"""

import os
import shutil
from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from cluster.core.net import descriptors
from cluster.core.system.logs import NodeLog
from hooks.ports import Spawn

PAUSE_S: Final = 0.1
# A shell sets the limit and then execs the program, because no Python code may run between fork and
# exec in a process with threads. Variables that some shells add are removed again.
_SHELL: Final = "/bin/sh"
_SHELL_VARIABLES: Final = ("PWD", "OLDPWD", "SHLVL")


class ProcessSpawner:
    """Starts processes; `spawn` has the signature of `trio.lowlevel.open_process`."""

    def __init__(self, spawn: Spawn, files_max: int | None, log: NodeLog) -> None:
        self._spawn = spawn
        self._files_max = files_max
        self._log = log

    async def spawn(self, command: Sequence[str], **options: Any) -> trio.Process:
        """Start a process once file descriptors are available. Raise OSError if it cannot run."""
        if descriptors.are_scarce(descriptors.RESERVED_FROM_OTHERS):
            self._log.warning("a process has to wait: too many files are open", command=command[0])
            while descriptors.are_scarce(descriptors.RESERVED_FROM_OTHERS):  # noqa: ASYNC110 - of all
                await trio.sleep(PAUSE_S)
        return await self._spawn(self._with_file_limit(command, options), **options)

    def _with_file_limit(self, command: Sequence[str], options: Mapping[str, Any]) -> Sequence[str]:
        environment: Mapping[str, str] = options.get("env") or {}
        if self._files_max in (None, descriptors.limit()) or not _is_executable(
            command[0], options.get("cwd"), environment
        ):
            return command  # for a missing program, the caller gets the system's own error
        added = [name for name in _SHELL_VARIABLES if name not in environment]
        script = f'ulimit -S -n {self._files_max:d}; unset {" ".join(added)}; exec "$@"'
        return [_SHELL, "-c", script, "sh", *command]


def _is_executable(program: str, folder: str | None, environment: Mapping[str, str]) -> bool:
    path = os.path.join(folder or "", program) if "/" in program else program
    return shutil.which(path, path=environment.get("PATH", os.defpath)) is not None

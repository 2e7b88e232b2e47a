"""Make sure that a test, benchmark or proof leaves no process behind, however it ends."""

import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)
_pipes: dict[int, tuple[int, int]] = {}  # by process group


def kill_at_exit(pid: int) -> None:
    """Make the kernel kill a child and its process group when this process exits.

    Start the child with `start_new_session=True`. This also works after SIGKILL, and for a
    suspended child: when one end of a pipe is closed, Linux signals the owner of the other end.
    PR_SET_PDEATHSIG would fire when the thread exits in which trio has started the child.
    """
    for group in [*_pipes]:
        try:
            os.killpg(group, 0)
        except ProcessLookupError, PermissionError:  # it has exited
            _close_pipe(group)
    _pipes[pid] = os.pipe()
    for end in _pipes[pid]:
        with suppress(ProcessLookupError):
            fcntl.fcntl(end, fcntl.F_SETOWN, -pid)
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def run_program(command: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a program that cannot outlive this process. `options` are those of `Popen`."""
    with subprocess.Popen(command, text=True, start_new_session=True, **options) as process:
        kill_at_exit(process.pid)
        try:
            output, errors = process.communicate()
        finally:
            _close_pipe(process.pid)
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


@contextmanager
def scratch_folder(prefix: str, parent: Path | None = None) -> Iterator[Path]:
    """Yield a temporary folder for a script's servers. SIGTERM and SIGHUP also delete it."""

    def terminate(number: int, frame: object) -> None:
        groups = [*_pipes]
        for group in groups:
            _close_pipe(group)
        for group in groups:
            with suppress(ChildProcessError):
                os.waitpid(group, 0)
        shutil.rmtree(folder, ignore_errors=True)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    # An ignored signal, as under nohup, stays ignored.
    handled = [each for each in _STOP_SIGNALS if signal.getsignal(each) == signal.SIG_DFL]
    with tempfile.TemporaryDirectory(
        prefix=prefix, dir=parent, ignore_cleanup_errors=True
    ) as folder:
        for each in handled:
            signal.signal(each, terminate)
        try:
            yield Path(folder)
        finally:
            for each in handled:
                signal.signal(each, signal.SIG_DFL)


def _close_pipe(group: int) -> None:
    """Close the pipe of a process group, which kills the processes that remain in it."""
    for end in _pipes.pop(group, ()):
        os.close(end)

"""Run a command with input and output pipes, for shell handlers and `cluster job work`.

A command runs in its own session. Its result is known when its first process exits, even if a
background process still holds the pipes. The rest of its process tree then gets SIGTERM, and
SIGKILL after a grace period. If this process dies first, a watchdog kills them (docs/adr/0054).

The caller calls `start`, and waits for `process` inside `async with communicate(...)`, which moves
the data and cleans up. A process that leaves the session is still found by an id in its
environment.
"""

import os
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from subprocess import DEVNULL, PIPE
from typing import Any, Final

import trio

from hooks.processes.watchdog import Watchdog
from hooks.system_ports import Spawn
from tremula.runtime.processes import process_tree
from tremula.runtime.processes.process_tree import GRACE_S, ID_VARIABLE, Process, ProcessTree

_READ_BYTES: Final = 64 * 1024
_PIPE_BYTES_MAX: Final = 1024 * 1024  # the most that Linux buffers in a pipe
_POLL_S_MAX: Final = 0.25
# Starts a background `cat` on stdin. The shell would give it /dev/null, hence descriptor 3.
_DISCARD: Final = ("/bin/sh", "-c", "exec 3<&0; command -p cat <&3 &")

OnOutput = Callable[[bytes], None]


class Command:
    """A command and the receivers of its output."""

    process: trio.Process  # set by `start`

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        working_dir: str | None = None,
        keep_background: bool = False,
        grace_s: float = GRACE_S,
        spawn: Spawn = trio.lowlevel.open_process,
        watchdog: Watchdog | None = None,
    ) -> None:
        """With `keep_background`, other processes survive if the first one exits by itself, and
        daemons always do. A shared `watchdog` saves starting one for this command.
        """
        self._arguments = arguments
        self._environment = environment
        self._working_dir = working_dir
        self._keep_background = keep_background
        self._grace_s = grace_s
        self._id = os.urandom(8).hex()
        self._spawn = spawn
        self._tree = ProcessTree(self._is_root)
        self._first: Process | None = None
        self._watchdog = watchdog or Watchdog(spawn)
        self._owns_watchdog = watchdog is None
        self._is_stopping = False
        self._is_over = False  # nothing is left to end

    async def start(self) -> None:
        """Start the process. Raises OSError or ValueError. The caller must then `communicate`."""
        self.process = await self._open(stdin=PIPE, stdout=PIPE, stderr=PIPE)
        self._first = process_tree.read_process(self.process.pid)

    @asynccontextmanager
    async def communicate(
        self, data: bytes, on_stdout: OnOutput, on_stderr: OnOutput
    ) -> AsyncIterator[None]:
        """Write `data` and read all output while the block waits for the process.

        After an error or a cancellation, all of its processes are killed at once.
        """
        process = self.process
        assert process.stdin is not None, "opened as a pipe"
        pipes = [_OutputPipe(process.stdout, on_stdout), _OutputPipe(process.stderr, on_stderr)]
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_feed, process.stdin, data)
                for pipe in pipes:
                    nursery.start_soon(pipe.read)
                yield
                await self.finish()
                nursery.cancel_scope.cancel()
        finally:
            keeps = self._keep_background and process.returncode is not None
            if not keeps:
                await self.kill()
            with trio.CancelScope(shield=True):
                self._watchdog.remove(process.pid, self._id)
                await self._close_watchdog()
                await process.stdin.aclose()
                for pipe in pipes:
                    with closing(pipe):
                        pipe.read_buffered()
                        if keeps and not pipe.ended.is_set():
                            await self._discard(pipe)

    async def finish(self) -> None:
        """Wait for the first process, and then stop those that it has left behind."""
        await self.process.wait()
        if self._keep_background or self._is_over:
            return
        linger_s = min(process_tree.LINGER_S, self._grace_s)
        if self._is_stopping or await self._wait_while(self._has_session, linger_s):
            await self.stop(self._grace_s)
        self._is_over = True

    def request_stop(self) -> None:
        """Send SIGTERM to all processes."""
        self._keep_background, self._is_stopping = False, True
        try:
            self._tree.terminate()
        except OSError:  # No descriptor is free.
            signal_group(self.process, signal.SIGTERM)

    async def stop(self, grace_s: float) -> None:
        """Send SIGTERM to all processes, and SIGKILL to those that are left after `grace_s`."""
        self._keep_background = False
        await self._wait_while(self._tree.terminate, grace_s)
        await self.kill()

    async def kill(self) -> None:
        """Kill all processes and wait for them, even if the caller is cancelled."""
        if not self._is_over:
            with trio.CancelScope(shield=True):
                signal_group(self.process, signal.SIGSTOP)  # Finding the others takes a moment.
                await self._wait_while(self._tree.kill, process_tree.KILL_WAIT_S)
                signal_group(self.process)
                await self.process.wait()
            self._is_over = True

    async def _open(self, **streams: Any) -> trio.Process:
        env = dict(self._environment)
        if not self._keep_background:
            env[ID_VARIABLE] = self._id
        await self._watchdog.start()
        try:
            with self._watchdog.expecting(self._id):
                process = await self._spawn(
                    self._arguments,
                    cwd=self._working_dir,
                    env=env,
                    start_new_session=True,
                    **streams,
                )
                self._watchdog.add(process.pid, self._id)
        except BaseException:
            await self._close_watchdog()
            raise
        return process

    async def _close_watchdog(self) -> None:
        if self._owns_watchdog:
            await self._watchdog.aclose()

    async def _wait_while(self, scan: Callable[[], bool], timeout_s: float) -> bool:
        """Repeat a scan of all processes while it finds some. Return whether the time ran out."""
        deadline, pause_s = trio.current_time() + timeout_s, process_tree.POLL_S / 4
        while True:
            with suppress(OSError):  # No descriptor is free, so the next scan must tell.
                if not await trio.to_thread.run_sync(scan):
                    return False
            if trio.current_time() >= deadline:
                return True
            await trio.sleep_until(min(trio.current_time() + pause_s, deadline))
            pause_s = min(2 * pause_s, _POLL_S_MAX)

    def _has_session(self) -> bool:
        pids, read = process_tree.list_processes()
        found = (read(pid) for pid in pids if process_tree.session_of(pid) == self.process.pid)
        return any(each and not each.is_dead for each in found)

    def _is_root(self, process: Process) -> bool:
        """Return whether a process belongs to the command, by its session or its environment."""
        if process.session == self.process.pid:
            return True
        is_newer = self._first is None or process.start_time >= self._first.start_time
        return is_newer and process_tree.read_variable(process.pid, ID_VARIABLE) == self._id

    async def _discard(self, pipe: _OutputPipe) -> None:
        """Pass a pipe to a reader that lives as long as its writers, which would get SIGPIPE."""
        os.set_blocking(pipe.descriptor, True)
        shell = await self._spawn(
            _DISCARD,
            stdin=pipe.descriptor,
            stdout=DEVNULL,
            stderr=DEVNULL,
            env=self._environment,
            start_new_session=True,
        )
        await shell.wait()


class _OutputPipe:
    """The read end of standard output or standard error."""

    def __init__(self, stream: trio.abc.ReceiveStream | None, on_output: OnOutput) -> None:
        assert isinstance(stream, trio.lowlevel.FdStream), "opened as a pipe"
        self.descriptor = stream.fileno()
        self.ended = trio.Event()
        self._stream = stream
        self._on_output = on_output

    async def read(self) -> None:
        while data := await self._stream.receive_some(_READ_BYTES):
            self._on_output(data)
        self.ended.set()

    def read_buffered(self) -> None:
        left = _PIPE_BYTES_MAX  # a background process may keep writing
        try:
            while not self.ended.is_set() and left > 0:
                if data := os.read(self.descriptor, left):
                    self._on_output(data)
                    left -= len(data)
                else:
                    self.ended.set()
        except BlockingIOError:
            pass  # The pipe is empty.

    def close(self) -> None:
        self._stream.close()


async def _feed(stream: trio.abc.SendStream, data: bytes) -> None:
    try:
        await stream.send_all(data)
        await stream.aclose()
    except trio.BrokenResourceError:
        pass  # The command does not have to read its input.


def signal_group(process: trio.Process, number: signal.Signals = signal.SIGKILL) -> None:
    """Send a signal to the process and to the descendants that are still in its group."""
    process_tree.send_signal(-process.pid, number)

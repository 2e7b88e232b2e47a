"""The keeper: a small parent of one command, which exits only after all of its descendants.

It adopts orphans, so none escapes, and it ends them even if the wrapper that started it is killed
or paused (docs/adr/0054). The two exchange lines of a word and numbers over a socket:

    signal N             The wrapper has received signal N.
    lease TERM KILL      Send SIGTERM and SIGKILL at these monotonic times, unless renewed.
    stop KILL            Send SIGTERM now, and SIGKILL at this time.

    started PID          The command's process exists.
    failed ERRNO         It could not execute the program.
    expired 0            The command is terminated because the lease was not renewed.
    exited STATUS        It has exited. STATUS is -N after signal N.
    ended SURVIVED       So have its descendants, unless SURVIVED is 1.

The wrapper sends the first three. It is the Tremula process that runs the command under a lock or a
job's lease, and the command must not outlive that lease. `Keeper.run` is a loop over deadlines:
when to forward signals, when to send SIGTERM, and when to send SIGKILL.
"""

import errno
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tremula.runtime.processes import process_tree
from tremula.runtime.processes.process_tree import Process, ProcessTree, send_signal

FORWARDED = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2,
    signal.SIGALRM, signal.SIGWINCH,
)  # fmt: skip
CAUGHT = (*FORWARDED, signal.SIGCHLD)
# Equal signals within this time are forwarded once, because `timeout` and systemd signal first the
# wrapper and then every process.
_MERGE_S = 0.03
_WITNESS_S_MAX = 1.0
_SLEEP_S_MAX = 3600.0
_READ_BYTES = 4096
NEW_SESSION = -1  # in place of a process group
_NEVER = float("inf")


class _Witness:
    """A process in the wrapper's group that blocks all signals.

    A signal that is pending there was sent to the whole group, so the command has it already.
    """

    def __init__(self) -> None:
        (questions, self._questions), (self._responses, responses) = os.pipe(), os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                os.close(self._questions)
                while number := os.read(questions, 1):
                    is_pending = number[0] in signal.sigpending() and signal.sigwait(number)
                    os.write(responses, number if is_pending else b"\0")
            finally:
                os._exit(0)
        os.close(responses)

    def has_received(self, number: int) -> bool:
        """Ask the witness whether a signal is pending there. It echoes the number, or sends 0."""
        if not self.pid:
            return False
        send_signal(self.pid, signal.SIGCONT)
        os.write(self._questions, bytes([number]))
        is_ready = _wait_readable([self._responses], _WITNESS_S_MAX)
        return bool(is_ready) and number in os.read(self._responses, _READ_BYTES)


class Keeper:
    """Supervises the command. `group` is the wrapper's process group, or NEW_SESSION."""

    def __init__(self, control: int, group: int, *, forwards_signals: bool = True) -> None:
        self._forwarded = FORWARDED if forwards_signals else ()
        self._control, self._group, self._input = control, group, b""
        self._has_wrapper = True
        self._term_at = self._lease_term_at = self._kill_at = self._lease_kill_at = _NEVER
        self._forward_at = _NEVER
        self._received: set[int] = set()
        self._is_running = True
        self._tree = ProcessTree(self._is_root)
        self._signals, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        os.set_inheritable(control, False)

    def start(
        self, become_command: Callable[[set[int]], None], *, adopts_orphans: bool = True
    ) -> None:
        """Fork, and call the function there with all signals blocked and the wrapper's mask."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        for number in CAUGHT:
            signal.signal(number, lambda *_: None)  # `_receive` reads the number from `_signals`
        is_set = process_tree.prctl(process_tree.SET_CHILD_SUBREAPER, adopts_orphans)
        self.has_adopted = is_set and adopts_orphans  # so no descendant is overlooked
        if self._group != NEW_SESSION:
            os.setpgid(0, self._group)
        # The child waits for a byte on this pipe before it becomes the command.
        gate, opener = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            try:
                os.close(opener)
                process_tree.prctl(process_tree.SET_DEATH_SIGNAL, signal.SIGKILL)
                if self._group == NEW_SESSION:
                    os.setsid()
                if os.read(gate, 1):  # The keeper is ready for whatever the command does.
                    signal.set_wakeup_fd(-1)
                    become_command(mask)
            except OSError as error:
                self._report("failed", error.errno or 0)
            finally:
                os._exit(127)
        self._witness = _Witness() if self._group != NEW_SESSION else None
        with suppress(PermissionError):  # It has a group of its own already.
            os.setsid()  # to outlive a SIGKILL or a SIGSTOP for the wrapper's group
        signal.pthread_sigmask(signal.SIG_UNBLOCK, CAUGHT)
        self._report("started", self._pid)
        self._receive(0)
        if time.monotonic() < self._lease_term_at:  # The wrapper may have been paused until now.
            os.write(opener, b".")
        os.close(opener)

    def run(self) -> bool:
        """Wait until the command and its descendants have exited. Return False if some survive."""
        while True:
            has_children = self._reap()
            now = time.monotonic()
            kill_at = min(self._kill_at, self._lease_kill_at)
            if now >= self._forward_at:
                self._forward()
            if now >= self._lease_term_at:
                self._report("expired", 0)
                self._term_at, self._lease_term_at = now, _NEVER
            if now >= kill_at:
                has_members = self._tree.kill()
            elif now >= self._term_at:
                has_members = self._tree.terminate()
            else:
                has_members = self._is_running or any(self._tree.members())
            if not (self._is_running or has_members):
                if not has_children:  # unlike a scan, this cannot miss a process that forks
                    self._report("ended", 0)
                    return True
                if self._witness and self._witness.pid:
                    send_signal(self._witness.pid, signal.SIGKILL)
            if not self._is_running and now >= kill_at + process_tree.KILL_WAIT_S:
                self._report("ended", 1)
                return False
            due = min(self._term_at, self._lease_term_at, self._forward_at, kill_at)
            is_ending = due <= now or not self._is_running
            self._receive(process_tree.POLL_S if is_ending else min(due - now, _SLEEP_S_MAX))

    def _is_root(self, process: Process) -> bool:
        if self._witness and process.pid == self._witness.pid:
            return False
        return bool(process.parent == os.getpid() or self._pid in (process.pid, process.session))

    def _reap(self) -> bool:
        """Collect the children that have exited, and return whether any are left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = exited
                if self._witness and pid == self._witness.pid:
                    self._witness.pid = 0
                elif pid == self._pid and self._is_running:
                    self._is_running, now = False, time.monotonic()
                    self._term_at = min(self._term_at, now + process_tree.LINGER_S)
                    self._kill_at = min(self._kill_at, self._term_at + process_tree.GRACE_S)
                    self._report("exited", os.waitstatus_to_exitcode(status))
        except ChildProcessError:
            return False
        return True

    def _receive(self, timeout_s: float) -> None:
        """Wait for a signal or a line from the wrapper."""
        sources = [self._signals, self._control] if self._has_wrapper else [self._signals]
        for descriptor in _wait_readable(sources, timeout_s):
            data, now = b"", time.monotonic()
            with suppress(ConnectionError):
                data = os.read(descriptor, _READ_BYTES)
            if descriptor == self._signals:
                self._received.update(number for number in data if number in self._forwarded)
            elif not data:  # The wrapper was killed.
                self._has_wrapper = False
                self._kill_at = now
            else:
                *lines, self._input = (self._input + data).split(b"\n")
                for word, *numbers in map(bytes.split, lines):
                    self._obey(word, [*map(float, numbers)], now)
            if self._received:
                self._forward_at = min(self._forward_at, now + _MERGE_S)

    def _obey(self, word: bytes, numbers: list[float], now: float) -> None:
        """Carry out a `signal`, `lease` or `stop` line from the wrapper."""
        if word == b"signal":
            self._received.add(int(numbers[0]))
        elif word == b"lease":
            self._lease_term_at, self._lease_kill_at = numbers
        else:
            self._term_at, self._kill_at = now, min(self._kill_at, numbers[0])

    def _forward(self) -> None:
        """Pass the received signals on to those that they concern and that do not have them yet."""
        for number in sorted(self._received):
            reached = self._group if self._witness and self._witness.has_received(number) else None
            if number == signal.SIGTERM:
                self._tree.terminate(again=True, reached_group=reached)
                continue
            members = list(self._tree.members())
            targets = [each for each in members if each.pid == self._pid]
            if number in (signal.SIGINT, signal.SIGQUIT):  # as a terminal does
                groups = {self._group, *(each.group for each in targets)}
                targets = [each for each in members if each.group in groups]
            for process in targets:
                if process.group != reached:
                    send_signal(process.pid, number)
        self._received, self._forward_at = set(), _NEVER

    def _report(self, word: str, number: int) -> None:
        if not self._has_wrapper:
            return
        with suppress(OSError):  # The wrapper was killed.
            os.write(self._control, f"{word} {number}\n".encode())


def initial_environment() -> dict[str, str]:
    """Return the environment without the LC_CTYPE that Python sets if it starts in the C locale."""
    environment = dict(os.environ)
    initial = map(os.fsdecode, process_tree.read_strings(os.getpid(), "environ"))
    if given := dict(each.partition("=")[::2] for each in initial):
        environment.pop("LC_CTYPE", None)
        environment.update({name: given[name] for name in given.keys() & {"LC_CTYPE"}})
    return environment


def _execute(program: str, arguments: list[str], ignored: list[int], mask: set[int]) -> None:
    """Execute a program as a shell does, which runs a file without a `#!` line as a script."""
    environment = initial_environment()
    for number in (*CAUGHT, signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores the last two
        signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        os.execve(program, arguments, environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        os.execve("/bin/sh", ["sh", "--", program, *arguments[1:]], environment)


def _wait_readable(descriptors: list[int], timeout_s: float) -> list[int]:
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(timeout_s * 1000)]


def main() -> None:
    """Run the command that `KeptCommand` has put into the arguments."""
    control, group, ignored, program, *arguments = sys.argv[1:]
    keeper = Keeper(int(control), int(group))
    keeper.start(partial(_execute, program, arguments, [*map(int, ignored.split())]))
    keeper.run()
    os._exit(0)  # The wrapper waits for this, and there is nothing to clean up.

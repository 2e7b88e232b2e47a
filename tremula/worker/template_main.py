"""The template process: import the code once, and fork a keeper and a runner on each request.

A fork has no threads, and shares connections and the offsets of open files. If the import has left
any of these, the template replaces itself with a bare one, and each runner imports the code for
itself.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import logging
import os
import signal
import socket
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from tremula.client.jobs.starters import starters_of
from tremula.handlers.references import imported_modules, is_user_file, namespace_of
from tremula.processes import process_tree
from tremula.processes.frames import pack
from tremula.processes.keeper_main import CAUGHT, Keeper
from tremula.runtime.logs import log
from tremula.tasks.signal_handlers import replace_handler
from tremula.worker.protocol import ROLE_VARIABLE, RUNNER, SUPERVISORS_SIGNALS
from tremula.worker.runner import flush_output, run_jobs
from tremula.worker.settings import Handler, Program

Run = Callable[[int, int], object]  # becomes a runner, with its socket and its board


def take_role(program: Program) -> None:
    """Return only if this process is the supervisor."""
    given = os.environ.pop(ROLE_VARIABLE, None)
    if given is None:
        return
    role, *numbers = given.split()
    descriptors = [int(each) for each in numbers]
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    process_tree.prctl(process_tree.SET_DEATH_SIGNAL, signal.SIGKILL)  # an import may hang
    if role == RUNNER:
        run_jobs(program, program.load(), *descriptors)
    _load_and_serve(program, descriptors[0])


def _load_and_serve(program: Program, descriptor: int) -> NoReturn:
    folder = os.getcwd()
    handlers = program.load()
    flush_output()
    can_fork = not (_has_threads() or _has_stateful_descriptors(descriptor))
    with open(descriptor, "wb", closefd=False) as supervisor:
        supervisor.write(_describe(handlers))
    process_tree.prctl(process_tree.SET_DEATH_SIGNAL, 0)
    if can_fork:
        gc.freeze()  # so that collections in the runners do not copy these pages
        _serve(descriptor, partial(run_jobs, program, handlers))
    log.info(
        "the code starts a thread or opens a connection or a file on import, so each process"
        " imports it again; move that to an @on_startup function to start processes faster"
    )
    os.chdir(folder)  # the import may have left the folder in which the command finds the code
    os.set_inheritable(descriptor, True)
    command = [sys.executable, "-P", "-m", __name__, str(descriptor), *program.command]
    os.execv(sys.executable, command)


def _describe(handlers: Sequence[Handler]) -> bytes:
    routes = [each.describe() for each in handlers]
    has_starters = bool(starters_of(each.function for each in handlers))
    files = [namespace_of(name).get("__file__") for name in imported_modules()]
    folders = {os.path.dirname(os.path.abspath(each)) for each in files if is_user_file(each)}
    return pack(routes, has_starters, [os.fsencode(each) for each in folders])


def _has_threads() -> bool:
    try:
        return len(os.listdir("/proc/self/task")) > 1  # includes those of native libraries
    except OSError:
        return threading.active_count() > 1


def _has_stateful_descriptors(own: int) -> bool:
    """Files that are only written, such as logs, can be shared. An SQLite database cannot."""
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, own}:
        with suppress(OSError):  # the listing's own descriptor
            mode = os.fstat(descriptor).st_mode
            is_read = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
            if stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and is_read):
                return True
    return False


def _serve(descriptor: int, run: Run) -> NoReturn:
    """Fork children until the supervisor closes the socket or dies."""
    supervisor = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM)
    supervisor.setblocking(True)  # the code may have set a default timeout
    os.close(descriptor)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the keepers
    for number in SUPERVISORS_SIGNALS:
        replace_handler(number, lambda *_: None)
    try:
        while descriptors := socket.recv_fds(supervisor, 1, 3)[1]:
            if os.fork() == 0:
                supervisor.close()
                _keep(run, *descriptors)
            for each in descriptors:
                os.close(each)
    except OSError as error:
        log.error("cannot start a process: %s", error)
    os.killpg(0, signal.SIGKILL)  # with whatever the import has started
    os._exit(1)


def _keep(run: Run, control: int, channel: int, board: int) -> NoReturn:
    handlers = {number: signal.getsignal(number) or signal.SIG_DFL for number in CAUGHT}
    handlers[signal.SIGCHLD] = signal.SIG_DFL

    def become_runner(signal_mask: set[int]) -> None:
        os.close(control)
        atexit._clear()  # the template's functions may remove what other runners still need
        atexit.register(logging.shutdown)  # flushes the handlers that buffer
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
        try:
            run(channel, board)
        except BaseException:
            traceback.print_exc()

    try:
        os.setsid()
        keeper = Keeper(control, group=-1, forwards_signals=False)
        keeper.start(become_runner)
        os.close(channel)
        keeper.run()
    except BaseException:
        traceback.print_exc()
    os._exit(0)


def _execute_runner(command: list[str], channel: int, board: int) -> None:
    os.execve(command[0], command, {**os.environ, ROLE_VARIABLE: f"{RUNNER} {channel} {board}"})


if __name__ == "__main__":
    _serve(int(sys.argv[1]), partial(_execute_runner, sys.argv[2:]))

"""Fork a keeper and a runner from the template, on each request of its supervisor.

A *runner* executes the user's code. Its parent, the *keeper*, ends it and its descendants, even if
the supervisor has died. A request brings three descriptors: the keeper's socket, the runner's
socket, and the runner's shared memory (its board). The template confirms them with a line on the
first. A worker adds a fourth, for the keeper's line in its record (`end_proof`).
"""

import gc
import os
import signal
import socket
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from tremula.runtime.calls.logs import log
from tremula.runtime.processes.end_proof import ENDED
from tremula.runtime.processes.keeper_main import CAUGHT, NEW_SESSION, Keeper
from tremula.runtime.runner.signals import SUPERVISORS_SIGNALS
from tremula.runtime.tasks.signal_handlers import replace_handler

type Run = Callable[[int, int], object]  # becomes a runner, with its socket and its board


def serve_forks(descriptor: int, run: Run, adopts_orphans: bool) -> NoReturn:
    """Fork children, and exit when the supervisor closes the socket or dies."""
    gc.freeze()  # so that collections in the runners do not copy these pages
    supervisor = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM)
    supervisor.setblocking(True)  # the code may have set a default timeout
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the keepers
    for number in SUPERVISORS_SIGNALS:
        replace_handler(number, lambda *_: None)
    try:
        while True:
            _, descriptors, _, _ = socket.recv_fds(supervisor, 1, 4)
            if not descriptors:
                break
            with suppress(OSError):  # the supervisor no longer wants this process
                os.write(descriptors[0], b"received 0\n")
            if os.fork() == 0:
                supervisor.close()
                os.close(descriptor)
                _keep(run, adopts_orphans, *descriptors)
            for each in descriptors:
                os.close(each)
    except OSError as error:
        log.error("cannot start a process: %s", error)
    os.killpg(0, signal.SIGKILL)  # with whatever the import has started
    os._exit(1)


def _keep(
    run: Run,
    adopts_orphans: bool,
    control: int,
    channel: int,
    board: int,
    record: int | None = None,
) -> NoReturn:
    """Become a keeper, whose child calls `run`."""
    handlers = {number: signal.getsignal(number) or signal.SIG_DFL for number in CAUGHT}
    handlers[signal.SIGCHLD] = signal.SIG_DFL

    def become_runner(signal_mask: set[int]) -> None:
        os.close(control)
        if record is not None:
            os.close(record)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
        try:
            run(channel, board)
        except BaseException:
            traceback.print_exc()

    try:
        os.setsid()
        keeper = Keeper(control, group=NEW_SESSION, forwards_signals=False)
        keeper.start(become_runner, adopts_orphans=adopts_orphans)
        os.close(channel)
        if keeper.run() and keeper.has_adopted and record is not None:
            os.write(record, ENDED)
    except BaseException:
        traceback.print_exc()
    os._exit(0)

"""The template process: import the code once, and fork a keeper and a runner on each request.

The supervisor (a worker or a node) starts one template for each version of the user's code. A
*runner* executes that code. Its parent, the *keeper*, ends it and its descendants, even if the
supervisor has died. A request brings three descriptors: the keeper's socket, the runner's socket,
and the runner's shared memory (its board). The template confirms them with a line on the first. A
worker adds a fourth, for the keeper's line in its record (`end_proof`).

If the import cannot be shared by forks, the template reports the functions that it has found, and
then executes this module as a script, without the user's code. Each runner then executes the
supervisor's command again, learns its `Role` from the environment, and imports the code itself.
"""

from __future__ import annotations

import fcntl
import gc
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from tremula.runtime.calls.logs import log
from tremula.runtime.interpreter import ROLE_VARIABLE
from tremula.runtime.interpreter.modules import imported_modules, is_user_file, namespace_of
from tremula.runtime.interpreter.preloading import prepare_forks
from tremula.runtime.loading.plans import make_plans
from tremula.runtime.loading.program import Handler, WorkerError, check_project
from tremula.runtime.loading.saved_code import discard_saved_code, save_code, use_saved_code
from tremula.runtime.processes.end_proof import ENDED
from tremula.runtime.processes.frames import pack
from tremula.runtime.processes.keeper_main import CAUGHT, NEW_SESSION, Keeper
from tremula.runtime.runner import protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.protocol import FORK_SAVED, RUNNER
from tremula.runtime.runner.runner import flush_output, run_attempts
from tremula.runtime.runner.signals import SUPERVISORS_SIGNALS
from tremula.runtime.runner.site import Site
from tremula.runtime.tasks.signal_handlers import replace_handler

Run = Callable[[int, int], object]  # becomes a runner, with its socket and its board


class Role:
    """What the supervisor has started this process for."""

    def __init__(self, name: str, *numbers: str) -> None:
        self._name = name
        self._descriptors = [int(each) for each in numbers]
        for descriptor in self._descriptors:
            os.set_inheritable(descriptor, False)
        self._channel = Channel(self._descriptors[0])

    def read_settings(self) -> Any:
        for _, settings in self._channel.receive()[:1]:
            return settings
        sys.exit(1)

    def announce(self, name: str) -> None:
        """Say what is imported next, in case that hangs or crashes."""
        self._channel.send(protocol.LOADING, name)

    def take(self, site: Site) -> NoReturn:
        """Become a runner or a template."""
        if self._name == RUNNER:
            use_saved_code()
            run_attempts(site, _load(site), *self._descriptors)
        try:
            _load_and_serve(site, self._channel)
        except WorkerError as error:
            self._channel.send(protocol.REFUSED, str(error))
            sys.exit(1)


def given_role() -> Role | None:
    given = os.environ.pop(ROLE_VARIABLE, None)
    return None if given is None else Role(*given.split())


def _load(site: Site) -> Sequence[Handler]:
    check_project()
    return site.load()


def _load_and_serve(site: Site, channel: Channel) -> NoReturn:
    descriptor = channel.descriptor
    # An import may hang. SIGIO ends this process if the supervisor dies meanwhile.
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC if sys.platform == "linux" else 0)
    folder = os.getcwd()
    handlers = _load(site)
    is_shared, warnings = prepare_forks()
    flush_output()
    if not is_shared:
        save_code([each.function.__module__ for each in handlers])
    fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
    channel.write(_describe(site, handlers, warnings))
    if is_shared:
        gc.freeze()  # so that collections in the runners do not copy these pages
        _serve(descriptor, partial(run_attempts, site, handlers), site.adopts_orphans)
    os.chdir(folder)  # the import may have left the folder in which the command finds the code
    os.set_inheritable(descriptor, True)
    arguments = [str(descriptor), str(site.adopts_orphans), *site.command]
    os.execv(sys.executable, [sys.executable, "-P", "-m", __name__, *arguments])


def _describe(site: Site, handlers: Sequence[Handler], warnings: Sequence[str]) -> bytes:
    routes = [each.describe() for each in handlers]
    files = [namespace_of(name).get("__file__") for name in imported_modules()]
    user_files = {os.path.abspath(each) for each in files if is_user_file(each)}
    return pack(
        protocol.LOADED,
        routes,
        make_plans(handlers),
        warnings,
        site.details,
        [*map(os.fsencode, user_files)],
    )


def _serve(descriptor: int, run: Run, adopts_orphans: bool) -> NoReturn:
    """Fork children, and exit when the supervisor closes the socket or dies."""
    supervisor = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM)
    supervisor.setblocking(True)  # the code may have set a default timeout
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the keepers
    for number in SUPERVISORS_SIGNALS:
        replace_handler(number, lambda *_: None)
    try:
        while True:
            request, descriptors, _, _ = socket.recv_fds(supervisor, 1, 4)
            if not descriptors:
                break
            with suppress(OSError):  # the supervisor no longer wants this process
                os.write(descriptors[0], b"received 0\n")
            if os.fork() == 0:
                supervisor.close()
                os.close(descriptor)
                if request != FORK_SAVED:
                    discard_saved_code()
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


def _execute_runner(command: list[str], channel: int, board: int) -> None:
    os.execve(command[0], command, {**os.environ, ROLE_VARIABLE: f"{RUNNER} {channel} {board}"})


if __name__ == "__main__":
    # The arguments come from the end of `_load_and_serve`.
    _serve(int(sys.argv[1]), partial(_execute_runner, sys.argv[3:]), sys.argv[2] == "True")

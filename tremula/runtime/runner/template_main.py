"""The template process: import the code once, and fork a keeper and a runner on each request.

If the import has left something that forks cannot share, the template replaces itself with a bare
one, and each runner imports the code for itself. If one fork can have it, the first runner is still
forked, so that the import's exit functions are called once, by the process that has used its state.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn

from tremula.runtime.calls.logs import log
from tremula.runtime.loading.references import imported_modules, is_user_file, namespace_of
from tremula.runtime.loading.saved_code import discard_saved_code, save_code, use_saved_code
from tremula.runtime.processes import process_tree
from tremula.runtime.processes.frames import pack
from tremula.runtime.processes.keeper_main import CAUGHT, Keeper
from tremula.runtime.queues.starters import starters_of
from tremula.runtime.runner import FILES_VARIABLE, generators, import_state
from tremula.runtime.runner.cleanup import Cleanup
from tremula.runtime.runner.live_objects import instances
from tremula.runtime.runner.output_files import flush, shared_files
from tremula.runtime.runner.protocol import FORK_SAVED, ROLE_VARIABLE, RUNNER, SUPERVISORS_SIGNALS
from tremula.runtime.runner.runner import flush_output, run_jobs
from tremula.runtime.supervisor.settings import Handler, Program
from tremula.runtime.tasks.signal_handlers import replace_handler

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
        use_saved_code()
        run_jobs(program, _load(program), Cleanup(is_template=False), *descriptors)
    _load_and_serve(program, descriptors[0])


def _load(program: Program) -> Sequence[Handler]:
    files = shared_files()
    handlers = program.load()
    gc.unfreeze()  # the code may have hidden its objects
    files.end_import()
    return handlers


def _load_and_serve(program: Program, descriptor: int) -> NoReturn:
    folder = os.getcwd()
    with generators.watch_seeds():
        handlers = _load(program)
    flush_output()
    unforkable = import_state.unforkable_state(descriptor)
    obstacle = unforkable or import_state.exclusive_state()
    if obstacle:
        save_code([each.function.__module__ for each in handlers])
    with open(descriptor, "wb", closefd=False) as supervisor:
        supervisor.write(_describe(handlers, import_state.detach_temporary_folders()))
    process_tree.prctl(process_tree.SET_DEATH_SIGNAL, 0)
    if obstacle:
        _log_obstacle(obstacle)
    flush(instances("logging.handlers.BufferingHandler"))  # or each fork would write its records
    files = shared_files().share() if obstacle else []
    if not unforkable:
        run = partial(run_jobs, program, handlers, Cleanup(is_template=True))
        gc.freeze()  # so that collections in the runners do not copy these pages
        _serve(descriptor, run, only_once=obstacle is not None)
    os.chdir(folder)  # the import may have left the folder in which the command finds the code
    for each in (descriptor, *files):
        os.set_inheritable(each, True)
    os.environ[FILES_VARIABLE] = " ".join(map(str, files))
    command = [sys.executable, "-P", "-m", __name__, str(descriptor), *program.command]
    os.execv(sys.executable, command)


def _log_obstacle(obstacle: str) -> None:
    log.warning(
        "the import has left %s, so each process imports the code; move that to an @on_startup"
        " function to share memory and start processes faster",
        obstacle,
    )
    if instances("multiprocessing.synchronize.SemLock"):
        log.warning("because of %s, processes do not share `multiprocessing` locks", obstacle)


def _describe(handlers: Sequence[Handler], temporary: Sequence[str]) -> bytes:
    routes = [each.describe() for each in handlers]
    has_starters = bool(starters_of(each.function for each in handlers))
    files = [namespace_of(name).get("__file__") for name in imported_modules()]
    folders = {os.path.dirname(os.path.abspath(each)) for each in files if is_user_file(each)}
    return pack(routes, has_starters, [*map(os.fsencode, folders)], [*map(os.fsencode, temporary)])


def _serve(descriptor: int, run: Run, *, only_once: bool = False) -> None:
    """Fork children, and exit when the supervisor closes the socket or dies."""
    supervisor = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM)
    supervisor.setblocking(True)  # the code may have set a default timeout
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the keepers
    for number in SUPERVISORS_SIGNALS:
        replace_handler(number, lambda *_: None)
    try:
        while True:
            request, descriptors, _, _ = socket.recv_fds(supervisor, 1, 3)
            if not descriptors:
                break
            if os.fork() == 0:
                supervisor.close()
                os.close(descriptor)
                if request != FORK_SAVED:
                    discard_saved_code()
                _keep(run, *descriptors)
            for each in descriptors:
                os.close(each)
            if only_once:
                supervisor.close()
                return
    except OSError as error:
        log.error("cannot start a process: %s", error)
    os.killpg(0, signal.SIGKILL)  # with whatever the import has started
    os._exit(1)


def _keep(run: Run, control: int, channel: int, board: int) -> NoReturn:
    handlers = {number: signal.getsignal(number) or signal.SIG_DFL for number in CAUGHT}
    handlers[signal.SIGCHLD] = signal.SIG_DFL

    def become_runner(signal_mask: set[int]) -> None:
        os.close(control)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
        try:
            generators.reseed()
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

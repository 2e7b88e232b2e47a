"""What a process does that its supervisor (a worker or a node) has started.

The supervisor starts one *template* for each version of the user's code, which forks the *runners*
that execute it (`forking`). The template has imported only Tremula, so the runners share nothing
that the user's import opens. Each imports the code, reports that, and waits for START. Until then
it is a *spare*, and has run no start-up callback.

With `preload = true` the template is a *preloader*, which imports the code before it forks.
"""

import atexit
import fcntl
import os
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, NoReturn

from tremula.runtime.interpreter.sockets import OpenSocket, open_sockets
from tremula.runtime.loading.import_failures import is_port_taken, raise_if_port_taken
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.loading.saved_code import SavedCode
from tremula.runtime.loading.saved_imports import import_from
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.runner import protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.cleanup import Cleanup
from tremula.runtime.runner.forking import serve_forks
from tremula.runtime.runner.importing import describe_code, import_code, prepare_forks
from tremula.runtime.runner.protocol import PRELOADER, ROLE_VARIABLE, RUNNER, TEMPLATE
from tremula.runtime.runner.runner import flush_output, run_attempts
from tremula.runtime.runner.signals import SUPERVISORS_SIGNALS
from tremula.runtime.runner.site import Site
from tremula.runtime.tasks.signal_handlers import replace_handler

_RESTART_ADVICE: Final = (
    "If the running code has this port, restart instead of reloading: with preload = true, it keeps"
    " the port until the new code has loaded"
)


class Role:
    """What the supervisor has started this process for."""

    def __init__(self, name: str, settings: int, code: int, channel: int, board: int = -1) -> None:
        """The numbers are descriptors. Only a runner has a board."""
        self._name = name
        self._settings = settings
        self._code = code
        self._channel = Channel(channel)
        self._board = board
        self._saved: SavedCode | None = None  # once the import has begun
        self._earlier_sockets: Sequence[OpenSocket] = ()
        for descriptor in {settings, code, board} - {-1}:
            os.set_inheritable(descriptor, False)

    def read_settings(self) -> Any:
        data = os.pread(self._settings, os.fstat(self._settings).st_size, 0)
        ((settings,),) = FrameReader(protocol.FRAME_BYTES_MAX).feed(data)
        return settings

    def announce(self, name: str) -> None:
        """Say what is imported next, in case that hangs or crashes."""
        self._report(pack(protocol.LOADING, name))

    def begin(self, program: Callable[[], object], *, adopts_orphans: bool = True) -> NoReturn:
        """Call a program in each process that imports the user's code. It must end in `take`."""
        if self._name == TEMPLATE:
            serve_forks(self._channel.descriptor, partial(self._fork, program), adopts_orphans)
        if self._name == PRELOADER:
            self._earlier_sockets = open_sockets()
            self._set_exit_with_supervisor(True)
        else:
            for number in SUPERVISORS_SIGNALS:  # a service manager may signal every process
                replace_handler(number, lambda *_: None)
        self._saved = SavedCode(self._code)
        import_from(self._saved)
        try:
            program()
        except SystemExit as error:
            self._refuse(f"the import has called sys.exit({error.code!r})", error)
        except BaseException as error:
            traceback.print_exc()
            self._refuse(f"{type(error).__name__}: {error}", error)
        self._refuse("the program has ended before it started a worker")

    def take(self, site: Site) -> NoReturn:
        """Import the code, and become a runner or their preloader."""
        if self._saved is None:
            self.begin(partial(self.take, site), adopts_orphans=site.adopts_orphans)
        try:
            handlers = import_code(site, self._saved)
            if self._name == PRELOADER:
                prepare_forks(self._earlier_sockets)
            else:
                raise_if_port_taken()
        except WorkerError as error:
            self._refuse(str(error))
        flush_output()
        if self._name == PRELOADER:
            self._set_exit_with_supervisor(False)
        self._report(describe_code(site, handlers))
        if self._name == PRELOADER:
            serve_forks(
                self._channel.descriptor,
                lambda channel, board: run_attempts(site, handlers, Channel(channel), board),
                site.adopts_orphans,
            )
        if self._channel.wait_for(protocol.START):
            run_attempts(site, handlers, self._channel, self._board)
        Cleanup().before_exit(threads_s=0)
        flush_output()
        os._exit(0)

    def _fork(self, program: Callable[[], object], channel: int, board: int) -> NoReturn:
        """Become a runner, in a fork of the template."""
        if sys.platform == "darwin":
            # Apple's libraries abort a fork that uses them, as even `urllib` does to find a proxy.
            descriptors = self._settings, self._code, channel, board
            for each in descriptors:
                os.set_inheritable(each, True)
            os.environ[ROLE_VARIABLE] = " ".join([RUNNER, *map(str, descriptors)])
            # The first argument may name the interpreter outside its virtual environment.
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
        else:
            self._name = RUNNER
            self._channel = Channel(channel)
            self._board = board
            os.set_inheritable(board, False)
            self.begin(program)

    def _set_exit_with_supervisor(self, is_on: bool) -> None:
        """An import may hang, and a preloader has no keeper. SIGIO ends it if the socket closes."""
        descriptor = self._channel.descriptor
        fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
        is_async = is_on and sys.platform == "linux"
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC if is_async else 0)

    def _report(self, frame: bytes) -> None:
        with suppress(OSError):  # the supervisor has dismissed this spare
            self._channel.write(frame)

    def _refuse(self, reason: str, error: BaseException | None = None) -> NoReturn:
        if error is not None and is_port_taken(error):
            reason += f". {_RESTART_ADVICE if self._name == PRELOADER else protocol.PRELOAD_ADVICE}"
        atexit._run_exitfuncs()
        flush_output()
        self._report(pack(protocol.REFUSED, reason.encode(errors="replace").decode()))
        os._exit(1)


@cache
def given_role() -> Role | None:
    """Return this process's role, or None if no supervisor has started it."""
    if ROLE_VARIABLE not in os.environ:
        return None
    name, *descriptors = os.environ.pop(ROLE_VARIABLE).split()
    return Role(name, *map(int, descriptors))

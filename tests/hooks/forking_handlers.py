"""Functions that fork, for a handler host and for worker programs."""

import multiprocessing
import os
import signal
import sys

from tremula import HookContext, hook

FORK = multiprocessing.get_context("fork")


def _signal_state() -> tuple[object, ...]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    return signal.getsignal(signal.SIGTERM), signal.set_wakeup_fd(-1), mask


@hook()
def forks(context: object) -> None:
    with FORK.Pool(2) as pool:
        assert pool.apply(_signal_state) == (signal.SIG_DFL, -1, set())
    for _ in range(10):  # the signal usually arrives before the child has run
        child = FORK.Process(target=signal.pause)
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    pid = os.fork()
    if pid == 0:
        sys.exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())


@hook()
def logs_in_a_child(context: HookContext) -> None:
    def log() -> None:
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        context.log.info("from the child")

    child = FORK.Process(target=log)
    child.start()
    child.join()
    assert child.exitcode == 0


@hook()
def crashes_beside_a_child(context: HookContext) -> None:
    FORK.Process(target=signal.pause).start()
    os._exit(3)

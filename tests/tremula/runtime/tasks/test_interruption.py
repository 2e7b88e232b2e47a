"""`Stopped` neither cuts short nor skips the lock functions of logging and `Condition`."""

import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula import Stopped
from tremula.runtime.tasks.interruption import Interruption

ROUNDS = 50


def use_forever(function: Callable[[], object]) -> None:
    while True:
        function()


def log_to(handler: logging.Handler) -> None:
    handler.acquire()  # as `handle` does up to Python 3.12
    try:
        handler.get_name()
    finally:
        handler.release()


def enter(condition: threading.Condition) -> None:
    with condition:
        condition.notify()
        threading.current_thread()  # any function that may be interrupted


@pytest.fixture(params=["logging", "condition"])
def shared(request: Any) -> Iterator[tuple[Any, Callable[[], None]]]:
    """A lock, and a function that uses it through the standard library."""
    if request.param == "logging":
        handler = logging.Handler()
        yield handler.lock, partial(log_to, handler)
        handler.createLock()  # or a failure would hang the exit
    else:
        lock = threading.Lock()
        yield lock, partial(enter, threading.Condition(lock))


def test_a_thread_that_waits_for_a_lock_does_not_keep_it(shared: Any) -> None:
    """It would get the exception just after the lock, before the block that releases it."""
    lock, use = shared
    interruption = Interruption(Stopped)

    def run() -> None:
        with pytest.raises(Stopped):
            interruption.run(partial(use_forever, use))

    def is_waiting() -> bool:
        return sys._current_frames()[thread.ident or 0].f_code.co_name in ("acquire", "__enter__")

    thread = threading.Thread(target=run, daemon=True)
    with lock:
        thread.start()
        until_sync(is_waiting)
        interruption.request()
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
    assert lock.acquire(blocking=False)
    lock.release()


@pytest.mark.slow
def test_a_running_thread_does_not_keep_a_lock(shared: Any) -> None:
    """The thread is preempted at a random place. That may be just before the release."""
    lock, use = shared
    stopped: list[type] = []

    def run(interruption: Interruption, started: threading.Event) -> None:
        started.set()
        with pytest.raises(Stopped) as raised:
            interruption.run(partial(use_forever, use))
        stopped.append(raised.type)

    for _ in range(ROUNDS):
        interruption, started = Interruption(Stopped), threading.Event()
        thread = threading.Thread(target=run, args=(interruption, started), daemon=True)
        thread.start()
        assert started.wait(TIMEOUT_S)
        interruption.request()
        thread.join(TIMEOUT_S)
        assert lock.acquire(blocking=False)
        lock.release()
    assert stopped == [Stopped] * ROUNDS


def test_a_signal_just_after_a_lock_is_repeated_later() -> None:
    """It then still ends a blocking call."""
    interruption = Interruption(Stopped, signal.SIGUSR1)
    calls: list[str] = []

    class SignalledLock:
        def acquire(self) -> None:
            calls.append("acquire")
            signal.raise_signal(signal.SIGUSR1)

        def release(self) -> None:
            calls.append("release")

    def log_and_block() -> None:
        handler: Any = logging.Handler()
        lock, handler.lock = handler.lock, SignalledLock()
        try:
            log_to(handler)
        finally:
            handler.lock = lock
        threading.Event().wait(TIMEOUT_S)

    previous = signal.signal(signal.SIGUSR1, lambda *_: interruption.request())
    try:
        with pytest.raises(Stopped):
            interruption.run(log_and_block)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert calls == ["acquire", "release"]

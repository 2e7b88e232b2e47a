"""Replace signal handlers in this process, but not in the children that the user's code forks.

`multiprocessing` stops its children with SIGTERM, and waits forever if they inherit our handler.
"""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import NamedTuple

Handler = Callable[[int, FrameType | None], object]


class _Replacement(NamedTuple):
    original: Handler | int
    ours: Handler


_replaced: dict[int, _Replacement] = {}
_forking = threading.local()  # `blocked` has the signals that this thread holds back for its fork


def replace_handler(number: int, handler: Handler) -> None:
    """Handle a signal until `restore_handler`. Call both only in the main thread."""
    original = signal.getsignal(number)
    # None is the handler of a C program that embeds Python. It could not be restored.
    if original is not None and number not in _replaced:
        _replaced[number] = _Replacement(original, handler)
        signal.signal(number, handler)


def restore_handler(number: int) -> Handler | int | None:
    """Restore and return the original handler, unless the program has set another since."""
    replacement = _replaced.get(number)
    restored = None
    if replacement is not None and signal.getsignal(number) is replacement.ours:
        restored = replacement.original
        signal.signal(number, restored)
    _replaced.pop(number, None)  # last, because another thread may fork at any time
    return restored


def _block() -> None:
    """Hold signals back, because Python discards those that reach a child while it starts."""
    numbers = set(_replaced)
    _forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, getattr(_forking, "blocked", ()))


def _reset_child() -> None:
    for number in list(_replaced):
        signal.set_wakeup_fd(-1)  # or the child's signals would reach the parent's event loop
        restore_handler(number)
    _unblock()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_child)

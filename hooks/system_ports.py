"""The process interface that a node provides to the hook service."""

from collections.abc import Awaitable, Callable

import trio

Spawn = Callable[..., Awaitable[trio.Process]]  # the signature of trio.lowlevel.open_process

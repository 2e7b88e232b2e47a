"""The private names of trio, by the part of Tremula that needs them.

Each part calls its `check_for_` function before it uses them. If a new version of trio lacks a
name, `require` then raises an error that names it.
"""

from typing import Any, Final

import trio

from tremula.private_names import require

_LIBRARY: Final = f"trio {trio.__version__}"
_RUN_LOOP: Final = (
    "_core._run.GLOBAL_RUN_CONTEXT",
    "_core._run.Runner.runq",
    "_core._run.Runner.deadlines",
    "_core._run.Deadlines.next_deadline",
)


def check_for_workflows() -> None:
    """Check the names below, and `Task.coro`, which `TaskOrder` replaces."""
    names = (
        "lowlevel.Task.coro",
        "lowlevel.Task._cancel_status",
        "CancelScope._cancel_status",
        "_core._run.CancelStatus._scope",
        "_core._run.CancelStatus.parent",
    )
    require(_LIBRARY, trio, names)


def scopes_around(task: Any, within: trio.CancelScope) -> list[trio.CancelScope]:
    """Return the cancel scopes between `within` and a task, from the outermost."""
    scopes = []
    status = task._cancel_status
    while status is not None and status._scope is not within:
        scopes.append(status._scope)
        status = status.parent
    return scopes[::-1]


def is_entered(scope: trio.CancelScope) -> bool:
    return scope._cancel_status is not None


def pool_call() -> str:
    """Return the qualified name of the function that a busy thread of trio's pool is in."""
    name = "WorkerThread._handle_job"
    require(_LIBRARY, trio, [f"_core._thread_cache.{name}"])
    return name


def check_for_socket_callbacks() -> None:
    """Check the names in cluster/core/net/socket_callbacks.py, on a system with epoll."""
    names = (
        "_core._run.Runner.clock",
        "_core._run.Runner.io_manager",
        "_core._run.TheIOManager._epoll",
        "_core._run.TheIOManager.get_events",
        "_core._run.TheIOManager.process_events",
    )
    require(_LIBRARY, trio, _RUN_LOOP + names)


def check_for_simulator(mock_clock: trio.abc.Clock) -> None:
    """Check the names in simulation/node/determinism.py."""
    names = (
        "_core._run.Deadlines.expire",
        "_core._run._ALLOW_DETERMINISTIC_SCHEDULING",
        "_core._run._r.shuffle",
        "_core._run.sniffio_library",
    )
    require(_LIBRARY, trio, _RUN_LOOP + names)
    require(_LIBRARY, mock_clock, ["_autojump", "_virtual_base"])

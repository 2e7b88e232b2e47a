"""Remember which hooks are too slow for a run to wait for them in its worker's slot."""

from typing import Any, Final
from weakref import WeakKeyDictionary

_HOOKS_REMEMBERED_MAX: Final = 1_024


class SlowHooks:
    """The hooks, as functions or names, for which a worker has last waited in vain."""

    def __init__(self) -> None:
        self._hooks: set[object] = set()

    def __contains__(self, hook: object) -> bool:
        return hook in self._hooks

    def add(self, hook: object) -> None:
        if len(self._hooks) >= _HOOKS_REMEMBERED_MAX:
            self._hooks.clear()
        self._hooks.add(hook)

    def discard(self, hook: object) -> None:
        self._hooks.discard(hook)


# A worker is identified by its clients, because one process may have several, as in a simulation.
_BY_WORKER: Final = WeakKeyDictionary[object, SlowHooks]()


def slow_hooks_of(context: Any) -> SlowHooks:
    """Return those of the worker that runs a job."""
    clients = context.clients
    return SlowHooks() if clients is None else _BY_WORKER.setdefault(clients, SlowHooks())

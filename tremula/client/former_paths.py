"""Keep the module paths of earlier releases working: programs and pickled results name them.

A former path gives the same module object as the current one, so each class exists only once.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Final

_PREFIXES: Final = ("tremula.client.", "cluster.client.")
_MOVED_TO: Final = {
    "api": "client jobs leases locks requesting results",
    "api.admin": "erasure hooks schedules tokens vetoes webhook_changes webhooks",
    "api.events": "etcd_watch event_store publishing request_reply subscription",
    "api.groups": (
        "competing consumer consumer_warnings delivery group intake partitioned redelivery_queue"
    ),
    "api.jobs": "stop_signals",
    "api.records": "backfill collection indexes optimistic scans tuples",
    "connection": (
        "call connector dispatcher drivers environment forks link options series token_source "
        "window"
    ),
    "facades": "asyncio_coordination asyncio_methods lifetime portal proxy real_clock",
}
_FOLDERS: Final = {name: folder for folder, names in _MOVED_TO.items() for name in names.split()}
_RENAMED: Final = {
    "admin_facades": "facades.admin",
    "deferred_facades": "facades.deferred",
    "facade": "facades.base",
    "jobs.facade": "facades.jobs",
    "leases.renewer": "connection.renewer",
    "locks.facade": "facades.locks",
}


def _current_name(name: str) -> str:
    path = name.partition(".client.")[2]
    if path.removeprefix("api.records.") in ("indexes", "tuples"):
        return f"tremula.records.{path.rpartition('.')[2]}"
    if path in _RENAMED:
        return f"tremula.client.{_RENAMED[path]}"
    folder = _FOLDERS.get(path.partition(".")[0])
    return f"tremula.client.{folder}.{path}" if folder else f"tremula.client.{path}"


class FormerPaths:
    """A finder and loader for `sys.meta_path`.

    It must precede Python's own finder, which would run a moved package's modules a second time.
    """

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIXES):
            return None
        current = _current_name(name)
        if current == name or find_spec(current) is None:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # `importlib.abc` is slow to import

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        # Another thread may get this placeholder before `exec_module` has replaced it.
        placeholder = ModuleType(spec.name)
        vars(placeholder).update(vars(import_module(_current_name(spec.name))), __name__=spec.name)
        return placeholder

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = sys.modules[_current_name(module.__name__)]


def load_submodule(name: str) -> ModuleType:
    """Return `tremula.client.<name>` to a program that has imported only the package."""
    if name not in (*_FOLDERS, *_RENAMED, "asyncio", "blocking", "effects"):
        raise AttributeError(f"module 'tremula.client' has no attribute {name!r}")
    return import_module(f"tremula.client.{name}")

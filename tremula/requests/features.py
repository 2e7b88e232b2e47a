"""The list of features. The core learns about a feature only from here.

A feature registers its requests and operations as rows in one module of this package. Its package
on the node may have two plugins: `machine_plugin.py` for its tables and its part in apply, and
`node_plugin.py` for its permissions, timers, tasks, metrics and checks.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final, Literal, NamedTuple

from tremula.requests import (
    access,
    backups,
    erasure,
    etcd,
    events,
    groups,
    handlers,
    jobs,
    keys,
    leases,
    locks,
    nodes,
    schedules,
    space,
    vetoes,
    webhooks,
)
from tremula.requests.row import Request


class Feature(NamedTuple):
    """A group of requests, and the package that implements them."""

    title: str
    requests: ModuleType
    package: str | None = None  # None for a part of the core; clients never import it

    @property
    def rows(self) -> list[Request]:
        return [row for row in vars(self.requests).values() if isinstance(row, Request)]


FEATURES: Final = (
    Feature("Keys", keys),
    Feature("Leases", leases, "cluster.leases"),
    Feature("Locks", locks, "cluster.locks"),
    Feature("etcd", etcd, "cluster.etcd"),
    Feature("Events", events),
    Feature("Erasure", erasure, "cluster.erasure"),
    Feature("Consumer groups", groups),
    Feature("Jobs", jobs, "cluster.jobs"),
    Feature("Schedules", schedules, "cluster.schedules"),
    Feature("Handlers", handlers, "cluster.handlers"),
    Feature("Webhooks", webhooks, "cluster.webhooks"),
    Feature("Veto rules", vetoes, "cluster.vetoes"),
    Feature("Access control", access),
    Feature("Disk space", space, "cluster.space"),
    Feature("Backups", backups, "cluster.backup"),
    Feature("Nodes and sessions", nodes),
)
_WITHOUT_REQUESTS: Final = ("cluster.forwarding",)


@cache
def load_plugins(module: Literal["machine_plugin", "node_plugin"]) -> list[Any]:
    """Return `PLUGIN` from this module of each feature that has it, in the order of the list."""
    packages = *(feature.package for feature in FEATURES), *_WITHOUT_REQUESTS
    names = (f"{package}.{module}" for package in packages if package)
    return [import_module(name).PLUGIN for name in names if find_spec(name)]

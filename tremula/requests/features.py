"""The list of features. The core learns about a feature only from here.

A feature registers its requests and operations as rows in one module of this package. Its package
on the node may have two plugins: `machine_plugin.py` for its tables and its part in apply, and
`node_plugin.py` for its permissions, timers, tasks, metrics and checks.
"""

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
    output,
    schedules,
    space,
    vetoes,
    webhooks,
    workflows,
)
from tremula.requests.row import Request


class Feature(NamedTuple):
    """A group of requests, and the package that implements them."""

    title: str
    requests: ModuleType | None
    package: str | None = None  # None for a part of the core; clients never import it

    @property
    def rows(self) -> list[Request]:
        declared = vars(self.requests).values() if self.requests else ()
        return [row for row in declared if isinstance(row, Request)]


FEATURES: Final = (
    Feature("Keys", keys),
    Feature("Leases", leases, "cluster.features.leases"),
    Feature("Locks", locks, "cluster.features.locks"),
    Feature("etcd", etcd, "cluster.features.etcd"),
    Feature("Events", events),
    Feature("Erasure", erasure, "cluster.features.erasure"),
    Feature("Consumer groups", groups),
    Feature("Jobs", jobs, "cluster.features.jobs"),
    Feature("Workflows", workflows, "cluster.features.workflows"),
    Feature("Live output", output, "cluster.features.output"),
    Feature("Schedules", schedules, "cluster.features.schedules"),
    Feature("Handlers", handlers, "cluster.features.handlers"),
    Feature("Webhooks", webhooks, "cluster.features.webhooks"),
    Feature("Stuck work", None, "cluster.features.stuck"),
    Feature("Veto rules", vetoes, "cluster.features.vetoes"),
    Feature("Access control", access),
    Feature("Disk space", space, "cluster.features.space"),
    Feature("Backups", backups, "cluster.features.backup"),
    Feature("Nodes and sessions", nodes),
    Feature("Forwarding", None, "cluster.features.forwarding"),
)


@cache
def load_plugins(module: Literal["machine_plugin", "node_plugin"]) -> list[Any]:
    """Return `PLUGIN` from this module of each feature that has it, in the order of the list."""
    names = (f"{feature.package}.{module}" for feature in FEATURES if feature.package)
    return [import_module(name).PLUGIN for name in names if find_spec(name)]

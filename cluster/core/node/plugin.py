"""What a feature adds to a running node. It exports this as `PLUGIN` from its `node_plugin.py`.

Each layer of the core reads its own fields, through `load_plugins`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import apsw

from cluster.core.access.rules import AccessRules
from cluster.core.metrics.registry import Sampled
from cluster.core.node.metrics.backlogs import Collect
from cluster.core.node.node import Node
from cluster.core.node.timers import LeaderTimer
from cluster.core.server import Server
from hooks.ports import ClientFactory


@dataclass(frozen=True, kw_only=True)
class NodePlugin:
    """The extension points of a node. All are optional."""

    access: AccessRules = field(default_factory=AccessRules)
    timers: Sequence[LeaderTimer] = ()
    metrics: Mapping[str, Sampled] = field(default_factory=dict)
    collect: Collect | None = None
    """Computes `metrics` in a thread, except those to which `install` gives a source."""
    handler_types: Mapping[str, ClientFactory] = field(default_factory=dict)
    """Built-in handlers, which run in the handler host."""
    stored_handlers: Callable[[apsw.Connection, int], list[str]] = lambda connection, limit: []
    """Returns the first names of the handlers that the feature defines in the state."""
    extend_server: Callable[[Server], None] = lambda server: None
    """Adds waiters, flush steps, name resolvers or the write gate to the client port."""
    install: Callable[[Node], None] = lambda node: None
    """Adds tasks, checks, status fields and callbacks, once the node has a state and before Raft
    runs."""

"""Forwarding on a node: the handler type `forward`."""

from typing import Final

from cluster.core.node.plugin import NodePlugin
from hooks.ports import ClientFactory

_FORWARD: Final = ClientFactory("cluster.features.forwarding.handler:open_forwards", {})

PLUGIN: Final = NodePlugin(handler_types={"forward": _FORWARD})

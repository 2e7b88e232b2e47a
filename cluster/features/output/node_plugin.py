"""Live output on a node: its permissions."""

from typing import Final

from cluster.core.node.plugin import NodePlugin
from cluster.features.output.permissions import RULES

PLUGIN: Final = NodePlugin(access=RULES)

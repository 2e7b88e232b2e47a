"""Live output on a node: its permissions."""

from __future__ import annotations

from typing import Final

from cluster.core.node.plugin import NodePlugin
from cluster.features.output.permissions import RULES

PLUGIN: Final = NodePlugin(access=RULES)

"""A node's configuration: read at startup, validated as a whole, and then immutable.

The models import much of the node, so they are loaded on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.core.config.file import load, located
    from cluster.core.config.models import NodeConfig
    from cluster.core.config.problems import ConfigError
else:
    _HOMES = {"load": "file", "located": "file", "NodeConfig": "models", "ConfigError": "problems"}

    def __getattr__(name):
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


__all__ = ["ConfigError", "NodeConfig", "load", "located"]

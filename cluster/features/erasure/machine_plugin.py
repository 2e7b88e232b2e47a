"""The state machine plugin for erasure."""

from __future__ import annotations

from typing import Final

from cluster.core.machine.plugins import MachinePlugin
from cluster.features.erasure import table

PLUGIN: Final = MachinePlugin(
    schemas=(table.SCHEMA,), has_sensitive_free_space=(table.is_purge_pending,)
)

"""The state machine plugin for jobs. Their tables are among those of consumer groups."""

from __future__ import annotations

from typing import Final

from cluster.core.machine.plugins import MachinePlugin
from cluster.features.jobs import operations
from pubsub.group_state import job_tables as tables

PLUGIN: Final = MachinePlugin(
    txn_items={"job.submit": operations.submit}, views={"moved jobs": tables.moved_to}
)

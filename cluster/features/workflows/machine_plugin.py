"""The state machine plugin for workflows."""

from __future__ import annotations

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import MachinePlugin
from cluster.features.workflows import lifecycle, table, waits


def _extend_jobs(apply: ApplyContext) -> None:
    apply.jobs = lifecycle.Runs(apply)


PLUGIN: Final = MachinePlugin(
    schemas=(table.SCHEMA,),
    on_open=(_extend_jobs, waits.load_index),
    on_events=(waits.match_events,),
    txn_items={"workflow.signal": waits.signal},
)

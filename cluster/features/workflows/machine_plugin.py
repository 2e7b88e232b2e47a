"""The state machine plugin for workflows."""

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import MachinePlugin
from cluster.core.raft.proposals import ROWS_WEIGHT
from cluster.features.workflows import (
    cleanups,
    details,
    lifecycle,
    matching,
    origin_table,
    released_origins,
    retention,
    signals,
    table,
)


def _extend_jobs(apply: ApplyContext) -> None:
    apply.jobs = lifecycle.Runs(apply)


PLUGIN: Final = MachinePlugin(
    schemas=(table.SCHEMA, details.SCHEMA, cleanups.SCHEMA, origin_table.SCHEMA, retention.SCHEMA),
    owner_columns=(("workflow_waits", "payer"),),
    payer_columns=(("workflow_waits", "payer"),),
    on_open=(_extend_jobs, matching.load_index),
    on_upgrade=(released_origins.start_tracing,),
    on_events=(matching.match_events,),
    data_operations=("workflow.step",),
    weights={"workflow.spawn": lambda payload: ROWS_WEIGHT},
    txn_items={"workflow.signal": signals.signal},
)

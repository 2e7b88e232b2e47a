"""The state machine plugin for jobs. Their tables are among those of consumer groups."""

from typing import Final

from cluster.core.machine.plugins import MachinePlugin
from cluster.features.jobs import operations
from pubsub.group_state import job_tables as tables
from pubsub.jobs import backfill, lookup

PLUGIN: Final = MachinePlugin(
    schemas=(lookup.SCHEMA,),
    # Ending a job costs far more than its few bytes, so an entry ends only a few hundred.
    weights={
        "group.settle": lambda payload: 256 * payload.count(b"\xa3ack") * (b"job." in payload),
        "group.ack": lambda payload: 24 * len(payload) * (b"job." in payload),
    },
    txn_items={"job.submit": operations.submit},
    owner_columns=(
        ("job_workers", "owner"),
        ("job_definitions", "owner"),
        ("job_schedules", "owner"),
    ),
    on_upgrade=(backfill.exempt_older_jobs,),
    views={"moved jobs": tables.moved_to},
)

"""The state machine plugin for live output."""

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import MachinePlugin
from pubsub import output_retention
from pubsub.group_state import job_outputs


def _load_followed(apply: ApplyContext) -> None:
    apply.followed_jobs = job_outputs.load_followed(apply.connection)


PLUGIN: Final = MachinePlugin(
    schemas=(job_outputs.SCHEMA, output_retention.SCHEMA),
    on_open=(_load_followed,),
    data_operations=("job.output", "job.follow"),
)

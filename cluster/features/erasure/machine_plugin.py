"""The state machine plugin for erasure."""

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import MachinePlugin
from cluster.features.erasure import table
from pubsub.group_state.call_summaries import CallSummaries


def _hide_erased_results(apply: ApplyContext) -> None:
    """The stored outcomes of calls may be older than an erasure that this machine never applies."""
    for erasure in table.newest(apply.connection, 1):
        apply.states[CallSummaries].note_erasure(erasure.id)


PLUGIN: Final = MachinePlugin(
    schemas=(table.SCHEMA,),
    on_open=(_hide_erased_results,),
    has_sensitive_free_space=(table.is_purge_pending,),
)

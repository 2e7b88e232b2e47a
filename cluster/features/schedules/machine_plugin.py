"""The state machine plugin for schedules."""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from cluster.core.machine.access.preconditions import Values
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.nesting import inner_lists
from cluster.core.machine.plugins import MachinePlugin, Nesting, OperationCall
from hooks.schedules import file_state, runs, state


def _schedule_view(connection: apsw.Connection, name: str) -> Values:
    known = state.find(connection, name)
    return () if known is None else (known.digest,)


def _observe_jobs(apply: ApplyContext) -> None:
    apply.job_ended = runs.job_ended


def _effects(args: list[Any]) -> Iterable[OperationCall]:
    return ((each[0], each[-1]) for each in inner_lists(args[2:3]))


PLUGIN: Final = MachinePlugin(
    schemas=(state.SCHEMA,),
    owner_columns=(("schedules", "actor"),),
    payer_columns=(("schedules", "actor"),),
    on_open=(_observe_jobs,),
    on_node_removed=(lambda apply, node: file_state.forget_node(apply.connection, node),),
    on_upgrade=(state.mark_older_submissions,),
    views={"schedule": _schedule_view},
    nestings={"schedule": Nesting(_effects)},
)

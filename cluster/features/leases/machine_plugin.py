"""The state machine plugin for leases."""

from typing import Final

import apsw

from cluster.core.machine.access.preconditions import Values
from cluster.core.machine.plugins import MachinePlugin
from cluster.core.raft.proposals import ROWS_WEIGHT
from cluster.features.leases import table


def _lease_view(connection: apsw.Connection, lease_id: int, prefixes: list[str]) -> Values:
    """Return a key that a revocation would delete although the caller may not write it."""
    key = table.first_key_outside(connection, lease_id, prefixes)
    return () if key is None else (key,)


PLUGIN: Final = MachinePlugin(
    schemas=(table.SCHEMA,),
    id_counters=(("lease_totals", "last_id"),),
    owner_columns=(("leases", "owner"),),
    check_attach=(table.attach_problem,),
    check_kept=(table.growth_problem,),
    on_key_attached=(table.key_attached,),
    on_key_detached=(table.key_detached,),
    views={"lease": _lease_view},
    weights={"lease.revoke": lambda payload: ROWS_WEIGHT},  # it deletes all keys of the lease
)

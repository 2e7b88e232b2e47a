"""The state machine plugin for veto rules."""

from hashlib import sha256
from typing import Final

import apsw

from cluster.core.machine.access.preconditions import Values
from cluster.core.machine.plugins import MachinePlugin
from cluster.features.vetoes import operations
from hooks.vetoes import state


def _rule_view(connection: apsw.Connection, name: str) -> Values:
    rows = connection.execute("SELECT rule FROM veto_rules WHERE name = ?", (name,))
    return [sha256(packed).digest() for (packed,) in rows]


def _inherit_rules(connection: apsw.Connection, node: str, names: list[str]) -> None:
    """Give a node the rules of the old members' files until it declares its own, so that a disabled
    one stays disabled."""
    connection.execute("UPDATE OR IGNORE veto_sources SET node = ? WHERE node != ''", (node,))


PLUGIN: Final = MachinePlugin(
    schemas=(state.SCHEMA,),
    on_open=(operations.load_rules,),
    on_node_removed=(operations.forget_node,),
    on_members_replaced=(_inherit_rules,),
    views={"rule": _rule_view},
    wrappers=(operations.WITH_VERDICT, operations.OVERRIDE),
    internal_effects=(operations.REFUSE,),
)

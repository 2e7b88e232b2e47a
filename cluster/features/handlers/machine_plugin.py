"""Register the replicated state of handlers with the state machine.

`PLUGIN` lists their tables, and the functions to call at an upgrade or a change of members.

It also has two *views*. A node checks a request's permissions before it proposes the request, and
the state may change in between. A view returns the state that such a check has read, for example a
hook's owner, so that apply can verify that it is unchanged.
"""

from typing import Final

import apsw
import msgpack

from cluster.core.machine import idempotency
from cluster.core.machine.access.preconditions import Values, dead_letters
from cluster.core.machine.plugins import MachinePlugin
from cluster.features.handlers.calls import call_each
from hooks.configuration.definition import group_name
from hooks.replicated import (
    deploys,
    handler_groups,
    hazards,
    key_feeds,
    key_passes,
    long_waits,
    registering,
    registrations,
    worker_hooks,
)
from tremula.events.calls import HOOK_EFFECTS
from tremula.protocol import CALL


def _handler_view(connection: apsw.Connection, name: str) -> Values:
    for group in handler_groups.of_handler(connection, name):
        yield from dead_letters(connection, group, None)


def _worker_hook_view(connection: apsw.Connection, name: str) -> Values:
    """Return a hook's owner, the events that it reads, and the handler that has replaced it."""
    found = worker_hooks.find(connection, name)
    details = found and (found.owner, found.pattern, found.key_prefixes)
    return (msgpack.packb([details, deploys.renamed_to(connection, name)]),)


def _inherit_groups(connection: apsw.Connection, node: str, names: list[str]) -> None:
    """When a one-node cluster is restored under a new node name, rename its per-node groups.

    `names` are the former members, and `node` is the new one.
    """
    for handler, own in handler_groups.by_handler(connection).items():
        if len(names) == 1 and (old := group_name(handler, names[0])) in own:
            rename = "UPDATE OR IGNORE consumer_groups SET name = ? WHERE name = ?"
            connection.execute(rename, (group_name(handler, node), old))


PLUGIN: Final = MachinePlugin(
    schemas=(
        registrations.SCHEMA,
        deploys.SCHEMA,
        worker_hooks.SCHEMA,
        key_feeds.SCHEMA,
        hazards.SCHEMA,
        long_waits.SCHEMA,
    ),
    owner_columns=(("worker_hooks", "owner"), ("calls", "caller")),
    internal_effects=("hook.refuse", *HOOK_EFFECTS),
    data_operations=(CALL,),
    bulk_operations={CALL: call_each},
    on_upgrade=(registering.migrate, key_passes.migrate, idempotency.migrate),
    on_node_removed=(registering.remove_node,),
    on_members_replaced=(_inherit_groups,),
    views={"handler": _handler_view, "worker_hook": _worker_hook_view},
)

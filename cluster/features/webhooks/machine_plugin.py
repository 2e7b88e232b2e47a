"""The state machine plugin for webhooks."""

from typing import Final

import apsw

from cluster.core.machine.access.preconditions import Values
from cluster.core.machine.plugins import MachinePlugin
from hooks.replicated import attempt_log, owners
from hooks.webhooks import failure_state, state


def _webhook_view(connection: apsw.Connection, webhook_id: str) -> Values:
    """Identify a webhook's definition, and whose the handler of that name is."""
    if (webhook := state.find(connection, webhook_id)) is not None:
        yield f"{webhook.created_ms}.{webhook.version}"
    if connection.execute("SELECT 1 FROM hooks WHERE name = ?", (webhook_id,)).get:
        yield owners.find(connection, webhook_id)


PLUGIN: Final = MachinePlugin(
    schemas=(failure_state.SCHEMA, state.SCHEMA, attempt_log.SCHEMA),
    on_upgrade=(state.migrate,),
    views={"webhook": _webhook_view},
)

"""The state machine plugin for locks."""

from collections.abc import Collection
from typing import Final

import apsw

from cluster.core.machine.plugins import Compare, MachinePlugin
from cluster.features.locks import queue
from tremula.limits.events import REPLACED_BYTES_MAX
from tremula.limits.keys import LOCK_CONTENDER_BYTES

_FENCE: Final = Compare(
    since=10, is_equal=queue.is_held, usage="a lock is compared by = or != with a fencing token"
)


def _handover_bytes(connection: apsw.Connection, keys: Collection[str] | None) -> int:
    if keys is not None:
        return LOCK_CONTENDER_BYTES * queue.count_among(connection, keys)
    enough = REPLACED_BYTES_MAX // LOCK_CONTENDER_BYTES
    return LOCK_CONTENDER_BYTES * queue.count(connection, enough)


PLUGIN: Final = MachinePlugin(
    schemas=(queue.SCHEMA,),
    owner_columns=(("lock_contenders", "actor"),),
    on_key_attached=(queue.key_written,),
    on_key_detached=(queue.key_detached,),
    detach_bytes=(_handover_bytes,),
    compares={"lock": _FENCE},
)

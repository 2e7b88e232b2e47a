"""The progress of erasures, for clients and for `cluster doctor`.

An erasure removes a value from the cluster in two phases. It is `scanning` while copies are removed
from the replicated state, and `purging` until every member has rewritten its own files.
"""

from collections.abc import Iterator
from typing import Any, Final

from cluster.core.machine.machine import Machine
from cluster.core.server.context import ReadContext
from cluster.core.system.findings import Finding
from cluster.features.erasure import scan, table
from cluster.features.erasure.table import Erasure
from hooks.replicated import reports
from tremula.errors import Rejected

LISTED_DEFAULT: Final = 100
DONE: Final = "done"


def get(context: ReadContext, erasure_id: int) -> dict[str, Any]:
    """Serve `erasure.get`."""
    erasure = table.find(context.machine.connection, erasure_id)
    if erasure is None:
        raise Rejected("unknown_erasure", f"there is no erasure {erasure_id}")
    return describe(context.machine, erasure)


def listing(context: ReadContext, limit: int | None) -> list[dict[str, Any]]:
    """Serve `erasure.list`."""
    found = table.newest(context.machine.connection, context.page_rows(limit or LISTED_DEFAULT))
    return [describe(context.machine, erasure) for erasure in found]


def findings(machine: Machine) -> Iterator[Finding]:
    """Report the members whose files may still have erased values."""
    for erasure in table.newest(machine.connection, 1):
        remedy = f"`cluster erase wait {erasure.id}` reports when it is complete."
        for node in describe(machine, erasure)["nodes"]:
            if node["state"] != DONE:
                detail = f"erasure {erasure.id} is not complete on node {node['node']}"
                yield Finding("erasure", "warning", f"{detail}: {node['detail']}", remedy)


def describe(machine: Machine, erasure: Erasure) -> dict[str, Any]:
    """Return an erasure with its progress on each member."""
    nodes = [_progress(machine, erasure, name, uid) for name, uid, *_ in machine.members]
    state = DONE if all(node["state"] == DONE for node in nodes) else "purging"
    return {
        "id": erasure.id,
        "kind": erasure.kind,
        "target": erasure.target,
        "actor": erasure.actor,
        "wall_ms": erasure.wall_ms,
        "state": "scanning" if erasure.done_index is None else state,
        "scanned_revision": scan.position(erasure)["log"],
        "events": erasure.events,
        "copies": erasure.copies,
        "current_value_kept": bool(erasure.keeps_current),
        "nodes": nodes,
    }


def _progress(machine: Machine, erasure: Erasure, name: str, uid: str) -> dict[str, Any]:
    purge = table.purge_of(machine.connection, uid)
    is_purged = purge.erasure_id >= erasure.id
    state, detail = "pending", "it is working on it"
    if is_purged and not purge.leftovers:
        state, detail = DONE, ""
    elif reports.state_of(machine.connection, name) == reports.UNREACHABLE:
        state, detail = "unreachable", "it is unreachable, and continues when it returns"
    elif is_purged:
        names = ", ".join(purge.leftovers)
        state, detail = "blocked", f"delete {names} from its data directory"
    elif purge.problem is not None:
        state, detail = "blocked", purge.problem
    return {"node": name, "state": state, "detail": detail}

"""What a node says of itself to `cluster doctor`."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cluster.errors import Overloaded
from cluster.machine import state
from cluster.machine.corruption import RECOVERY, CorruptState
from cluster.node.tokenfindings import certificate_role_finding
from cluster.raft.log import StorageFailed

if TYPE_CHECKING:
    from cluster.node.node import Node


def findings(node: Node) -> list[dict[str, Any]]:
    """`doctor.node`: everything that the node's checks find now."""
    found = [finding for check in node.checks for finding in check()]
    if node.config.tls.enabled:
        found.append(certificate_role_finding(node.machine))
    return [asdict(finding) for finding in found]


async def scan(node: Node, principal: str) -> dict[str, Any]:
    """`doctor.scan`: every page of `state.db` against its checksum, and every table against its
    indexes. In a thread and on a connection of its own, so that the node goes on serving; one scan
    at a time."""
    if node.is_scanning:
        raise Overloaded("doctor.scan", 1)
    node.is_scanning = True
    path = node.directory.state_path
    try:
        pages = await node.blocking(_verify, path)
    except (CorruptState, StorageFailed) as problem:
        return {"problems": [str(problem)], "remedy": RECOVERY}
    finally:
        node.is_scanning = False
    return {"problems": [], "detail": f"{pages} pages of {path.name} are whole"}


def _verify(path: Path) -> int:
    with state.connected(path) as connection:
        return state.verify(connection)

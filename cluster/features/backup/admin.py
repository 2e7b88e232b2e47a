"""The requests with which a client downloads a backup."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from cluster.core.server.caller import Caller
from cluster.core.server.reads import catch_up
from cluster.features.backup.service import Backups
from tremula.errors import Malformed

if TYPE_CHECKING:
    from cluster.core.node.node import Node


async def start(node: Node, caller: Caller, is_local: bool | None) -> None:
    """`backup.start [local]`: start a backup for this connection."""
    if not is_local:
        await catch_up(node)
    caller.authorizer.check("backup.start", [])  # the node may just have applied a revocation
    node.components[Backups].start_download(caller)
    node.report_change(caller.principal, "backup.start", node.name)
    node.log.info("backup started", principal=caller.principal)


async def read(node: Node, caller: Caller, number: int) -> dict[str, Any]:
    """`backup.read [number]`: return the progress and, if it is ready, a chunk."""
    return await node.components[Backups].download_of(caller).read(number)


async def finish(node: Node, caller: Caller) -> None:
    """`backup.finish`: record that the client has stored the whole backup."""
    download = node.components[Backups].download_of(caller)
    if download.manifest is None or not download.is_complete:
        raise Malformed("a backup can be finished only after its last chunk")
    download.is_dropped = True
    node.components[Backups].records.add(download.manifest, principal=caller.principal)

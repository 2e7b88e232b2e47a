"""Open a node's data directory, and start a new history if it is a copy of the only voter's.

The copy may be older than what outsiders have seen, and no other voter could notice that.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.core.config import NodeConfig
from cluster.core.members.peering import own_address
from cluster.core.storage import recovery, stamp
from cluster.core.storage.datadir import DataDir
from cluster.core.system.blocking import in_thread
from cluster.core.system.logs import NodeLog
from cluster.core.system.private_files import sync_directory


async def open_directory(
    config: NodeConfig, log: NodeLog, new_uid: Callable[[], str], now_ms: int
) -> DataDir:
    """Raises like `recovery.recover`. If that is interrupted, the next start repeats it."""
    directory = DataDir.open(config.node.data_dir, config.node.name, new_uid)
    if stamp.is_copy(directory.path) and recovery.is_only_voter(directory):
        if recovery.would_end_hold(directory, config.cluster.hold_entry_version):
            log.warning(
                "the data directory is a copy, and a new history would end the hold on the data "
                "format. If the copy is out of date, event ids and fencing tokens are issued "
                "again: stop this node and run `cluster node recover`"
            )
        else:
            plan = recovery.Plan(str(own_address(config)), new_uid(), now_ms)
            done = await in_thread(recovery.recover, directory, plan)
            log.warning(
                "the data directory is a copy, which may be out of date: started a new history "
                "like `cluster node recover`, so that no event id or fencing token is issued again",
                restored_revision=done.source.revision,
                revision_margin=done.margin,
                removed_members=",".join(done.source.others),
            )
    try:
        stamp.renew(directory.path)
        sync_directory(directory.path)
    except OSError as error:  # a node with a full disk must start, so that space can be freed
        log.warning("cannot renew the stamp that detects a copied directory", reason=str(error))
    return directory

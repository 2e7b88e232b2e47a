"""Open a node's data directory, and handle a copy, which may be out of date.

A node that starts from an old copy may have forgotten writes and votes. The file `stamp` records
its own inode, and so reveals that the directory was copied.

If the node is the only voter, no peer could notice what it lacks. So it starts a new *history*, as
after a restore: it gets a new cluster id, and its revisions jump ahead. Any other node waits until
a leader has confirmed its log (cluster/core/raft/copies.py). It keeps the old stamp until then, so
that it is still a copy after a restart.
"""

from collections.abc import Callable

from cluster.core.config import NodeConfig
from cluster.core.machine.corruption import SYMPTOMS, CorruptState
from cluster.core.members.peering import own_address
from cluster.core.raft.core import Core
from cluster.core.storage import recovery, stamp
from cluster.core.storage.datadir import DataDir
from cluster.core.system.blocking import in_thread
from cluster.core.system.logs import NodeLog
from cluster.core.system.private_files import sync_directory

UNCONFIRMED = (
    "the data directory is a copy, which may be out of date: this node does not vote until a "
    "leader has confirmed that it lacks nothing, or all voters are up"
)
UNCONFIRMED_REMEDY = (
    "Start the other voters. If one is lost for good, see `cluster docs reference/backups`."
)


async def open_directory(
    config: NodeConfig, log: NodeLog, new_uid: Callable[[], str], now_ms: int
) -> DataDir:
    """Open the data directory. Raises like `recovery.recover`.

    If the start of a new history is interrupted, the node's next start repeats it.
    """
    directory = DataDir.open(config.node.data_dir, config.node.name, new_uid)
    if directory.identity.cluster_id is not None and stamp.is_copy(directory.path):
        if not _can_start_history(directory):
            directory.is_copy = True
            log.warning(UNCONFIRMED)
            return directory
        if recovery.would_end_hold(directory, config.cluster.hold_entry_version):
            log.warning(
                "the data directory is a copy, and a new history would end the hold on the data "
                "format. If the copy is out of date, event ids and fencing tokens are issued "
                "again: stop this node and run `cluster node recover`"
            )
        else:
            plan = recovery.RecoveryPlan(str(own_address(config)), new_uid(), now_ms)
            done = await in_thread(recovery.recover, directory, plan)
            log.warning(
                "the data directory is a copy, which may be out of date: started a new history "
                "like `cluster node recover`, so that no event id or fencing token is issued again",
                restored_revision=done.source.revision,
                revision_margin=done.margin,
                removed_members=",".join(done.source.others),
            )
    adopt(directory, log)
    return directory


def _can_start_history(directory: DataDir) -> bool:
    try:
        return recovery.is_only_voter(directory)
    except (CorruptState, *SYMPTOMS):
        return False  # the node meets the damage again, and repairs it if it has peers


def adopt_if_confirmed(directory: DataDir, core: Core, log: NodeLog) -> None:
    """Make a copy the original once Raft has confirmed it. Call it when the log is persisted."""
    if directory.is_copy and core.copy is None:
        adopt(directory, log)
        log.info("the copied data directory is confirmed: this node votes again")


def adopt(directory: DataDir, log: NodeLog) -> None:
    """Make the directory the original."""
    directory.is_copy = False
    try:
        stamp.renew(directory.path)
        sync_directory(directory.path)
    except OSError as error:  # a node with a full disk must start, so that space can be freed
        log.warning("cannot renew the stamp that detects a copied directory", reason=str(error))
